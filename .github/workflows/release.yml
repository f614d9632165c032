# Builds the artifacts of a tag and attaches them to a draft release, which a maintainer publishes.
name: Release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

jobs:
  chart:
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    steps:
      - uses: actions/checkout@v4
      - uses: azure/setup-helm@v4
      # This also compares the chart's version with that in Cargo.toml.
      - run: .ci/helm
      - name: Check that the tag is the version
        run: |
          grep -qxF "version: ${GITHUB_REF_NAME#v}" packaging/helm/tribune/Chart.yaml ||
            { echo "$GITHUB_REF_NAME is not the version in Cargo.toml: change one of them" >&2; exit 1; }
      - run: helm package packaging/helm/tribune --destination target/packages
      - uses: actions/upload-artifact@v4
        with:
          name: chart
          path: target/packages/*
          if-no-files-found: error

  packages:
    needs: chart
    strategy:
      matrix:
        # packaging/build runs the binary and copies the host's glibc, so each architecture builds its own.
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 240
    steps:
      - uses: actions/checkout@v4
      - name: Update the glibc that goes into the image
        run: sudo apt-get update && sudo apt-get install -y --no-install-recommends libc6
      - run: packaging/build
      - name: Run the image
        run: docker run --rm "tribune:${GITHUB_REF_NAME#v}" version
      - uses: actions/upload-artifact@v4
        with:
          name: ${{ matrix.runner }}
          path: target/packages/*
          if-no-files-found: error

  release:
    needs: packages
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v4
        with:
          merge-multiple: true
      - run: sha256sum tribune* >SHA256SUMS
      - run: gh release create "$GITHUB_REF_NAME" --draft --verify-tag --title "$GITHUB_REF_NAME" tribune* SHA256SUMS
        env:
          GH_TOKEN: ${{ github.token }}
          GH_REPO: ${{ github.repository }}
