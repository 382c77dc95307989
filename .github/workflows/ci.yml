name: CI

on:
  push:
  pull_request:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: ${{ github.event_name }}-${{ github.ref }}
  cancel-in-progress: true

env:
  # The nightly run and one started by hand add the full tier.
  FULL: ${{ github.event_name == 'schedule' || github.event_name == 'workflow_dispatch' }}

jobs:
  # One job, so that the full tier reuses what the gate has built.
  check:
    runs-on: ubuntu-24.04
    timeout-minutes: 360
    container:
      image: rust:1.95-bookworm
      # Tests create network namespaces, mount a small file system and bind to ::1.
      options: --privileged --init --sysctl net.ipv6.conf.all.disable_ipv6=0
    steps:
      - uses: actions/checkout@v5
        with:
          # The released commits are the baselines of the full tier.
          fetch-depth: 0
          persist-credentials: false

      # Debian's Node is older than the TypeScript SDK needs.
      - uses: actions/setup-node@v5
        with:
          node-version: 20

      # It installs mdBook, of which Debian has no package.
      - uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none

      - name: Prepare
        run: |
          git config --global --add safe.directory "$GITHUB_WORKSPACE"
          rustup component add clippy rustfmt

      - name: Gate
        run: .ci/run
        timeout-minutes: 90

      - if: ${{ !cancelled() && env.FULL == 'true' }}
        uses: actions/setup-go@v6
        with:
          go-version: stable
          cache: false

      # The benchmarks run Restate's SDK.
      - if: ${{ !cancelled() && env.FULL == 'true' }}
        uses: actions/setup-node@v5
        with:
          node-version: 22

      - name: Full tier
        if: ${{ !cancelled() && env.FULL == 'true' }}
        run: |
          apt-get update --quiet
          apt-get install --yes --quiet --no-install-recommends python3-venv
          GOBIN=/usr/local/bin go install github.com/rhysd/actionlint/cmd/actionlint@v1.7.12
          cargo install --quiet --locked --debug cargo-deny --version 0.19.0
          .ci/full

      - name: Keep the output of failed tests and the fuzzer's findings
        if: ${{ failure() }}
        uses: actions/upload-artifact@v4
        with:
          name: failures
          path: |
            /tmp/funk-*/*.out
            /tmp/funk-*/*.err
            fuzz/artifacts
            fuzz/logs
          if-no-files-found: ignore
