# A single local server like `tribune agent -dev`, but with a data directory, so that registrations survive a restart.
#
#   tribune agent -config-file=configs/single.hcl

server           = true
bootstrap_expect = 1 # a single server bootstraps immediately

datacenter = "dc1"
node_name  = "laptop"

# All persistent state: the Raft log, snapshots, this agent's services and the node ID.
data_dir = "./tribune-data"

# Listen on loopback only.
bind_addr   = "127.0.0.1"
client_addr = "127.0.0.1"

ports {
  http = 8500 # HTTP API
  dns  = 8600 # DNS over UDP and TCP
}

log_level = "info"

# A service with a check. It could also be defined in its own file (see services.hcl).
service {
  name = "hello"
  port = 8080
  tags = ["example"]

  check {
    name     = "port is open"
    tcp      = "127.0.0.1:8080"
    interval = "10s"
    timeout  = "1s"
  }
}
