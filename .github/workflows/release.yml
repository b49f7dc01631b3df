name: Release

# A tag publishes a release. A manual run builds and tries the same files, and publishes nothing.
# docs/internals/releasing.md has the checklist.
on:
  push:
    tags: ["v[0-9]*"]
  workflow_dispatch:

permissions:
  contents: read

defaults:
  run:
    # Naming the shell turns on pipefail.
    shell: bash

jobs:
  build:
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    steps:
      - uses: actions/checkout@v7
        with:
          # scripts/check-fixtures compares with the last release.
          fetch-depth: 0
          persist-credentials: false
      - uses: actions/setup-python@v7
        with:
          python-version-file: .python-version
      # scripts/build-guided trains on benches/breadth.
      - uses: actions/setup-go@v7
        with:
          go-version-file: benches/breadth/go.mod
          cache: false
      - name: Check that the tag, the version and the changelog agree
        if: github.event_name == 'push'
        run: scripts/release-notes "${GITHUB_REF_NAME#v}"
      - run: scripts/check-fixtures
      - name: Install the cross toolchain, and the tools that try the packages
        run: |
          sudo apt-get update
          sudo apt-get install -y gcc-aarch64-linux-gnu libc6-dev-arm64-cross qemu-user podman skopeo \
            debian-archive-keyring debootstrap systemd-container tzdata tzdata-legacy
          rustup target add aarch64-unknown-linux-gnu
          rustup component add llvm-tools
      - run: scripts/package
        env:
          RINGMESH_REQUIRE_TOOLS: 1
      - name: Try the amd64 package
        run: |
          sudo apt-get install -y ./target/package/ringmesh_*_amd64.deb
          ringmesh-load --help
          RINGMESH_BIN=/usr/bin/ringmesh cargo test --locked --test integration -- --include-ignored \
            protocol::transcripts:: upgrades::the_stores process::packaging::a_stream_survives_a_kill
      - name: Try the amd64 package as a service, on another distribution
        run: sudo scripts/check-deb target/package/ringmesh_*_amd64.deb "$(scripts/tools server)"
      - name: Try the arm64 binary
        run: scripts/check-arm64 target/package/ringmesh-*-linux-aarch64
      - name: Try the image
        run: |
          skopeo copy "oci-archive:$(echo target/package/*.oci.tar)" \
            "docker-archive:$RUNNER_TEMP/image.tar:ringmesh:candidate"
          docker load --input "$RUNNER_TEMP/image.tar"
          scripts/check-image ringmesh:candidate
      - uses: actions/upload-artifact@v7
        with:
          name: release
          path: target/package
          if-no-files-found: error

  # Only this job can write, and it runs no code of a dependency.
  publish:
    if: github.event_name == 'push'
    needs: build
    runs-on: ubuntu-24.04
    timeout-minutes: 20
    permissions:
      contents: write
      packages: write
    env:
      GH_TOKEN: ${{ github.token }}
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - uses: actions/download-artifact@v8
        with:
          name: release
          path: release
      - run: sha256sum --check SHA256SUMS
        working-directory: release
      - name: Publish the image
        run: |
          version=${GITHUB_REF_NAME#v}
          archive=oci-archive:release/ringmesh-$version.oci.tar
          image=docker://ghcr.io/${GITHUB_REPOSITORY,,}
          skopeo login ghcr.io --username "$GITHUB_ACTOR" --password-stdin <<<"$GH_TOKEN"
          skopeo copy --all "$archive" "$image:$version"
          [[ $version == *-* ]] || skopeo copy --all "$archive" "$image:latest"
      # Last, so that a release never names an image that does not exist.
      - name: Publish the release
        run: |
          version=${GITHUB_REF_NAME#v}
          {
            scripts/release-notes "$version" "$GITHUB_SERVER_URL/$GITHUB_REPOSITORY/blob/$GITHUB_REF_NAME"
            printf '\n### Container image\n\n    docker pull %s\n' "ghcr.io/${GITHUB_REPOSITORY,,}:$version"
          } >notes.md
          flags=(--verify-tag --title "Ringmesh $version" --notes-file notes.md)
          [[ $version != *-* ]] || flags+=(--prerelease)
          gh release create "$GITHUB_REF_NAME" "${flags[@]}" release/*
