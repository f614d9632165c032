# Installs Debian packages for the scripts in this directory, which source this file.
# shellcheck shell=bash

as_root() {
    if [ "$(id -u)" = 0 ]; then "$@"; else sudo -n "$@"; fi
}

# Debian 12 builds Prometheus without Consul service discovery, which that of Debian 11 has. Only packages that are
# requested as NAME/bullseye come from there.
add_debian_11() {
    local list=/etc/apt/sources.list.d/tribune-ci-bullseye.list mirror
    mirror=$(cat /etc/apt/sources.list /etc/apt/sources.list.d/*.sources 2>/dev/null |
        grep -oE 'https?://[^ ]+/debian/?( |$)' | awk 'NR == 1 { print $1 }' || true)
    if ! grep -rqsE '^deb .* bullseye ' /etc/apt/sources.list /etc/apt/sources.list.d; then
        [ -n "$mirror" ] || { echo "cannot install Prometheus: the apt sources name no Debian mirror" >&2; return 1; }
        echo "deb $mirror bullseye main" | as_root tee "$list" >/dev/null
    fi
    printf 'Package: *\nPin: release n=bullseye\nPin-Priority: 100\n' |
        as_root tee /etc/apt/preferences.d/tribune-ci-bullseye >/dev/null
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
    [[ $* != */bullseye* ]] || add_debian_11
    apt=(as_root env DEBIAN_FRONTEND=noninteractive apt-get -o Acquire::Retries=3 -qq)
    "${apt[@]}" update
    "${apt[@]}" install -y --no-install-recommends --allow-downgrades "$@" >/dev/null
)
