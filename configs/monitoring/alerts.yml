# Prometheus alert rules for Tribune. They expect the job name "tribune" and the target labels "dc" and "role" from
# docs/operate/monitor-and-alert.md, which also says how to respond to each alert.
#
# consul_autopilot_failure_tolerance is NaN except on the leader, so comparing it with ">= 0" selects the leader.
groups:
  # These follow the diagnosis of `tribune status`. They leave out the kinds that have their own alerts below, and the
  # failures of applications and their hosts.
  - name: tribune-problems
    rules:
      - alert: TribuneProblem
        expr: |
          max by (dc, kind) (consul_tribune_problems{job="tribune", severity="critical",
            kind!~"no-leader|server-failed|server-unhealthy|server-recovering|mass-failure",
            kind!~"datacenter-unreachable|acl-replication|certificate-expiring"}) > 0
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: "Datacenter {{ $labels.dc }} has a problem: {{ $labels.kind }}"
          description: >-
            Tribune has found a fault of its own, such as a full disk. Run `sudo tribune status` on the servers to see
            the details and the remedy.

      - alert: TribuneWarning
        expr: |
          max by (dc, kind) (consul_tribune_problems{job="tribune", severity="warning",
            kind!~"checks-critical|services-down|nodes-unreachable|backup-failed|backup-outdated"}) > 0
        for: 30m
        labels:
          severity: warning
        annotations:
          summary: "Datacenter {{ $labels.dc }} needs attention: {{ $labels.kind }}"
          description: >-
            Tribune works, but something needs attention, such as a wrong clock. Run `sudo tribune status` on the
            servers to see the details and the remedy.

      - alert: TribuneBackupFailing
        expr: consul_tribune_problems{job="tribune", kind=~"backup-failed|backup-outdated"} > 0
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "Server {{ $labels.instance }} has no current backup: {{ $labels.kind }}"
          description: >-
            The server's last backup failed, is over two days old, or has a CA that was replaced. Read
            `journalctl -u tribune-backup` there, and save a backup.

  # Only the leader exports these series, so the rules look back one minute to keep firing through an election.
  - name: tribune-services
    rules:
      - alert: TribuneHostDown
        expr: max by (dc) (max_over_time(consul_tribune_problems{job="tribune", kind="nodes-unreachable"}[1m])) > 0
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: "A host in {{ $labels.dc }} is unreachable"
          description: >-
            A host or its agent has failed without leaving. Run `sudo tribune status` on a server to see which one.

      # A service whose instances are all in maintenance raises no alert.
      - alert: TribuneServiceDown
        expr: |
          max by (dc, service) (
            max_over_time(consul_tribune_service_instances{job="tribune", status=~"passing|warning"}[1m])
          ) == 0
          and max by (dc, service) (
            max_over_time(consul_tribune_service_instances{job="tribune", status="critical"}[1m])
          ) > 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "Service {{ $labels.service }} has no healthy instance in {{ $labels.dc }}"
          description: >-
            Every instance of the service that is not in maintenance is critical. Run `tribune health SERVICE` to see
            the failing checks.

  - name: tribune-availability
    rules:
      - alert: TribuneAgentDown
        expr: up{job="tribune"} == 0
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: "Cannot scrape {{ $labels.role }} {{ $labels.instance }} in {{ $labels.dc }}"
          description: >-
            The agent is down, or Prometheus cannot read its metrics. Read the error on Prometheus's targets page.
            Status 403 means a wrong token.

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
          description: >-
            No majority of the servers follows a leader, so writes fail. Restart the failed servers. If they are
            permanently lost, recover from lost quorum.

      - alert: TribuneServerUnhealthy
        expr: consul_autopilot_healthy{job="tribune"} == 0
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: "A server in {{ $labels.dc }} is down or lagging"
          description: >-
            A server is down, or lags behind the leader. Run `sudo tribune status` on a server to see which one.

      - alert: TribuneNoFailureTolerance
        expr: |
          consul_autopilot_failure_tolerance{job="tribune"} == 0
          and on (dc) count by (dc) (up{job="tribune", role="server"}) > 1
        for: 10m
        labels:
          severity: critical
        annotations:
          summary: "Datacenter {{ $labels.dc }} loses its quorum if one more server fails"
          description: >-
            Writes will fail if one more server stops. Restart or replace the failed server before you stop another.

      - alert: TribuneFrequentElections
        expr: sum by (dc) (increase(consul_raft_state_leader{job="tribune"}[30m])) > 3
        labels:
          severity: warning
        annotations:
          summary: "Datacenter {{ $labels.dc }} keeps electing new leaders"
          description: >-
            There were more than three elections in 30 minutes, and each delays writes. Check the servers' CPU, disks
            and network, or tune elections.

      - alert: TribuneMassFailure
        expr: consul_tribune_leader_mass_failure_guard{job="tribune"} == 1
        labels:
          severity: critical
        annotations:
          summary: "More than half of the members of {{ $labels.dc }} have failed"
          description: >-
            Most agents failed at once, so DNS may return dead instances. Look for a network partition.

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
          description: >-
            Writes are slow. Each waits for the disks of a majority of the servers. Compare
            `consul_raft_boltdb_storeLogs` across servers to find a slow disk.

      - alert: TribuneServerRecovering
        expr: consul_raft_recovering{job="tribune"} == 1
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "Server {{ $labels.instance }} lost its Raft log and still cannot vote"
          description: >-
            A server has lost its data, and cannot vote until the others confirm its new copy. Make sure that all other
            servers are running.

      - alert: TribuneSnapshotFailing
        expr: increase(consul_raft_snapshot_failed{job="tribune"}[10m]) > 0
        labels:
          severity: critical
        annotations:
          summary: "Server {{ $labels.instance }} cannot write Raft snapshots"
          description: >-
            The server's Raft log grows until it can write a snapshot. Check its free disk space and its log messages.

      - alert: TribuneStateDiverged
        expr: increase(consul_raft_state_diverged{job="tribune"}[10m]) > 0
        labels:
          severity: critical
        annotations:
          summary: "Servers in {{ $labels.dc }} disagree about their data"
          description: >-
            Servers have different data after applying the same writes. Save a snapshot, follow the instructions in the
            leader's log, and report a bug.

  - name: tribune-federation
    rules:
      - alert: TribuneDatacenterUnreachable
        expr: max by (dc, datacenter) (consul_tribune_wan_gateways_up{job="tribune"}) == 0
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: "No server of {{ $labels.dc }} can reach {{ $labels.datacenter }}"
          description: >-
            Requests to the other datacenter fail, or get cached answers. Run `tribune federation` to see the reason.

      - alert: TribuneACLReplicationFailing
        expr: |
          consul_leader_replication_acl_tokens_status{job="tribune"} == 0
          and consul_autopilot_failure_tolerance{job="tribune"} >= 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "Datacenter {{ $labels.dc }} cannot replicate ACLs from the primary"
          description: >-
            Tokens that are deleted in the primary keep working in this secondary. Run `sudo tribune status` on one of
            its servers to see the reason.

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
          description: >-
            A server certificate that you supplied expires within 14 days. Renew it. Certificates from the built-in CA
            are renewed automatically.

      - alert: TribuneFileDescriptorsLow
        expr: process_open_fds{job="tribune"} / process_max_fds{job="tribune"} > 0.5
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "Agent {{ $labels.instance }} uses {{ $value | humanizePercentage }} of its file descriptors"
          description: >-
            The agent cannot accept connections once it runs out of file descriptors. Raise `LimitNOFILE` in its systemd
            unit, and restart it.
