# A client agent in datacenter dc1. Install it on every host that runs services, next to the service definitions. It
# runs their health checks, stores no catalog and forwards everything else to the servers.
#
#   tribune tls cert create -client -dc=dc1        # for each client agent of dc1

server = false

datacenter         = "dc1"
primary_datacenter = "dc1"
data_dir           = "/var/lib/tribune"

client_addr = "127.0.0.1" # HTTP and DNS for applications on this host

# The address advertised to other nodes. Optional if the host has exactly one private IPv4 address.
advertise_addr = "10.1.0.20"

retry_join = ["10.1.0.10", "10.1.0.11", "10.1.0.12"]

# The same gossip key as on the servers.
encrypt = "REPLACE WITH THE OUTPUT OF: tribune keygen"

ca_file   = "/etc/tribune.d/tls/consul-agent-ca.pem"
cert_file = "/etc/tribune.d/tls/dc1-client-consul-0.pem"
key_file  = "/etc/tribune.d/tls/dc1-client-consul-0-key.pem"

verify_incoming        = true
verify_outgoing        = true
verify_server_hostname = true

# Give this agent its tokens with `tribune acl setup`.
acl {
  enabled        = true
  default_policy = "deny"
}
