# Installs conda-forge packages for the scripts in this directory, which source this file.
# shellcheck shell=bash

# conda_install DIRECTORY PACKAGE...
conda_install() {
    local prefix=$1
    shift
    if ! command -v micromamba >/dev/null; then
        echo "cannot install $*: micromamba is not in PATH" >&2
        return 1
    fi
    micromamba create --quiet -y -p "$prefix" -c conda-forge "$@" >/dev/null
}

# install_mdbook PARENT: puts mdBook in PATH, and installs it below PARENT if necessary.
install_mdbook() {
    local prefix=$1/mdbook-0.5.2
    [ -x "$prefix/bin/mdbook" ] || conda_install "$prefix" mdbook=0.5.2
    PATH=$prefix/bin:$PATH
}
