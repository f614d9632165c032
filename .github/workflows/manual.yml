# Publishes the manual of the main branch with GitHub Pages. The messages of a released binary name its address.
name: Manual

on:
  push:
    branches: [main]
  workflow_dispatch:

permissions:
  contents: read

concurrency: manual

jobs:
  publish:
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    permissions:
      contents: read
      pages: write
      id-token: write
    environment:
      name: github-pages
      url: ${{ steps.deploy.outputs.page_url }}
    steps:
      - uses: actions/checkout@v7
      - uses: ./.github/actions/install-tools
        with:
          tools: micromamba
      - run: |
          . .ci/conda.sh
          install_mdbook "$RUNNER_TEMP"
          packaging/manual "$GITHUB_SERVER_URL/$GITHUB_REPOSITORY" "$GITHUB_SHA" target/book
      - uses: actions/upload-pages-artifact@v5
        with:
          path: target/book
      - id: deploy
        uses: actions/deploy-pages@v5
