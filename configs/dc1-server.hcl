# One of the three servers of datacenter dc1. Each uses this file with its own advertise_addr and certificate. Create
# the certificates on one host:
#
#   tribune tls ca create                          # once
#   tribune tls cert create -server -dc=dc1        # for each server of dc1
#
# Copy consul-agent-ca.pem to every host in every datacenter, and consul-agent-ca-key.pem to none of them.

server           = true
bootstrap_expect = 3 # bootstrap the cluster once three servers have joined

datacenter         = "dc1"
primary_datacenter = "dc1" # the datacenter that owns the access rules
data_dir           = "/var/lib/tribune"

client_addr = "127.0.0.1"

# The address advertised to other nodes. Optional if the host has exactly one private IPv4 address.
advertise_addr = "10.1.0.10"

# One reachable server is enough; the others are discovered. Host names are resolved again on each attempt.
retry_join = ["10.1.0.10", "10.1.0.11", "10.1.0.12"]

# The gossip encryption key, shared by all hosts in this datacenter. Preferably keep it in a separate file that only the
# agent can read.
encrypt = "REPLACE WITH THE OUTPUT OF: tribune keygen"

# Mutual TLS on every node-to-node port. Server certificates must include the name server.<datacenter>.consul.
ca_file   = "/etc/tribune.d/tls/consul-agent-ca.pem"
cert_file = "/etc/tribune.d/tls/dc1-server-consul-0.pem"
key_file  = "/etc/tribune.d/tls/dc1-server-consul-0-key.pem"

verify_incoming        = true
verify_outgoing        = true
verify_server_hostname = true

# After the first start, `tribune acl setup` creates the management token and the tokens of the agents.
acl {
  enabled        = true
  default_policy = "deny"
}

# Join the other datacenter through TCP port 8302 of any of its servers; the others are discovered.
retry_join_wan = ["10.2.0.10"]

# The address advertised to other datacenters, if it differs from advertise_addr:
# advertise_addr_wan = "192.0.2.10"

# Cache only the services of dc2 in advance, and serve them for up to a week while it is unreachable:
# federation {
#   replicate_from = ["dc2"]
#   max_stale      = "168h"
# }

ports {
  server   = 8300 # server to server, and client agent to server
  serf_lan = 8301 # membership gossip in this datacenter (UDP and TCP)
  serf_wan = 8302 # between datacenters
}

# By default a leader is replaced after about 2 seconds of silence. If servers occasionally stall for longer, this raises
# the timeout to about 4 seconds.
# performance { raft_multiplier = 10 }
