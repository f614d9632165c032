# shellcheck shell=bash
# The guide "offline-migration" on a site that has migrated as release 0.1.0 described: Tribune runs as Consul's user,
# with Consul's files and CA, and root has a token. See suites/consul/guides/offline.rs.

# shellcheck source=/dev/null
. "$LAB/pages/offline-migration.sh"

put() { ssh "$1" sudo install -D -g tribune -m 640 /dev/stdin "$2"; }

fixture() {
    local host token
    bash "$LAB/consul.sh"
    eventually save_root
    eventually save_node_id
    cd ~/migration || return
    export CONSUL_HTTP_ADDR=https://10.0.1.11:8501 CONSUL_CACERT=$PWD/consul-agent-ca.pem
    CONSUL_HTTP_TOKEN=$(<management.token)
    export CONSUL_HTTP_TOKEN

    for host in server1 server2 server3; do
        token=$(consul acl token create -local -policy-name=global-management -description="root on $host" -format=json |
            jq -er .SecretID)
        put "$host" /etc/tribune.d/root.hcl <<<"operator_socket { path = \"/run/tribune/operator.sock\", token = \"$token\" }"
        printf '[Service]\nUser=consul\n' | put "$host" /etc/systemd/system/tribune-backup.service.d/consul.conf
    done
    eventually consul snapshot save consul.snap
    for host in server1 server2 server3 web1; do
        ssh "$host" sudo systemctl disable --now consul
        put "$host" /etc/tribune.d/tribune.hcl <<<'data_dir = "/var/lib/consul"'
        put "$host" /etc/systemd/system/tribune.service.d/consul.conf <<'END'
[Service]
User=consul
SupplementaryGroups=consul
ReadWritePaths=/var/lib/consul
ExecStart=
ExecStart=/usr/bin/tribune agent -config-dir=/etc/consul.d -config-dir=/etc/tribune.d
END
        ssh "$host" sudo systemctl daemon-reload
    done
    for host in server1 server2 server3; do ssh "$host" sudo systemctl enable --now tribune; done
    eventually tribune snapshot restore consul.snap
    ssh web1 sudo systemctl enable --now tribune

    # The live migration has its data in /var/lib/tribune instead.
    ssh web1 sudo bash -e <<'END'
systemctl kill --signal=KILL tribune
systemctl stop tribune
rm -rf /var/lib/tribune
mv /var/lib/consul/tribune /var/lib/tribune
echo 'data_dir = "/var/lib/tribune"' >/etc/tribune.d/tribune.hcl
systemctl start tribune
END
    eventually . ./assert-intact
    echo 'Kind = "service-traffic", Name = "api", Shares = [{ Tag = "v1", Share = 1 }]' >rule.hcl
    eventually tribune config write rule.hcl
}

# Only a snapshot in Tribune's own format has this.
the_traffic_rule_is_kept() {
    ssh server1 sudo tribune config read -kind=service-traffic -name=api
}
