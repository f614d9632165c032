# Two federated datacenters of one server each, with mutual TLS, gossip encryption and default-deny ACLs.
#
#   TRIBUNE_IMAGE=ghcr.io/OWNER/REPOSITORY:0.2.0 docker compose -f examples/compose.yaml up --wait
#
# docs/start/install.md shows how to use them.
name: tribune

x-tribune: &tribune
  build:
    context: .
    dockerfile: compose.Dockerfile
    args:
      # The default is the name that `docker load` gives the image of a release.
      TRIBUNE_IMAGE: ${TRIBUNE_IMAGE:-tribune:0.2.0}
  entrypoint: [/bin/sh, -ec]
  read_only: true
  cap_drop: [ALL]

x-server: &server
  <<: *tribune
  environment:
    # For the health check and for `docker compose exec`.
    CONSUL_HTTP_TOKEN_FILE: /consul/data/config/management.token
  healthcheck:
    # Not `tribune status`, which fails in dc1 while dc2 is down, so that dc2 would never start again.
    test: [CMD, tribune, operator, raft, list-peers]
    interval: 2s
    start_period: 1m

services:
  dc1:
    <<: *server
    command:
      - |
        tribune init -datacenter=dc1 -node=server1 -advertise=172.29.83.11 \
          -config-dir=/consul/data/config -data-dir=/consul/data/agent
        exec tribune agent -config-dir=/consul/data/config -client=0.0.0.0
    volumes: ["dc1:/consul/data"]
    ports: ["127.0.0.1:8500:8500", "127.0.0.1:8600:8600/udp"]
    networks:
      default: {ipv4_address: 172.29.83.11}

  # Leaves an invitation in the volume of dc2, which never sees the token or the CA key of dc1.
  invite:
    <<: *tribune
    command:
      - |
        if [ ! -e /consul/data/config/00-agent.hcl ]; then
          umask 077
          tribune invite -datacenter=dc2 -token-file=/dc1/config/management.token >/consul/data/invitation
        fi
    volumes: ["dc1:/dc1:ro", "dc2:/consul/data"]
    network_mode: service:dc1
    depends_on:
      dc1: {condition: service_healthy}

  dc2:
    <<: *server
    command:
      - |
        if [ ! -e /consul/data/config/00-agent.hcl ]; then
          tribune join -wan -invite-file=/consul/data/invitation -node=server2 -advertise=172.29.83.12 \
            -config-dir=/consul/data/config -data-dir=/consul/data/agent
        fi
        exec tribune agent -config-dir=/consul/data/config -client=0.0.0.0
    volumes: ["dc2:/consul/data"]
    ports: ["127.0.0.1:9500:8500", "127.0.0.1:9600:8600/udp"]
    networks:
      default: {ipv4_address: 172.29.83.12}
    depends_on:
      invite: {condition: service_completed_successfully}

volumes:
  dc1:
  dc2:

networks:
  # The addresses are fixed, because each datacenter stores those of the other.
  default:
    ipam:
      config: [{subnet: 172.29.83.0/24}]
