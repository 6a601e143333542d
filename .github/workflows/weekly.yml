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
    runs-on: ubuntu-latest
    strategy:
      fail-fast: false
      matrix:
        step: [soak, mutants, trainers, flower, openfl, consortium, entrants, book, wheel, criterion]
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
          curl --proto '=https' --tlsv1.2 --silent --show-error --fail https://sh.rustup.rs |
            sh -s -- -y --profile minimal
          echo "$HOME/.cargo/bin" >> "$GITHUB_PATH"
      - uses: actions/checkout@v4
      # Valkey, Garage, mdBook and lychee come from conda-forge.
      - uses: mamba-org/setup-micromamba@v2
        if: matrix.step == 'entrants' || matrix.step == 'book'
      # The checkout belongs to another user than the container's, and `book` asks git for its files.
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      # The random runs of `soak` start at another seed each time. A failed run prints its seed.
      - run: SOAK_SEED=$((GITHUB_RUN_NUMBER * 1000)) .ci/run ${{ matrix.step }}
        shell: bash
      - uses: actions/upload-artifact@v4
        if: matrix.step == 'criterion'
        with:
          name: criterion
          path: target/criterion
      - uses: actions/upload-artifact@v4
        if: matrix.step == 'book'
        with:
          name: book
          path: target/book/html
