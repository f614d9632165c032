# Jobs that build a file for a release do not use this, so that such a file comes only from the sources.
name: Cache the dependencies
description: Restores the downloaded and compiled dependencies of a job, and saves them if they have changed.

runs:
  using: composite
  steps:
    - uses: actions/cache@v5
      with:
        # There is no fallback key, because Cargo never deletes the builds of replaced versions.
        key: >-
          ${{ github.job }}-${{ runner.os }}-${{ runner.arch }}-${{
          hashFiles('rust-toolchain.toml', 'Cargo.lock', 'Cargo.toml', 'integration/features/Cargo.toml') }}
        # Our own crates and test binaries are left out: a checkout gives their sources new timestamps, so they are
        # compiled in any case. target/lints is where .ci/run has clippy's build.
        path: |
          /usr/local/cargo/registry/cache
          /usr/local/cargo/registry/index
          ~/.cargo/registry/cache
          ~/.cargo/registry/index
          target/debug/build/*
          !target/debug/build/tribune*
          target/lints/debug/build/*
          !target/lints/debug/build/tribune*
