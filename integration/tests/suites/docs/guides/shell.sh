# Runs one action in the reader's login shell: shell.sh GUIDE ACTION [ARGUMENT...]
set -Eeo pipefail

# For assertions. `! command` would not stop a script, and would accept a command that was not run.
fails() { if "$@"; then return 1; else [ $? -lt 126 ]; fi; }

# For assertions: runs a command with the connection settings of dc2.
in_dc2() { (. ~/tribune/dc2.env && "$@"); }

# For hidden steps: repeats a function until it passes. `until` would turn off `set -e` inside the function.
eventually() {
    while :; do
        "$@" &
        if wait $!; then return; fi
        sleep 0.5
    done
}

# For hidden steps: kills a unit on a host, and keeps systemd from restarting it.
crash() { ssh "$1" "sudo systemctl kill --signal=KILL $2 && sudo systemctl stop $2"; }

# For hidden steps: kills the agents of the given hosts, and leaves each host as if it had been reinstalled.
destroy() {
    local host
    for host; do crash "$host" tribune; done
    for host; do
        ssh "$host" sudo rm -rf /var/lib/tribune /run/tribune
        ssh "$host" sudo find /etc/tribune.d -mindepth 1 -not -name slow-machine.hcl -delete
    done
}

# For fixtures: starts an application that keeps writing new keys with the given `kv put` command.
start_writer() {
    : >~/acknowledged
    for ((n = 0; ; n++)); do
        if "$@" "load/$n" x; then echo "load/$n" >>~/acknowledged; fi
        sleep 0.2
    done >/dev/null 2>"$LAB/logs.d/writer" &
}

# For assertions: that application still makes progress, and all of its acknowledged writes are there.
no_write_is_lost() {
    local before=$(<~/acknowledged) written stored
    while written=$(<~/acknowledged) && [ "$written" = "$before" ]; do sleep 0.1; done
    stored=$(tribune kv get -keys load/)
    fails grep -vxFf <(echo "$stored") <<<"$written"
    echo "writes: $(grep -c . <<<"$written") acknowledged, $(grep -c . "$LAB/logs.d/writer" || true) failed"
}

# Each guide starts with a new shell, so it cannot depend on variables that another guide has set.
cd
state=$HOME/.shell-$1
if [ -e "$state" ]; then . "$state"; fi
functions=$LAB/pages/$1.sh

trap 'echo "exit status $?: $BASH_COMMAND" >&2' ERR
case $2 in
fixture)
    fixture() { :; }
    if [ -e "$functions" ]; then . "$functions"; fi
    fixture
    ;;
given)
    . "$functions"
    "$3"
    ;;
assert)
    . "$functions"
    PATH=$LAB/read-only
    "$3"
    ;;
terminal)
    set -m
    bash -c "$4" >"$LAB/logs.d/$HOSTNAME-$3" 2>&1 &
    echo $! >"$HOME/.terminal-$3"
    ;;
interrupt)
    group=$(cat "$HOME/.terminal-$3")
    kill -TERM -- "-$group"
    while kill -0 -- "-$group" 2>/dev/null; do sleep 0.1; done
    ;;
block)
    unset -f fails in_dc2 eventually crash destroy start_writer no_write_is_lost
    # Export all variables, so that they are saved for the next block.
    set -a
    eval "$3"
    { export -p; printf 'cd %q\n' "$PWD"; } >"$state"
    ;;
esac
