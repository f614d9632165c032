# Installs Debian packages for the scripts in this directory, which source this file.
# shellcheck shell=bash

as_root() {
    if [ "$(id -u)" = 0 ]; then "$@"; else sudo -n "$@"; fi
}

# apt_install PACKAGE...
#
# Debian starts a service as soon as it is installed, unless policy-rc.d forbids it.
apt_install() (
    if [ ! -e /usr/sbin/policy-rc.d ]; then
        trap 'as_root rm -f /usr/sbin/policy-rc.d' EXIT
        printf '#!/bin/sh\nexit 101\n' | as_root tee /usr/sbin/policy-rc.d >/dev/null
        as_root chmod +x /usr/sbin/policy-rc.d
    fi
    apt=(as_root env DEBIAN_FRONTEND=noninteractive apt-get -o Acquire::Retries=3 -qq)
    "${apt[@]}" update
    "${apt[@]}" install -y --no-install-recommends "$@" >/dev/null
)

# unpack_from_trixie DIR PACKAGE
#
# Unpacks a package of Debian 13 with its dependencies into DIR/root, from the mirror that apt uses. The system's
# packages and sources stay as they are.
unpack_from_trixie() {
    local dir=$1 mirror package
    mkdir -p "$dir"/{lists,cache/archives}/partial
    # shellcheck disable=SC2016
    mirror=$(apt-get indextargets --format '$(REPO_URI)' 'Label: Debian' | sed -n 1p)
    echo "deb [signed-by=/usr/share/keyrings/debian-archive-keyring.gpg] $mirror trixie main" >"$dir/sources.list"
    : >"$dir/status"
    local apt=(apt-get -qq -o Acquire::Retries=3 -o Dir::Etc::SourceList="$dir/sources.list" -o Dir::Etc::SourceParts=-
        -o Dir::State::Lists="$dir/lists" -o Dir::State::status="$dir/status" -o Dir::Cache="$dir/cache")
    "${apt[@]}" update
    "${apt[@]}" install -y --download-only --no-install-recommends "$2"
    for package in "$dir"/cache/archives/*.deb; do dpkg-deb --extract "$package" "$dir/root"; done
}

# Sets TRIBUNE_TEST_NFT to the nft of Debian 13, unless it is set. That needs a newer libc, so it is unpacked with its
# libraries into the cache directory.
unpack_newer_nft() {
    [ -z "${TRIBUNE_TEST_NFT:-}" ] || return 0
    local dir=${XDG_CACHE_HOME:-$HOME/.cache}/tribune/nft-trixie libraries
    export TRIBUNE_TEST_NFT=$dir/nft
    [ ! -x "$TRIBUNE_TEST_NFT" ] || return 0

    unpack_from_trixie "$dir" nftables
    libraries=$(echo "$dir"/root/usr/lib/*-linux-gnu)
    printf '#!/bin/bash\nexec %q --library-path %q %q "$@"\n' \
        "$libraries"/ld-linux-*.so.? "$libraries" "$dir/root/usr/sbin/nft" >"$TRIBUNE_TEST_NFT"
    chmod +x "$TRIBUNE_TEST_NFT"
}
