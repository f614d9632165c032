//! The rules that turn the facts about a datacenter into problems, each with its remedy.

mod alerts;
mod enrollment;
mod external_checks;
mod federation;
mod findings;
mod health;
mod kv_replication;
mod migration;
mod quota;
mod rehearsal;
mod shortage;
mod traffic;
mod zones;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::slice::Chunks;
use std::time::Duration;

use jiff::{SignedDuration, Timestamp};

use super::wording::{and_more, format_age, format_time, list_names};
use super::{BackupShortfall, ClusterStatus, FailedQuery, Problem, ProblemKind as Kind, ProblemSeverity, ServerStatus};
use crate::agent::AWAITS_LOG;
use crate::duration_text::DurationPrecision::OneUnit;
use crate::duration_text::format_duration;
use crate::manual::manual_section;
use crate::node_lease::NodeLeaseBody;
use crate::operator::AutopilotRole;

/// An fsync that takes longer than this means a hung disk. It is the time after which Raft gives up on a write.
pub const DISK_HUNG_MS: u64 = 10_000;
/// How to save a backup, as the start of a sentence.
pub const RUN_BACKUP_JOB: &str = "Run `sudo systemctl start tribune-backup` or your own backup job";

/// Maximum number of problems of one kind and severity. The last of them names the subjects of the others.
const GROUP_MAX: usize = 5;
/// A certificate that expires in fewer days than this is reported.
const CERTIFICATE_DAYS_MIN: i64 = 14;
/// The replacement of an imported CA is reported while it is this many days ahead.
const IMPORTED_CA_DAYS: Range<i64> = -7..60;
/// A node lease that has not been renewed for this long is reported.
pub const LEASE_IDLE_SECONDS_MAX: i64 = 60;
/// An fsync or a round trip between servers that takes this long is reported, well before it causes elections.
const SLOW_MS: u64 = 100;
/// A server's clock that is this far from the agreed time is reported. NTP keeps it far closer.
const CLOCK_OFFSET_SECONDS_MAX: i64 = 5;
/// The age at which a backup is overdue. It allows for a daily schedule.
const BACKUP_AGE_MAX: SignedDuration = SignedDuration::from_hours(48);

/// The facts, and the problems that have been found so far.
struct Diagnosis<'a> {
    status: &'a ClusterStatus,
    now: Timestamp,
    /// Whether each subject gets a problem of its own.
    is_itemized: bool,
    problems: Vec<Problem>,
}

/// Returns the problems of a datacenter, most severe first. It is healthy if none of them is critical.
pub fn diagnose(status: &ClusterStatus, now: Timestamp) -> Vec<Problem> {
    group(apply_rules(Diagnosis { status, now, is_itemized: false, problems: Vec::new() }))
}

/// Like [`diagnose`], but omits nothing, and has a problem for each node, service or datacenter where that names
/// several at once. Alerts need this to tell which of them have changed.
pub fn diagnose_each_subject(status: &ClusterStatus, now: Timestamp) -> Vec<Problem> {
    let mut problems = apply_rules(Diagnosis { status, now, is_itemized: true, problems: Vec::new() });
    problems.sort_by_key(|problem| (Reverse(problem.severity), problem.kind));
    problems
}

fn apply_rules(mut diagnosis: Diagnosis<'_>) -> Vec<Problem> {
    let status = diagnosis.status;
    if status.is_proxied() {
        diagnosis.check_proxy();
        return diagnosis.problems;
    }

    diagnosis.check_quorum();
    diagnosis.check_zones();
    diagnosis.check_shortages();
    for server in &status.servers {
        diagnosis.check_server(server);
        diagnosis.check_vitals(server);
        diagnosis.check_provisional_catalog(server);
        diagnosis.check_certificate(server);
        diagnosis.check_wan_access(server);
    }
    diagnosis.check_quota();
    diagnosis.check_members();
    diagnosis.check_hosts();
    for invitation in &status.invitations {
        diagnosis.check_invitation(invitation);
    }
    diagnosis.check_federation();
    diagnosis.check_kv_copies();
    diagnosis.check_idle_consul();
    diagnosis.check_keys();
    diagnosis.check_backup();
    diagnosis.check_agent();
    diagnosis.check_webhook();
    diagnosis.check_findings();
    diagnosis.check_reloads();
    diagnosis.check_leases();
    diagnosis.check_instance_tokens();
    diagnosis.check_services();
    diagnosis.check_traffic_rules();
    diagnosis.check_critical_checks();
    diagnosis.check_unreachable_nodes();
    diagnosis.check_queries();
    diagnosis.excuse_rehearsal();
    diagnosis.problems
}

