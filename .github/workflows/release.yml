# A tag such as v0.1.4 checks the commit, builds the packages, and attaches them to the draft of a release.
name: release
on:
  push:
    tags: ["v*"]
permissions:
  contents: read
jobs:
  check:
    strategy:
      matrix:
        script: [run, release]
    runs-on: ubuntu-24.04
    # The first run also builds the dependencies, a kernel and the last release.
    timeout-minutes: 180
    steps:
      - uses: actions/checkout@v4
        with:
          # The upgrade test builds the last release.
          fetch-depth: 0
          persist-credentials: false
      - uses: ./.github/actions/debian
        with:
          command: .ci/${{ matrix.script }}
          cache: ${{ matrix.script }}

  build:
    strategy:
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      # The programs of Debian 12 need an older C library than those of the runner.
      - run: |
          version=${GITHUB_REF_NAME#v}
          grep -Fx "version = \"$version\"" Cargo.toml
          rust=$(sed -n 's/^channel = "\(.*\)"/\1/p' rust-toolchain.toml)
          docker run --rm --volume "$PWD:/source" --workdir /source "rust:$rust-bookworm" sh -ec "
            git config --global safe.directory /source
            apt-get update
            apt-get install -y --no-install-recommends rpm
            cargo xtask dist --format deb --format rpm --format tar"
          sh target/dist/install.sh target/dist
          sudo networkdb --version
      - uses: actions/upload-artifact@v4
        with:
          name: ${{ matrix.runner }}
          path: |
            target/dist/networkdb_*
            target/dist/install.sh

  draft:
    needs: [check, build]
    runs-on: ubuntu-24.04
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v4
        with:
          merge-multiple: true
      - env:
          GH_TOKEN: ${{ github.token }}
          GH_REPO: ${{ github.repository }}
        run: |
          sha256sum install.sh networkdb_* >SHA256SUMS
          gh release create "$GITHUB_REF_NAME" --draft --verify-tag --notes 'CHANGELOG.md lists the changes.' SHA256SUMS install.sh networkdb_*
