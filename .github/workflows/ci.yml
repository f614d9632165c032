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

jobs:
  quick:
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    container:
      image: rust:1.95-bookworm
      # Reaps the processes that tests kill.
      options: --init
    steps:
      - uses: actions/checkout@v4
      - run: .ci/quick

  gate:
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    container:
      image: rust:1.95-bookworm
      # The tests create network namespaces and mounts. Chromium needs more shared memory than the default.
      options: --init --privileged --shm-size=1g
    steps:
      - uses: actions/checkout@v4
        with:
          # For .ci/commits.
          fetch-depth: 0
      - uses: actions/setup-go@v5
        with:
          go-version: stable
          # The cache needs a Go module at the root of the repository.
          cache: false
      - uses: azure/setup-helm@v4
      # Without it, the script compiles cargo-nextest.
      - uses: mamba-org/setup-micromamba@v2
      - run: .ci/run
