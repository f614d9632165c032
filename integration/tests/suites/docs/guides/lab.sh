# Builds hosts for the guides: lab.sh DIRECTORY INSTALLED_BINARY NEW_BINARY NAME=ADDRESS...
#
# Runs as the init process of new PID, mount and network namespaces. Each host has its own name, network stack and
# copy-on-write view of /etc, /usr and /var, with Tribune installed as by the Debian package, and runs systemd. Steps
# run as the unprivileged user "reader". The scripts in bin/ stand in for scp, ssh and sudo.
#
# systemd must be process 1, so it has a PID namespace within that of the lab. No process can enter the PID namespace
# of a sibling, as ssh would have to. The reader therefore stays outside, and only sudo enters.
set -euo pipefail
[ $$ = 1 ] || { echo "lab.sh must run in namespaces of its own" >&2; exit 1; }
export lab=$1 here PATH=/usr/sbin:/usr/bin
here=$(realpath "$(dirname "$0")")
umask 022
mount -t tmpfs -o mode=755 lab "$lab"

# Control groups outlive the namespaces, so the lab removes its own.
mkdir "$lab/cgroups"
mount -t cgroup2 cgroup2 "$lab/cgroups"
export cgroups=$lab/cgroups/${lab##*/}
mkdir "$cgroups"
remove_cgroups() {
    kill -KILL -1 2>/dev/null || true
    while grep -q 'populated 1' "$cgroups/cgroup.events"; do sleep 0.05; done
    find "$cgroups" -depth -type d -exec rmdir {} +
}
trap remove_cgroups EXIT

# The files that every host has in addition to those of this machine.
mkdir -p "$lab"/image/{etc/tribune.d,usr/{bin,lib/systemd/system},var} "$lab"/{home,logs.d}
strip -o "$lab/image/usr/bin/tribune" "$2"
strip -o "$lab/tribune-new" "$3"
chmod 755 "$lab/image/usr/bin/tribune" "$lab/tribune-new"
install -m 755 "$here"/bin/* "$lab/image/usr/bin/"
install -m 4755 /usr/bin/setpriv "$lab/image/usr/bin/setpriv-root"
install -m 644 "$here/../../../../../configs/"tribune*.{service,timer} "$lab/image/usr/lib/systemd/system/"
install -m 644 "$here/../../../../../packaging/deb/postinst" "$here"/{consul.sh,shell.sh,applications.py,busy_client.py} "$lab/"
install -m 644 -D -t "$lab/pages" "$here"/pages/*
if [ -n "${TRIBUNE_TEST_CONSUL:-}" ]; then
    install -m 755 "$TRIBUNE_TEST_CONSUL" "$lab/image/usr/bin/consul"
    install -m 644 "$here/consul.service" "$lab/image/usr/lib/systemd/system/"
    mkdir "$lab/image/etc/consul.d"
fi
if [ -n "${TRIBUNE_TEST_NFT:-}" ]; then ln -s "$TRIBUNE_TEST_NFT" "$lab/nft-new"; fi
if [ -n "${TRIBUNE_TEST_OIDC_PROVIDER:-}" ]; then ln -s "$TRIBUNE_TEST_OIDC_PROVIDER" "$lab/oidc-provider"; fi

# The only programs that assertions can find.
mkdir "$lab/read-only"
ln -s /usr/bin/{cat,cmp,diff,dig,getent,grep,jq,openssl,sleep,tail} "$lab/read-only/"
for program in consul ssh tribune; do install -m 755 "$here/read-only.sh" "$lab/read-only/$program"; done
shift 3
echo "nameserver 127.0.0.1" >"$lab/image/etc/resolv.conf"
printf '%s\n' localhost=127.0.0.1 "$@" | awk -F= '{ print $2, $1 }' >"$lab/image/etc/hosts"

# enter HOST COMMAND...: runs a command as the reader.
cat >"$lab/enter" <<END
exec nsenter --mount="$lab/\$1/mnt" --net="$lab/\$1/net" --uts="$lab/\$1/uts" \\
    setpriv --reuid=reader --regid=reader --init-groups --reset-env env PATH=$PATH LAB=$lab "\${@:2}"
END
echo 'exec bash "${0%/*}/enter" "$1" bash "${0%/*}/shell.sh" "${@:2}" 2>&1' >"$lab/run"
cat >"$lab/logs" <<END
for host in ${*%=*}; do
    echo "==> \$host <=="
    bash $lab/enter \$host sudo journalctl --no-pager --no-hostname --lines=15
done
tail -v -n 10 $lab/logs.d/*
END
chmod 1777 "$lab/logs.d"

# install_host NAME ADDRESS: runs in the namespaces of a new host.
install_host() {
    hostname "$1"
    ip link set lo up
    ip link add eth0 type veth peer name "$1" netns 1
    ip address add "$2/16" dev eth0
    ip link set eth0 up
    for tree in etc usr var; do
        mkdir "$lab/$1/$tree"{,.work}
        mount -t overlay overlay "/$tree" \
            -o "lowerdir=$lab/image/$tree:/$tree,upperdir=$lab/$1/$tree,workdir=$lab/$1/$tree.work"
    done
    mount -t tmpfs -o mode=755 run /run
    # Hide the state of any agent that is installed on this machine.
    rm -rf /etc/{tribune,consul}.d/* /var/lib/{tribune,consul/*}
    # Many debug builds share the CPU, and an unplanned election would fail the step that is running.
    echo 'performance { raft_multiplier = 7 }' >/etc/tribune.d/slow-machine.hcl
    useradd --create-home --user-group --home-dir "$lab/home/$1" --shell /bin/bash reader
    getent passwd consul >/dev/null || useradd --system --user-group consul
    sh "$lab/postinst" configure >/dev/null

    # systemd starts only its journal. The other units of this machine would act on the directories that it shares.
    rm -rf /{etc,usr/lib}/systemd/system/*.wants /usr/lib/systemd/system-generators /var/log/journal
    ln -sf /dev/null /etc/systemd/system/systemd-tmpfiles-setup.service
    ln -sf /dev/null /etc/systemd/system/systemd-journald-audit.socket
    mkdir /etc/systemd/system/sysinit.target.wants
    ln -s /usr/lib/systemd/system/systemd-journald.service /etc/systemd/system/sysinit.target.wants/
    systemd-id128 new >/etc/machine-id
    echo "$1" >/etc/hostname
}

# boot NAME: runs as process 1 of a host, and gives systemd what a container engine would.
boot() {
    mount --bind /proc/sys /proc/sys
    mount --bind /proc/sys/net /proc/sys/net
    mount -o remount,bind,ro /proc/sys
    mount -t sysfs -o ro sysfs /sys
    mount -t tmpfs -o mode=755 dev /mnt
    cp -a /dev/{full,null,random,tty,urandom,zero} /mnt
    ln -s pts/ptmx /mnt/ptmx
    mount --move /mnt /dev
    mkdir "$cgroups/$1"
    echo $$ >"$cgroups/$1/cgroup.procs"
    exec env -i container=other PATH=$PATH unshare --cgroup sh -c '
        mount -t cgroup2 cgroup2 /sys/fs/cgroup && exec /usr/lib/systemd/systemd --unit=multi-user.target'
}
export -f install_host boot

ip link add switch up type bridge
for host in "$@"; do
    name=${host%=*}
    mkdir "$lab/$name"
    unshare --mount --net --uts bash -euc 'install_host "$@"; echo $$; exec sleep infinity' - "$name" "${host#*=}" \
        >"$lab/$name/pid" &
    until [ -s "$lab/$name/pid" ]; do kill -0 $!; sleep 0.05; done
    ln -s /proc/$!/ns/{mnt,net,uts} "$lab/$name/"
    ip link set "$name" master switch up
    nsenter --target $! --mount --net --uts unshare --ipc --pid --fork --mount-proc bash -euc 'boot "$1"' - "$name" >&2 &
    until pgrep --parent $! --exact systemd >"$lab/$name/systemd"; do kill -0 $!; sleep 0.05; done
done
for host in "${@%=*}"; do
    until bash "$lab/enter" "$host" sudo systemctl --quiet is-active multi-user.target 2>/dev/null; do
        kill -0 "$(cat "$lab/$host/systemd")"
        sleep 0.05
    done
done

echo ready
read -r || true
