# The fixture for the guide "tour". See fixtures/page.rs.

# The reader has only the binary that Cargo has built, and cannot become root. The systemd unit stays installed, because
# the tour must not try to use it.
fixture() {
    mkdir -p target/debug
    sudo mv /usr/bin/tribune target/debug/
    sudo rm /usr/bin/setpriv-root
}
