# Publishes the manual and the references of each release. CONTRIBUTING.md names the settings that it needs.
name: Site

on:
  push:
    tags: ["v*"]
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: site

jobs:
  build:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false

      - uses: actions/setup-node@v5
        with:
          node-version: 20

      - uses: actions/setup-python@v6
        with:
          python-version: "3.11"

      # It installs mdBook.
      - uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none

      - name: Build
        run: |
          rustup default 1.95
          .ci/book rustdoc build

      - uses: actions/upload-pages-artifact@v4
        with:
          path: target/book/site

  publish:
    needs: build
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    permissions:
      pages: write
      id-token: write
    environment:
      name: github-pages
      url: ${{ steps.deploy.outputs.page_url }}
    steps:
      - id: deploy
        uses: actions/deploy-pages@v4
