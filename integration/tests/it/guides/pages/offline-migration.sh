# The hidden steps and the assertions for docs/consul/offline-migration.md. See ../page.rs.

fixture() {
    bash "$LAB/consul.sh"
}

an_application_writes() {
    eventually tribune kv put migration/canary written-in-tribune
}

intact_in_tribune() {
    . ./assert-intact
    tribune keyring -list | grep -F '[4/4]'
}

intact_in_consul() {
    . ./assert-intact
    [ "$(consul kv get migration/canary)" = written-in-tribune ]
}
