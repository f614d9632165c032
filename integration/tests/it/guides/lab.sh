# Builds hosts for the guides: lab.sh DIRECTORY INSTALLED_BINARY NEW_BINARY NAME=ADDRESS...
#
# Runs as the init process of new PID, mount and network namespaces. Each host has its own name, network stack and
# copy-on-write view of /etc, /usr and /var, with Tribune installed as by the Debian package. Steps run as the
# unprivileged user "reader". The scripts in bin/ stand in for journalctl, scp, ssh, sudo and systemctl.
set -euo pipefail
[ $$ = 1 ] || { echo "lab.sh must run in namespaces of its own" >&2; exit 1; }
export lab=$1 here PATH=/usr/sbin:/usr/bin
here=$(realpath "$(dirname "$0")")
umask 022
mount -t tmpfs -o mode=755 lab "$lab"

# The files that every host has in addition to those of this machine.
mkdir -p "$lab"/image/{etc/tribune.d,usr/{bin,lib/systemd/system},var} "$lab"/{home,logs.d}
strip -o "$lab/image/usr/bin/tribune" "$2"
strip -o "$lab/tribune-new" "$3"
chmod 755 "$lab/image/usr/bin/tribune" "$lab/tribune-new"
install -m 755 "$here"/bin/* "$lab/image/usr/bin/"
install -m 4755 /usr/bin/setpriv "$lab/image/usr/bin/setpriv-root"
install -m 644 "$here/../../../../configs/"tribune*.{service,timer} "$lab/image/usr/lib/systemd/system/"
install -m 644 "$here/../../../../packaging/deb/postinst" "$here"/{consul.sh,shell.sh,applications.py} "$lab/"
install -m 644 -D -t "$lab/image/usr/share/doc/tribune/examples/takeover" "$here/../../../../configs/takeover/"*
install -m 644 -D -t "$lab/pages" "$here"/pages/*
if [ -n "${TRIBUNE_TEST_CONSUL:-}" ]; then
    install -m 755 "$TRIBUNE_TEST_CONSUL" "$lab/image/usr/bin/consul"
    install -m 644 "$here/consul.service" "$lab/image/usr/lib/systemd/system/"
    mkdir "$lab/image/etc/consul.d"
fi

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
echo "tail -v -n 10 $lab/logs.d/*" >"$lab/logs"
chmod 1777 "$lab/logs.d"

# boot NAME ADDRESS: runs in the namespaces of a new host.
boot() {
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
}
export -f boot

ip link add switch up type bridge
for host in "$@"; do
    name=${host%=*}
    mkdir "$lab/$name"
    unshare --mount --net --uts bash -euc 'boot "$@"; echo $$; exec sleep infinity' - "$name" "${host#*=}" \
        >"$lab/$name/pid" &
    until [ -s "$lab/$name/pid" ]; do kill -0 $!; sleep 0.05; done
    ln -s /proc/$!/ns/{mnt,net,uts} "$lab/$name/"
    ip link set "$name" master switch up
done

echo ready
read -r || true
