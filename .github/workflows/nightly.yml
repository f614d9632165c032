# Runs the checks that are too slow for every change, or whose results change without a commit. These are the
# suites of .ci/suite except `consul`, which needs binaries that no script installs.
name: Nightly

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

env:
  # The scripts call git as root, but the runner's user owns the checkout.
  GIT_CONFIG_COUNT: 1
  GIT_CONFIG_KEY_0: safe.directory
  GIT_CONFIG_VALUE_0: "*"

jobs:
  check:
    name: ${{ matrix.script }}
    runs-on: ubuntu-24.04
    timeout-minutes: 240
    strategy:
      fail-fast: false
      matrix:
        script:
          [ansible, cloud, deny, docs, entry-points, faults, federation, fuzz, go-client, hashicorp, kubernetes, load,
           nacos, resilience, simulations, soak, upgrades]
        include:
          # These need namespaces and mounts. The volumes are there because an overlay file system cannot keep its
          # upper layer on the container's own overlay.
          - script: ansible
            options: --privileged --volume /tmp
          - script: docs
            # Chromium needs more shared memory than the default.
            options: --privileged --volume /tmp --shm-size=1g
          - script: federation
            options: --privileged
          - script: hashicorp
            options: --privileged --volume /tmp
          - script: kubernetes
            options: --privileged --volume /tmp
          - script: resilience
            options: --privileged --volume /tmp
          - script: upgrades
            options: --privileged
    container:
      image: rust:1.100.1-bookworm
      options: --init ${{ matrix.options }}
    steps:
      - uses: actions/checkout@v7
        with:
          # .ci/suite upgrades builds older commits.
          fetch-depth: 0
      # Every suite gets these, so that none lacks them when it gains a test.
      - uses: ./.github/actions/install-tools
        with:
          tools: go micromamba node
      - run: apt-get update && apt-get install -y --no-install-recommends python3-venv
      - run: .ci/suite ${{ matrix.script }}

  packages:
    uses: ./.github/workflows/packages.yml
