# Builds an archive of the program, the npm packages and the wheel for a tag such as v0.1.1, and attaches them to a draft release.
name: Release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

jobs:
  build:
    strategy:
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 60
    # The program needs this C library or a later one: glibc 2.36.
    container: rust:1.95-bookworm
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      # Debian's Node is older than the TypeScript SDK needs.
      - uses: actions/setup-node@v5
        with:
          node-version: 20
      - run: apt-get update --quiet && apt-get install --yes --quiet --no-install-recommends python3-venv
      - run: cargo build --locked --profile dist --package funk-cli --features s3
      - run: target/dist/funk demo --seconds 15
      - run: .ci/archive "$GITHUB_REF_NAME" target/dist/funk archives
      - name: Build and try the npm packages
        run: |
          node sdk/typescript/pack.mjs target/dist/funk archives
          PACKAGES=archives .ci/sdk-typescript target/dist/funk quickstart
      - name: Build and try the wheel
        run: |
          python3 -m venv target/wheel
          FUNK_PROGRAM=$PWD/target/dist/funk target/wheel/bin/pip wheel --no-deps --wheel-dir archives ./sdk/python
          target/wheel/bin/pip install archives/*.whl
          test "$(target/wheel/bin/funk --version)" = "$(target/dist/funk --version)"
          target/wheel/bin/python -c 'import funk_cluster'
          .ci/sdk-python target/dist/funk quickstart
      - name: Keep one copy of the package that all platforms share
        if: ${{ matrix.runner != 'ubuntu-24.04' }}
        run: rm "archives/funk-cluster-${GITHUB_REF_NAME#v}.tgz"
      - uses: actions/upload-artifact@v4
        with:
          name: ${{ matrix.runner }}
          path: archives
          if-no-files-found: error

  # A job of its own, so that no dependency's build script runs with the right to write.
  draft:
    needs: build
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v4
        with:
          merge-multiple: true
      - run: gh release create "$GITHUB_REF_NAME" --draft --verify-tag --notes "Read CHANGELOG.md and docs/operating/upgrades.md before you upgrade." funk-* funk_cluster-*.whl
        env:
          GH_REPO: ${{ github.repository }}
          GH_TOKEN: ${{ github.token }}
