# Runs one step in the reader's login shell: shell.sh PAGE TERMINAL SCRIPT
set -Eeo pipefail

# For hidden steps. `! command` would not stop a script, even with `set -e`.
fails() { if "$@"; then return 1; fi; }

# For hidden steps: stops a step that was started with the option `terminal NAME`, and waits until it has exited.
stop_terminal() {
    local group
    group=$(cat "$HOME/.terminal-$1")
    kill -TERM -- "-$group"
    while kill -0 -- "-$group" 2>/dev/null; do sleep 0.1; done
}

# Each page starts with a new shell, so it cannot depend on variables that another page has set.
cd
state=$HOME/.shell-${1//\//-}
if [ -e "$state" ]; then . "$state"; fi

if [ -n "$2" ]; then
    set -m
    bash -c "$3" >"$LAB/logs.d/$HOSTNAME-$2" 2>&1 &
    echo $! >"$HOME/.terminal-$2"
    exit
fi

trap 'echo "exit status $?: $BASH_COMMAND" >&2' ERR
# Export all variables, so that they are saved for the next step.
set -a
eval "$3"
{ export -p; printf 'cd %q\n' "$PWD"; } >"$state"