/// Sorts the problems, and shortens each long run of one kind, so that it cannot hide the others.
fn group(mut problems: Vec<Problem>) -> Vec<Problem> {
    let key = |problem: &Problem| (problem.kind != Kind::Rehearsal, Reverse(problem.severity), problem.kind);
    problems.sort_by_key(key);
    let mut grouped = Vec::new();
    for run in problems.chunk_by(|one, other| key(one) == key(other)) {
        grouped.extend(run.iter().take(GROUP_MAX).cloned());
        let others: Vec<String> = run.iter().skip(GROUP_MAX).map(|problem| problem.subject.clone()).collect();
        if !others.is_empty()
            && let Some(last) = grouped.last_mut()
        {
            last.what += &format!(" There are similar problems with {}.", list_names(others));
        }
    }
    grouped
}

impl Diagnosis<'_> {
    /// Reports a fault of the registry.
    fn fault(&mut self, kind: Kind, subject: &str, what: &str, next: &str) {
        self.problems.push(Problem::critical(kind, subject, what, next));
    }

    /// Reports what needs attention although the registry works.
    fn warn(&mut self, kind: Kind, subject: &str, what: &str, next: &str) {
        self.problems
            .push(Problem { severity: ProblemSeverity::Warning, ..Problem::critical(kind, subject, what, next) });
    }

    /// Splits subjects into the lists that get one problem each. No list is empty.
    fn split<'s, T>(&self, subjects: &'s [T]) -> Chunks<'s, T> {
        subjects.chunks(if self.is_itemized { 1 } else { usize::MAX })
    }

    fn days_until(&self, end: Timestamp) -> i64 {
        (end.as_second() - self.now.as_second()).div_euclid(24 * 3600)
    }

    /// Nothing else is known while an agent passes requests to Consul, or holds them.
    fn check_proxy(&mut self) {
        let status = self.status;
        if status.takeover.is_some_and(|route| route.paused) {
            let what = "This agent holds all requests until it learns whether Consul or Tribune is in charge.";
            let next = "If this lasts, restore the quorum of Tribune's servers and this agent's connection to them.";
            self.fault(Kind::RequestsHeld, &status.node, what, next);
        } else if !status.has_leader {
            let what = "Consul is in charge, but its agent on this host does not respond or has no leader.";
            let next = "Start Consul's agent here, and restore the quorum of Consul's servers.";
            self.fault(Kind::NoLeader, &status.datacenter, what, next);
        }
        self.problems.extend(status.idle_tribune.iter().flat_map(|idle| idle.problems(&status.node)));
    }

    fn check_quorum(&mut self) {
        let status = self.status;
        let datacenter = &status.datacenter;
        let present = status.servers.iter().filter(|server| !server.is_read_replica).count();
        if !status.has_leader {
            let what = format!("{datacenter} has no leader: writes fail, and only stale reads work.");
            self.fault(Kind::NoLeader, datacenter, &what, &remedy_for_lost_leader(status, present));
        } else if present < status.expected_servers {
            let what = format!("{datacenter} has only {present} of {} servers.", status.expected_servers);
            let next =
                "Start the servers that left. If they are gone for good, replace them or lower bootstrap_expect.";
            self.fault(Kind::ServersMissing, datacenter, &what, next);
        }
        for (name, address) in &status.foreign_servers {
            let what = format!(
                "Server {name} now runs another datacenter, with its own CA and data. Probably tribune init was run on \
                 {address} after a reinstallation."
            );
            self.fault(Kind::ForeignServer, name, &what, &remedy_for_foreign_server(status, name, address));
        }
    }

    /// Reports the worst fault of a server, because it explains the others.
    fn check_server(&mut self, server: &ServerStatus) {
        let ServerStatus { name, address, vitals, .. } = server;
        let is_voter = server.role.is_voter();
        if !server.is_alive {
            self.check_failed_server(server);
        } else if vitals.diverged {
            let what = format!("The state of server {name} differs from that of the others.");
            self.fault(Kind::StateDiverged, name, &what, "The leader's log says how to replace its data.");
        } else if vitals.fsync_ms > DISK_HUNG_MS {
            let what = format!("The disk of server {name} hangs: fsync takes {} s.", vitals.fsync_ms / 1000);
            let next = format!("It cannot store writes. Check the volume and the kernel log on {address}.");
            self.fault(Kind::DiskHung, name, &what, &next);
        } else if vitals.disk_full {
            let what = format!("The disk of server {name} is nearly full.");
            self.fault(Kind::DiskFull, name, &what, &format!("Free space in the data directory on {address}."));
        } else if let Some(step) = &server.recovery_awaits {
            let awaited = match step.as_str() {
                AWAITS_LOG => "a leader has sent it the log",
                _ => "the other servers confirm that the log it received is current",
            };
            let what = format!("Server {name} started without its Raft log and cannot vote until {awaited}.");
            let next = "Start all other servers. If they still elect no leader, rebuild the quorum from the servers \
                        that have their data: tribune operator raft recover -h";
            self.fault(Kind::ServerRecovering, name, &what, next);
        } else if !server.is_healthy {
            let lag = server.lag.filter(|&lag| lag > 0).map(|lag| format!(", {lag} entries behind the leader"));
            // Autopilot promotes a new server to voter once it is stable.
            let state = if is_voter { "unhealthy" } else { "not healthy yet" };
            let moment =
                if is_voter { "It has just failed or restarted." } else { "A new server needs a few seconds." };
            let what = format!("Server {name} is {state}{}.", lag.unwrap_or_default());
            let next = format!("{moment} If this persists, check the disk, network and log of {address}.");
            self.fault(Kind::ServerUnhealthy, name, &what, &next);
        } else if self.status.failure_tolerance.is_some() && !is_voter && !server.is_read_replica {
            // It does not count toward the quorum yet, so a rolling restart must wait for it.
            let next = "The leader promotes it once it is stable. If this persists, check the leader's log.";
            self.fault(Kind::ServerUnhealthy, name, &format!("Server {name} is not a voter yet."), next);
        }
    }

    fn check_failed_server(&mut self, ServerStatus { name, address, since, .. }: &ServerStatus) {
        let status = self.status;
        if status.foreign_servers.contains_key(name) {
            return;
        }
        // Raft knows only IDs, so a server has no name once its successor has taken that in gossip.
        if name.is_empty() {
            let what = format!("Raft still lists a former server at {address}.");
            // A leader that has restarted also has no name for a server that is merely down.
            let next = "If it is only down, start it. Otherwise the leader removes it once its replacement is stable. \
                        To remove it without one, find its ID with tribune operator raft list-peers, and run on a \
                        server: tribune operator raft remove-peer -id=ID";
            return self.fault(Kind::ServerFailed, address, &what, next);
        }
        let ago = since.map(|since| format!(" {} ago", format_age(since, self.now))).unwrap_or_default();
        let outlook = match status.failure_tolerance {
            Some(0) => format!(" {} loses quorum if one more fails.", status.datacenter),
            Some(1) => " The cluster can tolerate 1 more failure.".to_owned(),
            Some(more) => format!(" The cluster can tolerate {more} more failures."),
            None => String::new(),
        };
        let mut next = format!("Restart it on {address}.");
        // Only a leader can add or remove a server.
        if status.has_leader && status.enrolled_hosts.is_some_and(|count| count > 0) {
            next += &format!(
                " If it is permanently lost, run `sudo tribune invite -server -replace={name}` on another server, and \
                 join a new host named {name} with it. For a host with another name, omit -replace, and afterward run \
                 `sudo tribune expel {name}`."
            );
        } else if status.has_leader {
            next += &format!(" If it is permanently lost: tribune force-leave {name}");
        }
        self.fault(Kind::ServerFailed, name, &format!("Server {name} failed{ago}.{outlook}"), &next);
    }

    fn check_vitals(&mut self, ServerStatus { name, address, role, vitals, .. }: &ServerStatus) {
        if (SLOW_MS..=DISK_HUNG_MS).contains(&vitals.fsync_ms) {
            let what = format!("Server {name} has a slow disk: fsync takes {} ms.", vitals.fsync_ms);
            let next = "Writes and elections wait for it. Check the volume's IOPS limit, and what else uses the disk.";
            self.warn(Kind::SlowDisk, name, &what, next);
        }
        if let latency @ SLOW_MS.. = vitals.round_trip_ms {
            let what = format!("Server {name} has a slow link to the leader: a round trip takes {latency} ms.");
            let next = "Check the network and the CPU load of both. Distant servers belong in separate datacenters.";
            self.warn(Kind::SlowLink, name, &what, next);
        }
        let seconds = vitals.clock_offset_ms / 1000;
        if seconds.abs() >= CLOCK_OFFSET_SECONDS_MAX {
            let direction = if seconds > 0 { "ahead" } else { "behind" };
            let offset = format_duration(Duration::from_secs(seconds.unsigned_abs()), OneUnit);
            let what = format!("The clock of server {name} is {offset} {direction}.");
            let next = format!(
                "While it runs, it uses the time of the other servers to expire tokens and invitations. Check NTP on \
                 {address} before it restarts."
            );
            self.warn(Kind::ClockSkew, name, &what, &next);
        }
        // Only the leader counts: a follower adopts its time within a moment.
        if *role == AutopilotRole::Leader && vitals.clock_unconfirmed && self.status.servers.len() > 1 {
            let what =
                "The servers have not agreed on the time, so logins, invitations and tokens with an expiry fail.";
            self.warn(Kind::ClockSkew, name, what, "Check NTP on all servers, and start those that are down.");
        }
    }

    fn check_provisional_catalog(&mut self, server: &ServerStatus) {
        let Some(catalog) = server.provisional else { return };
        let changes = match catalog.differing_nodes {
            0 => "It has no unreplicated changes from agents.".to_owned(),
            1 => "It has unreplicated changes to the services or checks of 1 node.".to_owned(),
            count => format!("It has unreplicated changes to the services or checks of {count} nodes."),
        };
        let what = format!(
            "Since writes began to fail, server {} has answered DNS and stale reads from a temporary, provisional \
             catalog for {}. {changes}",
            server.name,
            format_age(catalog.since, self.now)
        );
        let remedy = if server.vitals.disk_full {
            "Free space on the servers' disks."
        } else {
            "Start any stopped servers, and check the network between them."
        };
        let next = format!(
            "Agents keep that catalog up to date. {remedy} The server returns to the replicated catalog within 15 s \
             after writes work again."
        );
        self.fault(Kind::ProvisionalCatalog, &server.name, &what, &next);
    }

    fn check_certificate(&mut self, server: &ServerStatus) {
        let when = match server.certificate_ends.map(|end| self.days_until(end)) {
            Some(..0) => "has expired".to_owned(),
            Some(0) => "expires today".to_owned(),
            Some(1) => "expires tomorrow".to_owned(),
            Some(days @ 2..CERTIFICATE_DAYS_MIN) => format!("expires in {days} days"),
            _ => return,
        };
        let what = format!("The certificate of server {} {when}.", server.name);
        let next = "Create a new one with tribune tls cert create -server, replace the old one, and run tribune reload \
                    there.";
        self.fault(Kind::CertificateExpiring, &server.name, &what, next);
    }

    fn check_members(&mut self) {
        let status = self.status;
        for (first, nodes) in self.split(&status.kept_nodes).filter_map(first_and_more) {
            let what = format!(
                "More than half of the members failed. The mass-failure guard keeps {nodes} in DNS for services that \
                 have no other instance."
            );
            let next = "Check the network with tribune members. DNS may return dead instances until the members are \
                        back or mass_failure_timeout has passed.";
            self.fault(Kind::MassFailure, first, &what, next);
        }
        for (first, nodes) in self.split(&status.stalled_nodes).filter_map(first_and_more) {
            let what = format!(
                "The agent of {nodes} cannot deliver check results to the servers. Its instances are removed from DNS \
                 because their health is unknown, except for services that have no other."
            );
            let next =
                format!("On {first}, check the clock, the agent's log, and the connection to the servers' RPC port.");
            self.fault(Kind::AgentsStalled, first, &what, &next);
        }
        for (first, nodes) in self.split(&status.unmonitored_nodes).filter_map(first_and_more) {
            let what = format!("Gossip does not monitor the agent of {nodes}: its services stay healthy if it fails.");
            let next = "Run tribune members on the leader. If the node is missing there, look for gossip errors in the \
                        logs of both hosts. If the host no longer exists, deregister the node.";
            self.fault(Kind::AgentsUnmonitored, first, &what, next);
        }
    }

    fn check_keys(&mut self) {
        let status = self.status;
        if status.ca.as_ref().is_some_and(|ca| ca.rotating) {
            let what = "The CA is being rotated, and its old key still works.";
            let next = "If this lasts for more than a minute, check the log of the leader.";
            self.warn(Kind::CaRotation, &status.datacenter, what, next);
        } else if let Some(outdated) = status.ca.as_ref().and_then(|ca| ca.describe_outdated(|_| true)) {
            let what = format!(
                "Some hosts or datacenters have missed a CA rotation, and may still trust an old key of the CA: \
                 {outdated}."
            );
            let next = "Bring them back online. A host gets the new CA when it reaches a server. Another datacenter \
                        gets it when both datacenters can reach the primary.";
            self.warn(Kind::CaRotation, &status.datacenter, &what, next);
        }

        let mut imported_ends = status.servers.iter().filter_map(|server| server.imported_ca_ends);
        if let Some(end) = imported_ends.find(|end| IMPORTED_CA_DAYS.contains(&self.days_until(*end))) {
            let verb = if self.days_until(end) < 0 { "replaced" } else { "will replace" };
            let end = format_time(end);
            let what =
                format!("At {end}, the servers {verb} Consul's expiring CA for the HTTPS ports of client agents.");
            let next = "From then on, their clients need the new root from /v1/connect/ca/roots, unless you set \
                        tls.https.cert_file and key_file on those agents.";
            self.warn(Kind::CertificateExpiring, &status.datacenter, &what, next);
        }

        if let Some(progress) = status.gossip_key.and_then(|stage| stage.progress()) {
            let what = format!("The gossip key is being rotated after an expulsion: {progress}.");
            let next = "The expelled host's copy of the old key works until that is done. If it takes minutes, check \
                        the leader's log.";
            self.warn(Kind::GossipKeyRotation, &status.datacenter, &what, next);
        }
    }

    fn check_backup(&mut self) {
        let status = self.status;
        let Some(backup) = &status.backup else { return };
        let next = format!("{RUN_BACKUP_JOB} here, and copy the result to another site.");
        if backup.has_failed {
            let what = "This server's last attempt to save a backup failed; see `journalctl -u tribune-backup`.";
            self.warn(Kind::BackupFailed, &status.node, what, &next);
        }
        if let Some(BackupShortfall { kept, wanted }) = backup.shortfall {
            let what = format!("This server keeps only {kept} of {wanted} backups, because their disk has no room.");
            let next = "Enlarge the disk, or run `sudo systemctl edit --full tribune-backup` to save to another \
                        one (-dir) or to keep fewer (-keep).";
            self.warn(Kind::BackupsPruned, &status.node, &what, next);
        }
        if backup.has_old_ca {
            let what = "This server's last backup has a CA that was replaced since. Hosts would reject a server that \
                        is restored from it.";
            self.warn(Kind::BackupOutdated, &status.node, what, &next);
        } else if self.now.duration_since(backup.unsaved_since) > BACKUP_AGE_MAX {
            let what = "This server has saved no backup for over two days; see `journalctl -u tribune-backup`.";
            self.warn(Kind::BackupOutdated, &status.node, what, &next);
        }
    }

    /// Reports what the queried agent could not register or apply.
    fn check_agent(&mut self) {
        let status = self.status;
        let node = &status.node;
        if let Some(what) = describe_blocked(&status.blocked_node, node) {
            let next = "If this client host was invited, run `sudo tribune invite -client` on a server, stop this \
                        agent, and run `sudo tribune join -invite-file=FILE` here. Otherwise give the agent a token \
                        for its node: `tribune acl setup`";
            self.fault(Kind::RegistrationBlocked, node, &what, next);
        }
        if let Some(what) = describe_blocked(&status.blocked_by_acls, node) {
            let next = "Create a token for the service with `sudo tribune acl token create -service-identity=NAME` on a \
                        server. Set it as `token` in the service's definition and reload, or register with it again.";
            self.warn(Kind::RegistrationBlocked, node, &what, next);
        }

        let remedies: BTreeSet<&String> = status.unapplied_keys.values().collect();
        for remedy in remedies {
            let affected = status.unapplied_keys.iter().filter(|(_, other)| *other == remedy);
            let keys: Vec<&str> = affected.map(|(key, _)| key.as_str()).collect();
            let what = format!("A reload could not apply these changed keys: {}.", keys.join(", "));
            self.warn(Kind::ConfigIgnored, node, &what, &format!("On {node}, {remedy}."));
        }
        if let Some((location, reason)) = status.left_out.first_key_value() {
            let more = and_more(status.left_out.len());
            let what = format!("{node} skipped the invalid definition at {location}{more}: {reason}.");
            let next = "Fix that agent's files until tribune validate passes, then run tribune reload there.";
            self.warn(Kind::ConfigIgnored, node, &what, next);
        }
    }

    fn check_reloads(&mut self) {
        let status = self.status;
        let servers = status.servers.iter().filter(|server| server.reload_failed).map(|server| &server.name);
        let nodes: BTreeSet<&String> = servers.chain(status.reload_failed.then_some(&status.node)).collect();
        for node in nodes {
            let what = format!("{node} could not reload its configuration, and may not start again with it.");
            let next =
                "Its log says why. Fix its files, and run `sudo systemctl reload tribune` or `tribune reload` there.";
            self.fault(Kind::ReloadFailed, node, &what, next);
        }
    }

    fn check_leases(&mut self) {
        for NodeLeaseBody { node, ttl, idle_seconds } in &self.status.leases {
            let Ok(idle @ LEASE_IDLE_SECONDS_MAX..) = i64::try_from(*idle_seconds) else { continue };
            let idle = format_duration(Duration::from_secs(idle.unsigned_abs()), OneUnit);
            let what =
                format!("The lease of node {node} has not been renewed for {idle}, so its services may be outdated.");
            let next = format!(
                "Check the program that registers it, such as the Kubernetes sync. The node is removed after {ttl} \
                 without a renewal."
            );
            self.warn(Kind::LeaseOverdue, node, &what, &next);
        }
    }

    /// Queries that failed for the same reason are one problem. Each denied one may need another permission.
    fn check_queries(&mut self) {
        let mut failed = BTreeMap::<_, Vec<String>>::new();
        for FailedQuery { subject, reason, is_denied } in &self.status.unanswered {
            if *is_denied {
                let what = format!("Failed to query {subject} ({reason}).");
                let next = "Repeat this with a token that is valid in that datacenter and has the permission.";
                self.fault(Kind::QueryDenied, subject, &what, next);
            } else {
                failed.entry(reason).or_default().push(subject.to_string());
            }
        }
        let next = format!("Query another agent with -http-addr, and check the log of {}.", self.status.node);
        for (reason, subjects) in failed {
            for subjects in self.split(&subjects) {
                let what = format!("Failed to query {} ({reason}).", list_names(subjects.to_vec()));
                self.fault(Kind::QueryFailed, &subjects[0], &what, &next);
            }
        }
    }
}

