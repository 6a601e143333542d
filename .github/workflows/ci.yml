name: ci

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: true

jobs:
  gate:
    runs-on: ubuntu-24.04
    strategy:
      fail-fast: false
      matrix:
        # The gate, and in parallel the slow tests of the harness, and the lints and tests with libtorch.
        steps: ["", suite, torch]
    container:
      # The oldest supported system.
      image: debian:12
      # Tests create namespaces, mount file systems and use the IPv6 loopback address.
      options: --privileged --sysctl net.ipv6.conf.all.disable_ipv6=0
    # Without a cache, the gate takes about an hour on two cores.
    timeout-minutes: 150
    steps:
      - name: Install the prerequisites of .ci/run
        run: |
          apt-get update
          apt-get install --yes --no-install-recommends ca-certificates curl gcc git libc6-dev zstd
      - uses: actions/checkout@v6
      - run: .github/prepare-container
      - uses: Swatinem/rust-cache@v2
        with:
          key: ${{ matrix.steps }}
          cache-on-failure: true
          # Other branches use the cache of main, and so cannot evict it.
          save-if: ${{ github.ref == 'refs/heads/main' }}
      - run: .ci/run ${{ matrix.steps }}
        shell: bash
        env:
          ADVISORIES: 1

  msrv:
    runs-on: ubuntu-24.04
    container: debian:12
    timeout-minutes: 30
    steps:
      - name: Install a C compiler and rustup
        run: |
          apt-get update
          apt-get install --yes --no-install-recommends ca-certificates curl gcc git libc6-dev
          curl --proto '=https' --tlsv1.2 --silent --show-error --fail https://sh.rustup.rs |
            sh -s -- -y --profile minimal --default-toolchain none
          echo "$HOME/.cargo/bin" >> "$GITHUB_PATH"
      - uses: actions/checkout@v6
      - run: scripts/check-msrv
        shell: bash
