name: release

on:
  release:
    types: [published]
  # Builds and tests the wheels without attaching them.
  workflow_dispatch:

permissions:
  contents: read

jobs:
  wheel:
    strategy:
      matrix:
        include:
          - { target: x86_64, runner: ubuntu-24.04 }
          - { target: aarch64, runner: ubuntu-24.04-arm }
    # Native runners, so that each wheel is tested on its own architecture.
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v4
      - uses: PyO3/maturin-action@v1
        with:
          working-directory: python
          target: ${{ matrix.target }}
          # Runs with glibc 2.28 or newer: Debian 10, Ubuntu 20.04, RHEL 8.
          manylinux: "2_28"
          args: --release --out ../dist
      - uses: PyO3/maturin-action@v1
        with:
          working-directory: harness
          target: ${{ matrix.target }}
          manylinux: "2_28"
          args: --release --out ../dist
      # The oldest supported version.
      - uses: actions/setup-python@v5
        with:
          python-version: "3.10"
      - run: scripts/check-wheel dist
      - uses: actions/upload-artifact@v4
        with:
          name: wheel-${{ matrix.target }}
          path: dist/*.whl
          if-no-files-found: error

  attach:
    if: github.event_name == 'release'
    needs: wheel
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v4
        with:
          pattern: wheel-*
          merge-multiple: true
      - run: gh release upload "$TAG" ./*.whl --clobber
        env:
          GH_REPO: ${{ github.repository }}
          GH_TOKEN: ${{ github.token }}
          TAG: ${{ github.event.release.tag_name }}
