# Runs the jobs of one tier side by side. ci.yml calls it.
name: Checks

on:
  workflow_call:
    inputs:
      command:
        description: .ci/run or .ci/full
        type: string
        required: true
      jobs:
        description: The output of that command with --list --json
        type: string
        required: true
      timeout-minutes:
        type: number
        required: true

permissions:
  contents: read

jobs:
  check:
    name: ${{ matrix.job.name }}
    strategy:
      fail-fast: false
      matrix:
        job: ${{ fromJSON(inputs.jobs) }}
    runs-on: ubuntu-24.04
    timeout-minutes: ${{ inputs.timeout-minutes }}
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
          node-version: ${{ matrix.job.node }}

      # It installs the tools of which Debian has no package.
      - uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none

      - name: Prepare
        run: |
          git config --global --add safe.directory "$GITHUB_WORKSPACE"
          rustup component add clippy rustfmt

      # It keeps the compiled dependencies. Only the gate saves them, because a repository's caches have a limited size.
      - uses: Swatinem/rust-cache@v2
        with:
          shared-key: ${{ inputs.command == '.ci/run' && matrix.job.name || 'tests' }}
          save-if: ${{ inputs.command == '.ci/run' && github.ref_name == github.event.repository.default_branch }}

      - name: Check
        run: ${{ inputs.command }} ${{ matrix.job.checks }} --verbose

      - name: Keep the output of failed tests and the fuzzer's findings
        if: ${{ failure() }}
        uses: actions/upload-artifact@v4
        with:
          name: failures-${{ matrix.job.name }}
          path: |
            target/checks/*/*.log
            /tmp/funk-*/*.out
            /tmp/funk-*/*.err
            fuzz/artifacts
            fuzz/logs
          if-no-files-found: ignore
