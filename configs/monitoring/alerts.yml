# Prometheus alert rules for Tribune. They expect the job name "tribune" and the target labels "dc" and "role" from
# docs/operations/monitoring.md, which also says how to respond to each alert.
#
# consul_autopilot_failure_tolerance is NaN except on the leader, so comparing it with ">= 0" selects the leader.
groups:
  - name: tribune-availability
    rules:
      - alert: TribuneAgentDown
        expr: up{job="tribune"} == 0
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: "Cannot scrape {{ $labels.role }} {{ $labels.instance }} in {{ $labels.dc }}"

      # A leader that has lost its quorum still exports a leader's metrics. A datacenter therefore counts as led only
      # if its leader reports all servers healthy, or if the leader and the followers that hear from it are a majority.
      - alert: TribuneNoLeader
        expr: |
          count by (dc) (up{job="tribune", role="server"})
          unless on (dc) consul_autopilot_healthy{job="tribune"} == 1
          unless on (dc) (
            1 + count by (dc) (
              (
                irate(consul_raft_rpc_processHeartbeat_count{job="tribune"}[1m]) > 0
                or irate(consul_raft_rpc_appendEntries_count{job="tribune"}[1m]) > 0
              )
              and up{job="tribune", role="server"} == 1
            )
            > count by (dc) (up{job="tribune", role="server"}) / 2
          )
        for: 30s
        labels:
          severity: critical
        annotations:
          summary: "Datacenter {{ $labels.dc }} has no leader with a quorum"

      - alert: TribuneServerUnhealthy
        expr: consul_autopilot_healthy{job="tribune"} == 0
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: "A server in {{ $labels.dc }} is down or lagging"

      - alert: TribuneNoFailureTolerance
        expr: |
          consul_autopilot_failure_tolerance{job="tribune"} == 0
          and on (dc) count by (dc) (up{job="tribune", role="server"}) > 1
        for: 10m
        labels:
          severity: critical
        annotations:
          summary: "Datacenter {{ $labels.dc }} loses its quorum if one more server fails"

      - alert: TribuneFrequentElections
        expr: sum by (dc) (increase(consul_raft_state_leader{job="tribune"}[30m])) > 3
        labels:
          severity: warning
        annotations:
          summary: "Datacenter {{ $labels.dc }} keeps electing new leaders"

      - alert: TribuneMassFailure
        expr: consul_tribune_leader_mass_failure_guard{job="tribune"} == 1
        labels:
          severity: critical
        annotations:
          summary: "More than half of the members of {{ $labels.dc }} have failed"

  - name: tribune-storage
    rules:
      - alert: TribuneSlowCommits
        expr: |
          rate(consul_raft_commitTime_sum{job="tribune"}[5m])
          / rate(consul_raft_commitTime_count{job="tribune"}[5m]) > 200
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "Commits in {{ $labels.dc }} take {{ $value | humanize }} ms on average"

      - alert: TribuneServerRecovering
        expr: consul_raft_recovering{job="tribune"} == 1
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "Server {{ $labels.instance }} lost its Raft log and still cannot vote"

      - alert: TribuneSnapshotFailing
        expr: increase(consul_raft_snapshot_failed{job="tribune"}[10m]) > 0
        labels:
          severity: critical
        annotations:
          summary: "Server {{ $labels.instance }} cannot write Raft snapshots"

      - alert: TribuneStateDiverged
        expr: increase(consul_raft_state_diverged{job="tribune"}[10m]) > 0
        labels:
          severity: critical
        annotations:
          summary: "Servers in {{ $labels.dc }} have different states at the same index"

  - name: tribune-federation
    rules:
      - alert: TribuneDatacenterUnreachable
        expr: max by (dc, datacenter) (consul_tribune_wan_gateways_up{job="tribune"}) == 0
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: "No server of {{ $labels.dc }} can reach {{ $labels.datacenter }}"

      - alert: TribuneACLReplicationFailing
        expr: |
          consul_leader_replication_acl_tokens_status{job="tribune"} == 0
          and consul_autopilot_failure_tolerance{job="tribune"} >= 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "Datacenter {{ $labels.dc }} cannot replicate ACLs from the primary"

  - name: tribune-agents
    rules:
      # Client agents are excluded because auto_encrypt issues short-lived certificates. Remove the role if your client
      # agents have certificate files.
      - alert: TribuneCertificateExpiring
        expr: consul_agent_tls_cert_expiry{job="tribune", role="server"} < 14 * 86400
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "The certificate of {{ $labels.instance }} expires in {{ $value | humanizeDuration }}"

      - alert: TribuneFileDescriptorsLow
        expr: process_open_fds{job="tribune"} / process_max_fds{job="tribune"} > 0.5
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "Agent {{ $labels.instance }} uses {{ $value | humanizePercentage }} of its file descriptors"
