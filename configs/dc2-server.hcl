# The server of datacenter dc2, federated with dc1. See dc1-server.hcl for the settings that they share.
#
#   tribune tls cert create -server -dc=dc2        # with the same CA

server           = true
bootstrap_expect = 1 # a single server: if it fails, dc2 is down, but dc1 is unaffected

datacenter         = "dc2"
primary_datacenter = "dc1"
data_dir           = "/var/lib/tribune"

client_addr = "127.0.0.1"

# The address advertised to other nodes. Optional if the host has exactly one private IPv4 address.
advertise_addr = "10.2.0.10"

# Each datacenter has its own gossip key.
encrypt = "REPLACE WITH THE OUTPUT OF: tribune keygen"

ca_file   = "/etc/tribune.d/tls/consul-agent-ca.pem"
cert_file = "/etc/tribune.d/tls/dc2-server-consul-0.pem"
key_file  = "/etc/tribune.d/tls/dc2-server-consul-0-key.pem"

verify_incoming        = true
verify_outgoing        = true
verify_server_hostname = true

# The policies and global tokens are copied from dc1; see docs/deploy/external-pki.md.
acl {
  enabled        = true
  default_policy = "deny"
}

# List all servers of dc1, so that the join succeeds even if some are down when this server starts.
retry_join_wan = ["10.1.0.10", "10.1.0.11", "10.1.0.12"]
