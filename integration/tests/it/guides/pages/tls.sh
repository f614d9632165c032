# The assertions for docs/operations/tls.md. See ../page.rs.

old_key_is_gone() {
    keys=$(tribune keyring -list)
    fails grep -F -- "$old" <<<"$keys"
}
