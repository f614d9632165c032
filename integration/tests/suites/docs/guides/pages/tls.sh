# The assertions for the guide "tls". See fixtures/page.rs.

old_key_is_gone() {
    keys=$(tribune keyring -list)
    fails grep -F -- "$old" <<<"$keys"
}
