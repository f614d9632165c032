# The versions are pinned, so that a new release of a tool cannot fail one of ours.
name: Install tools
description: Installs the pinned versions of Go, Helm, micromamba and Node.js.

inputs:
  tools:
    description: Any of go, helm, micromamba and node, separated by spaces.
    required: true

runs:
  using: composite
  steps:
    - if: contains(inputs.tools, 'go')
      uses: actions/setup-go@v7
      with:
        go-version: 1.27.5
        # The cache needs a Go module at the root of the repository.
        cache: false
    - if: contains(inputs.tools, 'helm')
      uses: azure/setup-helm@v5
      with:
        # packaging/push reads Helm's output. .ci/helm and .ci/kubernetes install the same version.
        version: v4.2.0
    - if: contains(inputs.tools, 'micromamba')
      uses: mamba-org/setup-micromamba@v3
      with:
        micromamba-version: 2.9.0-0
    - if: contains(inputs.tools, 'node')
      uses: actions/setup-node@v7
      with:
        node-version: 26.15.1
