name: Test tools
description: Installs every program that a test needs, and makes a missing one fail the test

runs:
  using: composite
  steps:
    - uses: actions/cache@v4
      with:
        path: ~/.cache/ringmesh
        key: tools-${{ runner.arch }}-${{ hashFiles('scripts/tools') }}
    - uses: taiki-e/install-action@v2
      with:
        tool: nextest,mdbook
    - shell: bash
      run: |
        sudo apt-get update
        sudo apt-get install -y --no-install-recommends prometheus promtool xfsprogs btrfs-progs
        scripts/tools python
        scripts/tools cli
        scripts/tools oldest
        echo RINGMESH_REQUIRE_TOOLS=1 >>"$GITHUB_ENV"