fn remedy_for_lost_leader(status: &ClusterStatus, voters: usize) -> String {
    let alive = status.servers.iter().filter(|server| server.is_alive && !server.is_read_replica).count();
    let quorum = voters / 2 + 1;
    let start = format!("Start servers until {quorum} of {voters} are running.");
    if status.is_remote {
        "Run tribune status against one of its agents to see its servers.".to_owned()
    } else if voters == 0 {
        "This agent knows no servers. Join one with tribune join ADDRESS, or check this agent's log.".to_owned()
    } else if alive >= quorum && status.stalled_nodes.contains(&status.node) {
        "There may be a leader that only this agent does not reach. Run tribune status on another host.".to_owned()
    } else if alive >= quorum {
        "Wait a few seconds, then check the server logs. A new datacenter elects a leader once bootstrap_expect \
         servers are running."
            .to_owned()
    } else if alive == 0 {
        format!(
            "{start} If all are permanently lost, see {}, or: tribune init -h",
            manual_section("Rebuild a datacenter")
        )
    } else {
        format!(
            "{start} If they are running already, this host is cut off from them: check the network, and run tribune \
             status there. Only if they are permanently lost: tribune operator raft recover -h"
        )
    }
}

/// The other datacenter may be in use: it can have replaced this one, or have been given a free address.
fn remedy_for_foreign_server(status: &ClusterStatus, name: &str, address: &str) -> String {
    let rejoin =
        format!("run `sudo tribune invite -server -replace={name}` on another server, and join {name} with it");
    let is_only_server = status.servers.iter().all(|server| server.name == name);
    let then = if is_only_server {
        "Then restore the backup there with `sudo tribune init -restore=FILE -secret-file=FILE`".to_owned()
    } else if status.has_leader {
        format!("Then {rejoin}")
    } else {
        format!("Once there is a leader, {rejoin}")
    };
    format!(
        "First run `sudo tribune status` on {address}. If that datacenter is in use, keep it: treat {name} as a lost \
         server, or stop this datacenter if that one has replaced it. Only if it is a mistake and has no data that you \
         need, delete it with `sudo tribune reset -force` on {address}, with its -config-dir unless that is the \
         default. {then}."
    )
}

