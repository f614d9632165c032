# The hidden steps and the assertions for the guide "external-services". See fixtures/page.rs.

# serve UNIT PORT: starts a stand-in on the host that has no agent.
serve() {
    ssh db1 sudo systemd-run --collect --unit="$1" python3 -m http.server "$2" --directory /var/empty
}

fixture() {
    ssh db1 sudo mkdir -p /var/empty
    serve database 5432
    serve appliance 8080
}

database_has_stopped() {
    ssh db1 sudo systemctl stop database
}

database_is_back() {
    serve database 5432
}

name_is_gone() {
    [ -z "$(ssh web1 dig +short @127.0.0.1 -p 8600 orders.service.consul)" ]
    [ -z "$(ssh server4 dig +short @127.0.0.1 -p 8600 orders.service.dc1.consul)" ]
    ssh web1 dig @127.0.0.1 -p 8600 orders.service.consul | grep NXDOMAIN
}

appliance_resolves() {
    ssh web1 dig +short @127.0.0.1 -p 8600 files.service.consul | grep 10.0.3.5
}
