# The fixture and the assertions for the guide "tutorial". See fixtures/page.rs.

fixture() {
    sudo rm /usr/bin/setpriv-root
}

query_blocks() {
    grep -qsa 'index=[0-9]' /proc/[0-9]*/cmdline
    fails test -s "$LAB/logs.d/laptop-watch"
}

query_has_returned() {
    grep -xF '[]' "$LAB/logs.d/laptop-watch"
}

healthy() {
    tribune status
}