/// Describes the denied registrations of an agent, if there are any.
fn describe_blocked(blocked: &BTreeMap<String, String>, node: &str) -> Option<String> {
    let (subject, reason) = blocked.first_key_value()?;
    let more = and_more(blocked.len());
    Some(format!("{subject}{more} on {node} cannot be registered: {}.", reason.trim_end_matches('.')))
}

/// Returns the first of some names, and that name followed by the number of the others.
fn first_and_more(names: &[String]) -> Option<(&str, String)> {
    let first = names.first()?;
    Some((first, format!("{first}{}", and_more(names.len()))))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::diagnosis::{BackupStatus, CriticalCheck};

    fn healthy() -> ClusterStatus {
        ClusterStatus { has_leader: true, ..ClusterStatus::default() }
    }

    fn kinds(status: &ClusterStatus, now: Timestamp) -> Vec<Kind> {
        diagnose(status, now).iter().map(|problem| problem.kind).collect()
    }

    #[test]
    fn a_new_issuer_is_reported_before_and_after_the_change() {
        let day = |number: i64| Timestamp::from_second(number * 24 * 3600).unwrap();
        let server =
            ServerStatus { is_alive: true, is_healthy: true, imported_ca_ends: Some(day(100)), ..Default::default() };
        let status = ClusterStatus { servers: vec![server], ..healthy() };
        let report_on = |number: i64| diagnose(&status, day(number)).pop();
        assert_eq!([report_on(40), report_on(108)], [None, None]);
        assert!(report_on(41).unwrap().what.contains("will replace"));
        assert!(report_on(107).unwrap().what.contains("replaced"));
    }

    #[test]
    fn a_backup_is_reported_after_a_failure_two_days_or_a_rotation() {
        let saved = Timestamp::UNIX_EPOCH;
        for (hours, has_old_ca, has_failed, expected) in [
            (47, false, false, &[][..]),
            (49, false, false, &[Kind::BackupOutdated]),
            (0, true, false, &[Kind::BackupOutdated]),
            (0, false, true, &[Kind::BackupFailed]),
        ] {
            let backup = Some(BackupStatus {
                saved: Some(saved),
                unsaved_since: saved,
                has_old_ca,
                has_failed,
                shortfall: None,
            });
            let now = saved + SignedDuration::from_hours(hours);
            assert_eq!(kinds(&ClusterStatus { backup, ..healthy() }, now), expected);
        }
    }

    #[test]
    fn many_problems_of_one_kind_are_shortened_and_hide_no_other() {
        let lease = |number| NodeLeaseBody { node: format!("n{number}"), ttl: "1h".into(), idle_seconds: 90 };
        let critical_checks = vec![CriticalCheck { service: "web".into(), ..CriticalCheck::default() }];
        let status = ClusterStatus { leases: (1..=20).map(lease).collect(), critical_checks, ..healthy() };
        let problems = diagnose(&status, Timestamp::UNIX_EPOCH);
        let subjects: Vec<&str> = problems.iter().map(|problem| problem.subject.as_str()).collect();
        assert_eq!(subjects, ["n1", "n2", "n3", "n4", "n5", "web"]);
        assert!(problems[4].what.ends_with("with n6, n7, n8, n9, n10, and 10 more."), "{problems:#?}");
    }
}
