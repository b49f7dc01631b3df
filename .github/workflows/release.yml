name: Release

# Builds and checks the artifacts of a tag, and attaches them to the run. It publishes nothing.
on:
  push:
    tags: ["v*"]

permissions:
  contents: read

jobs:
  artifacts:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v5
      - name: Check that the tag names the version
        run: grep -qxF "version = \"${GITHUB_REF_NAME#v}\"" Cargo.toml
      - name: Install the cross toolchain
        run: |
          sudo apt-get update
          sudo apt-get install -y gcc-aarch64-linux-gnu libc6-dev-arm64-cross qemu-user
          rustup target add aarch64-unknown-linux-gnu
      - run: scripts/package
      - run: scripts/check-arm64 target/package/ringmesh-*-linux-aarch64
      - uses: actions/upload-artifact@v4
        with:
          name: ringmesh-${{ github.ref_name }}
          path: target/package
          if-no-files-found: error
