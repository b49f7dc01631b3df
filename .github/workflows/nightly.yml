name: Nightly

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:
    inputs:
      seed:
        description: The seed of a run to replay
        required: false

permissions:
  contents: read

jobs:
  step:
    strategy:
      fail-fast: false
      matrix:
        step:
          [full, epoll, older, newest, upgrade, features, simulations, mutants, differential, fuzz,
           soak, package, image, kernels, crates, asan, loom, msrv, deny]
    runs-on: ubuntu-24.04
    timeout-minutes: 240
    steps:
      - uses: actions/checkout@v7
        with:
          # The step `upgrade` builds the last release.
          fetch-depth: 0
      - if: matrix.step == 'fuzz' || matrix.step == 'asan'
        run: rustup toolchain install nightly --profile minimal
      - uses: Swatinem/rust-cache@v2
        with:
          key: ${{ matrix.step }}
      - uses: ./.github/actions/tools
      - if: matrix.step == 'newest'
        uses: actions/setup-go@v7
        with:
          go-version: stable
          cache: false
      - if: matrix.step == 'deny'
        uses: taiki-e/install-action@cargo-deny
      - if: matrix.step == 'package'
        run: |
          sudo apt-get install -y debian-archive-keyring debootstrap systemd-container tzdata-legacy
          rustup component add llvm-tools
      - if: matrix.step == 'kernels'
        run: >
          sudo apt-get install -y --no-install-recommends
          busybox-static debian-archive-keyring mmdebstrap qemu-system-x86
      - run: .ci/nightly ${{ matrix.step }} | tee "$RUNNER_TEMP/nightly.log"
        # A named shell sets `pipefail`.
        shell: bash
        env:
          NIGHTLY_SEED: ${{ inputs.seed }}
      # A difference in a fresh program may be harmless, so it is a warning on the run's page.
      - if: always() && (matrix.step == 'differential' || matrix.step == 'newest')
        run: sed -n 's/^seed [0-9]* is different.*/::warning::&/p' "$RUNNER_TEMP/nightly.log"
      - if: failure() && matrix.step == 'fuzz'
        uses: actions/upload-artifact@v7
        with:
          name: fuzz-artifacts
          path: tests/fuzz/artifacts
