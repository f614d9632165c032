# Builds the binary, the Debian package, the RPM and the image, tests them, and uploads the files that passed. The
# nightly workflow calls this too, so that a release does not depend on steps that run only for a tag.
name: Packages

on:
  workflow_call:

permissions:
  contents: read

env:
  # The scripts call git as root, but the runner's user owns the checkout.
  GIT_CONFIG_COUNT: 1
  GIT_CONFIG_KEY_0: safe.directory
  GIT_CONFIG_VALUE_0: "*"

jobs:
  build:
    strategy:
      fail-fast: false
      matrix:
        # packaging/build runs the binary and copies the host's glibc, so each architecture builds its own.
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    # If it fails on ARM64, a release is published without the files for ARM64.
    continue-on-error: ${{ endsWith(matrix.runner, '-arm') }}
    # Longer than the timeout of the step. A job that times out is canceled, which `continue-on-error` does not cover.
    timeout-minutes: 260
    container:
      image: rust:1.100.1-bookworm
      # Podman cannot enable cgroup controllers below the container's own cgroup, because that has processes. Nor can it
      # keep its overlay file system on the container's own overlay.
      options: --init --privileged --cgroupns=host --volume /tmp --volume /var/lib/containers
    steps:
      - uses: actions/checkout@v7
      - uses: ./.github/actions/install-tools
        with:
          tools: micromamba
      - name: Update the glibc that goes into the image
        run: apt-get update && apt-get install -y --no-install-recommends libc6
      # The address is the one at which manual.yml publishes the manual.
      - run: TRIBUNE_MANUAL="https://$GITHUB_REPOSITORY_OWNER.github.io/${GITHUB_REPOSITORY#*/}/" .ci/packages
        timeout-minutes: 240
        env:
          TRIBUNE_REPOSITORY: ${{ github.server_url }}/${{ github.repository }}
      - uses: actions/upload-artifact@v7
        with:
          name: ${{ matrix.runner }}
          path: target/packages/*
          if-no-files-found: error
          retention-days: 7
