# The fixture and the assertions for docs/consul/offline-migration.md. See ../page.rs.

fixture() {
    bash "$LAB/consul.sh"
}

intact_in_tribune() {
    . ./assert-intact
    tribune keyring -list | grep -F '[4/4]'
}

intact_in_consul() {
    . ./assert-intact
    [ "$(consul kv get migration/canary)" = written-in-tribune ]
}
