# The jobs come from the table of checks, .ci/checks/table.py.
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

jobs:
  plan:
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    container: rust:1.95-bookworm
    outputs:
      gate: ${{ steps.table.outputs.gate }}
      full: ${{ steps.table.outputs.full }}
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false

      - id: table
        run: |
          gate=$(.ci/run --list --json)
          full=$(.ci/full --list --json)
          printf 'gate=%s\nfull=%s\n' "$gate" "$full" >> "$GITHUB_OUTPUT"

  gate:
    needs: plan
    uses: ./.github/workflows/checks.yml
    with:
      command: .ci/run
      jobs: ${{ needs.plan.outputs.gate }}
      timeout-minutes: 90

  # Every night, and when the workflow is started by hand.
  full:
    needs: plan
    if: ${{ github.event_name == 'schedule' || github.event_name == 'workflow_dispatch' }}
    uses: ./.github/workflows/checks.yml
    with:
      command: .ci/full
      jobs: ${{ needs.plan.outputs.full }}
      timeout-minutes: 360
