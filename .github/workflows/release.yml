# Builds an archive of the program for a tag such as v0.1.1, and attaches it to a draft release.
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
      - run: cargo build --locked --profile dist --package funk-cli
      - run: target/dist/funk demo --seconds 15
      - run: .ci/archive "$GITHUB_REF_NAME" target/dist/funk archives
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
      - run: gh release create "$GITHUB_REF_NAME" --draft --verify-tag --notes "Read docs/upgrades.md before you upgrade." funk-*
        env:
          GH_REPO: ${{ github.repository }}
          GH_TOKEN: ${{ github.token }}
