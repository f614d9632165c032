# Checks every change. The checks themselves are in the scripts in .ci/, so that they also run locally.
name: CI

on:
  push:
    branches: [main]
  pull_request:
  # For release.yml.
  workflow_call:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

env:
  # The scripts call git as root, but the runner's user owns the checkout.
  GIT_CONFIG_COUNT: 1
  GIT_CONFIG_KEY_0: safe.directory
  GIT_CONFIG_VALUE_0: "*"
  # Nothing is compiled twice in a job.
  CARGO_INCREMENTAL: 0

jobs:
  quick:
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    container:
      image: rust:1.100.1-bookworm
      # Reaps the processes that tests kill.
      options: --init
    steps:
      - uses: actions/checkout@v7
      - uses: ./.github/actions/cache-dependencies
      - run: cargo fmt --all --check
      - run: cargo test --workspace --locked
      - run: cargo lint

  gate:
    strategy:
      fail-fast: false
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    # If it fails on ARM64, a release is published without the files for ARM64.
    continue-on-error: ${{ endsWith(matrix.runner, '-arm') }}
    # Longer than the timeout of the step. A job that times out is canceled, which `continue-on-error` does not cover.
    timeout-minutes: 200
    container:
      image: rust:1.100.1-bookworm
      # The tests create network namespaces and mounts. Chromium needs more shared memory than the default.
      options: --init --privileged --shm-size=1g
    steps:
      - uses: actions/checkout@v7
        with:
          # For .ci/commits.
          fetch-depth: 0
      # Without micromamba, the script compiles cargo-nextest.
      - uses: ./.github/actions/install-tools
        with:
          tools: go helm micromamba node
      - uses: ./.github/actions/cache-dependencies
      - run: .ci/run
        timeout-minutes: 180
      # The result of a job with `continue-on-error` is always a success, so release.yml looks for this file instead.
      - if: github.ref_type == 'tag'
        run: git rev-parse HEAD >"target/gate-passed-$(uname -m)"
      - if: github.ref_type == 'tag'
        uses: actions/upload-artifact@v7
        with:
          name: gate-${{ matrix.runner }}
          path: target/gate-passed-*
          if-no-files-found: error
          retention-days: 7

  # The commands of the README. macOS is a preview, so a failure blocks neither a change nor a release.
  macos:
    runs-on: macos-15
    continue-on-error: true
    # Longer than the timeouts of the steps together, as in the gate.
    timeout-minutes: 200
    steps:
      - uses: actions/checkout@v7
      - run: rustup toolchain install
      - if: github.ref_type != 'tag'
        uses: ./.github/actions/cache-dependencies
      - run: cargo run --locked -- demo -script
        timeout-minutes: 40
      - run: cargo test --workspace --locked --no-fail-fast
        timeout-minutes: 60
      - name: Build the binary for the release, and run its demo
        if: github.ref_type == 'tag'
        timeout-minutes: 80
        run: |
          export TRIBUNE_MANUAL="https://$GITHUB_REPOSITORY_OWNER.github.io/${GITHUB_REPOSITORY#*/}/"
          TRIBUNE_REVISION=$(git rev-parse --short HEAD) cargo build --release --locked -p tribune
          target/release/tribune demo -script
          mkdir -p target/packages
          cp target/release/tribune "target/packages/tribune-${GITHUB_REF_NAME#v}-macos-arm64"
      - if: github.ref_type == 'tag'
        uses: actions/upload-artifact@v7
        with:
          name: macos
          path: target/packages/*
          if-no-files-found: error
          retention-days: 7
