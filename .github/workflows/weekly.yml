name: weekly

# The steps of .ci/run that are too slow or too large for the gate.
on:
  schedule:
    - cron: "17 2 * * 1"
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}

jobs:
  step:
    runs-on: ubuntu-24.04
    strategy:
      fail-fast: false
      matrix:
        step: [soak, mutants, trainers, flower, openfl, consortium, entrants, book, wheel, criterion, cifar10, install]
        include:
          # All other jobs use a fixed version of Rust.
          - {step: test, rust: stable}
    container:
      image: debian:12
      # As in the gate: tests create namespaces and use the IPv6 loopback address.
      options: --privileged --sysctl net.ipv6.conf.all.disable_ipv6=0
    # The most that GitHub's runners allow. `soak` needs several hours of processor time.
    timeout-minutes: 360
    steps:
      - name: Install the prerequisites of .ci/run
        run: |
          apt-get update
          apt-get install --yes --no-install-recommends bzip2 ca-certificates curl gcc git libc6-dev
      - uses: actions/checkout@v6
      - run: .github/prepare-container
        env:
          RUST: ${{ matrix.rust }}
      # Valkey, Garage, mdBook and lychee come from conda-forge.
      - uses: mamba-org/setup-micromamba@v3
        if: matrix.step == 'entrants' || matrix.step == 'book'
      # The random runs of `soak` start at another seed each time. A failed run prints its seed.
      - run: SOAK_SEED=$((GITHUB_RUN_NUMBER * 1000)) .ci/run ${{ matrix.step }}
        shell: bash
      - uses: actions/upload-artifact@v7
        if: matrix.step == 'criterion'
        with:
          name: criterion
          path: target/criterion
      - uses: actions/upload-artifact@v7
        if: matrix.step == 'book'
        with:
          name: book
          path: target/book/html
