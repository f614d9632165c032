# The assertions for docs/operations/tls.md. See fixtures/page.rs.

old_key_is_gone() {
    keys=$(tribune keyring -list)
    fails grep -F -- "$old" <<<"$keys"
}
