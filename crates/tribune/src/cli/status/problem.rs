//! Diagnoses a cluster's problems, most severe first, and suggests a fix for each.
//!
//! A problem is a fault of the registry, and decides the exit code. Anything else that needs attention is a warning.

use std::collections::BTreeSet;
use std::ops::Range;

use jiff::Timestamp;
use serde::Serialize;
use tribune_agent::membership::AWAITS_LOG;
use tribune_api::federation::FederationProblem;
use tribune_api::node_lease::NodeLeaseBody;
use tribune_raft::DISK_STALL_MAX;

use super::backups::outdated_backup;
use super::cluster_status::{AclCopy, ClusterStatus, CriticalCheck, ServerStatus};
use crate::cli::tls::rotation::describe_outdated;

/// A certificate that expires in fewer days than this is reported.
const CERTIFICATE_DAYS_MIN: i64 = 14;
/// The replacement of an imported CA is reported while it is this many days ahead.
const IMPORTED_CA_DAYS: Range<i64> = -7..60;
/// A node lease that has not been renewed for this long is reported.
const LEASE_IDLE_SECONDS_MAX: i64 = 60;
/// An fsync or a round trip between servers that takes this long is reported, well before it causes elections.
const SLOW_MS: u64 = 100;
/// A server's clock that is this far from the agreed time is reported. NTP keeps it far closer.
const CLOCK_OFFSET_SECONDS_MAX: i64 = 5;

/// A problem and its suggested fix.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct Problem {
    /// A one-sentence description.
    pub(super) what: String,
    /// The suggested next step. Empty if the description includes it.
    pub(super) next: String,
}

fn problem(what: String, next: String) -> Problem {
    Problem { what, next }
}

/// Returns all problems, or an empty list if the cluster is healthy.
pub(super) fn find(status: &ClusterStatus, now: Timestamp) -> Vec<Problem> {
    if let Some(route) = status.takeover.filter(|_| status.is_proxied()) {
        let next = "If this lasts, restore the quorum of Tribune's servers and this agent's connection to them.";
        let what = "This agent holds all requests until it learns whether Consul or Tribune is in charge.";
        let held = route.paused.then(|| problem(what.into(), next.into()));
        let what = "Consul is in charge, but its agent on this host does not respond or has no leader.";
        let next = "Start Consul's agent here, and restore the quorum of Consul's servers.";
        return held.or_else(|| (!status.has_leader).then(|| problem(what.into(), next.into()))).into_iter().collect();
    }

    let mut problems: Vec<Problem> = lost_leader(status).into_iter().collect();
    problems.extend(status.servers.iter().filter_map(|server| provisional(server, now)));
    problems.extend(mass_failure(status));
    problems.extend(status.foreign_servers.iter().map(|(name, address)| foreign(status, name, address)));
    let own = status.servers.iter().filter(|server| !status.foreign_servers.contains_key(&server.name));
    problems.extend(own.filter(|server| !server.is_alive).map(|server| failed(status, server, now)));
    let alive = status.servers.iter().filter(|server| server.is_alive);
    problems.extend(alive.filter_map(|server| {
        damaged(server).or_else(|| recovering(server)).or_else(|| unhealthy(server)).or_else(|| joining(status, server))
    }));
    problems.extend(missing_servers(status));
    problems.extend(stalled_nodes(status));
    problems.extend(unmonitored_nodes(status));
    problems.extend(federation(status, now));
    problems.extend(status.acl_copy.as_ref().and_then(outdated_acl));
    problems.extend(blocked_node(status));
    problems.extend(status.servers.iter().filter_map(|server| old_certificate(server, now)));

    let unanswered = status.unanswered.iter();
    problems.extend(unanswered.map(|what| {
        let next = if what.contains("Permission denied") {
            "Repeat this with a token that is valid in that datacenter and has the permission.".to_owned()
        } else {
            format!("Query another agent with -http-addr, and check the log of {}.", status.node)
        };
        problem(format!("Failed to query {what}."), next)
    }));
    problems
}

/// Returns what needs attention although the registry works.
pub(super) fn warnings(status: &ClusterStatus) -> Vec<Problem> {
    let disks = status.servers.iter().filter_map(slow_disk);
    let links = status.servers.iter().filter_map(slow_link);
    let clocks = status.servers.iter().filter_map(wrong_clock).chain(disputed_time(status));
    let federation = status.federation_problems.iter().filter(|it| it.is_warning).map(split_next_step);
    let leases = status.leases.iter().filter_map(overdue_lease);
    let applications = [blocked_definitions(status), left_out_definitions(status), critical(status)];
    disks
        .chain(links)
        .chain(clocks)
        .chain(federation)
        .chain(failing_handbacks(status))
        .chain(failing_refresh(status))
        .chain(lost_writes(status))
        .chain(old_root(status))
        .chain(status.servers.iter().find_map(|server| changing_issuer(server.imported_ca_ends?, Timestamp::now())))
        .chain(status.backup.as_ref().and_then(|backup| outdated_backup(backup, Timestamp::now())))
        .chain(unapplied_keys(status))
        .chain(leases)
        .chain(key_rotation(status))
        .chain(applications.into_iter().flatten())
        .collect()
}

fn key_rotation(status: &ClusterStatus) -> Option<Problem> {
    let what = format!("The gossip key is being rotated after an expulsion: {}.", status.gossip_key?.progress()?);
    let next = "The expelled host's copy of the old key works until that is done. If it takes minutes, check the \
                leader's log.";
    Some(problem(what, next.to_owned()))
}

fn failing_handbacks(status: &ClusterStatus) -> Option<Problem> {
    let first = status.failing_handbacks.first()?;
    let more = and_more(status.failing_handbacks.len());
    let what = format!(
        "Consul's agent on {first}{more} cannot be updated with the services that are registered in Tribune. Any \
         datacenter or peer that runs Consul gets outdated services."
    );
    Some(problem(what, format!("On {first}, check that Consul's agent runs. Tribune's log there has the reason.")))
}

fn failing_refresh(status: &ClusterStatus) -> Option<Problem> {
    let server = status.idle_consul.as_ref()?.refresh_fails_on.as_ref()?;
    let what = "Tribune cannot copy its changes to the Consul cluster that it has taken over from. Datacenters that \
                run Consul get outdated keys, tokens or nodes.";
    Some(problem(what.to_owned(), format!("Check that Consul has a leader. Tribune's log on {server} has the reason.")))
}

fn lost_writes(status: &ClusterStatus) -> Option<Problem> {
    let server = status.idle_consul.as_ref()?.lost_writes_found_by.as_ref()?;
    let what = "Writes have reached Consul instead of Tribune in the last hour. They are lost, because Tribune is in \
                charge.";
    let next = format!(
        "Tribune's log on {server} names the records. Point the applications that wrote them at a Tribune agent of \
         this datacenter."
    );
    Some(problem(what.to_owned(), next))
}

fn old_root(status: &ClusterStatus) -> Option<Problem> {
    let ca = status.ca.as_ref()?;
    if ca.rotating {
        let next = "If this lasts for more than a minute, check the log of the leader.";
        return Some(problem("The CA is being rotated, and its old key still works.".to_owned(), next.to_owned()));
    }
    let what = format!(
        "Some hosts or datacenters have missed a CA rotation, and may still trust an old key of the CA: {}.",
        describe_outdated(ca, |_| true)?
    );
    let next = "Bring them back online. A host gets the new CA when it reaches a server. Another datacenter gets it \
                when both datacenters can reach the primary.";
    Some(problem(what, next.to_owned()))
}

fn changing_issuer(end: Timestamp, now: Timestamp) -> Option<Problem> {
    let days = (end.as_second() - now.as_second()).div_euclid(24 * 3600);
    let verb = if days < 0 { "replaced" } else { "will replace" };
    let what = format!("At {end}, the servers {verb} Consul's expiring CA for the HTTPS ports of client agents.");
    let next = "From then on, their clients need the new root from /v1/connect/ca/roots, unless you set \
                tls.https.cert_file and key_file on those agents.";
    IMPORTED_CA_DAYS.contains(&days).then(|| problem(what, next.to_owned()))
}

fn slow_disk(server: &ServerStatus) -> Option<Problem> {
    let latency = Some(server.vitals.fsync_ms).filter(|latency| *latency >= SLOW_MS && !has_hung_disk(server))?;
    let next = "Writes and elections wait for it. Check the volume's IOPS limit, and what else uses the disk.";
    Some(problem(format!("Server {} has a slow disk: fsync takes {latency} ms.", server.name), next.to_owned()))
}

fn has_hung_disk(server: &ServerStatus) -> bool {
    u128::from(server.vitals.fsync_ms) > DISK_STALL_MAX.as_millis()
}

fn slow_link(server: &ServerStatus) -> Option<Problem> {
    let latency = Some(server.vitals.round_trip_ms).filter(|latency| *latency >= SLOW_MS)?;
    let what = format!("Server {} has a slow link to the leader: a round trip takes {latency} ms.", server.name);
    let next = "Check the network and the CPU load of both. Distant servers belong in separate datacenters.";
    Some(problem(what, next.to_owned()))
}

fn wrong_clock(server: &ServerStatus) -> Option<Problem> {
    let seconds = server.vitals.clock_offset_ms / 1000;
    if seconds.abs() < CLOCK_OFFSET_SECONDS_MAX {
        return None;
    }
    let direction = if seconds > 0 { "ahead" } else { "behind" };
    let what = format!("The clock of server {} is {} {direction}.", server.name, format_seconds(seconds.abs()));
    let next = format!(
        "While it runs, it uses the time of the other servers to expire tokens and invitations. Check NTP on {} before \
         it restarts.",
        server.address
    );
    Some(problem(what, next))
}

/// Only the leader counts: a follower adopts its time within a moment.
fn disputed_time(status: &ClusterStatus) -> Option<Problem> {
    let leader = status.servers.iter().find(|server| server.role == "leader")?;
    if !leader.vitals.clock_unconfirmed || status.servers.len() == 1 {
        return None;
    }
    let what = "The servers have not agreed on the time, so logins, invitations and tokens with an expiry fail.";
    Some(problem(what.to_owned(), "Check NTP on all servers, and start those that are down.".to_owned()))
}

fn lost_leader(status: &ClusterStatus) -> Option<Problem> {
    if status.has_leader {
        return None;
    }
    let voters = || status.servers.iter().filter(|server| !server.is_read_replica);
    let alive = voters().filter(|server| server.is_alive).count();
    let next = match voters().count() {
        _ if status.is_remote => "Run tribune status against one of its agents to see its servers.".to_owned(),
        0 => "This agent knows no servers. Join one with tribune join ADDRESS, or check this agent's log.".to_owned(),
        all if alive > all / 2 && status.stalled_nodes.contains(&status.node) => {
            "There may be a leader that only this agent does not reach. Run tribune status on another host.".to_owned()
        }
        all if alive > all / 2 => {
            "Wait a few seconds, then check the server logs. A new datacenter elects a leader once bootstrap_expect \
             servers are running."
                .to_owned()
        }
        all if alive == 0 => format!(
            "Start servers until {} of {all} are running. If all are permanently lost, see \"Rebuild a datacenter\" \
             in the manual, or: tribune init -h",
            all / 2 + 1
        ),
        all => format!(
            "Start servers until {} of {all} are running. Only if they are permanently lost: tribune operator raft \
             recover -h",
            all / 2 + 1
        ),
    };
    let what = format!("{} has no leader: writes fail, and only stale reads work.", status.datacenter);
    Some(problem(what, next))
}

fn provisional(server: &ServerStatus, now: Timestamp) -> Option<Problem> {
    let catalog = server.provisional?;
    let changes = match catalog.differing_nodes {
        0 => "It has no unreplicated changes from agents.".to_owned(),
        1 => "It has unreplicated changes to the services or checks of 1 node.".to_owned(),
        count => format!("It has unreplicated changes to the services or checks of {count} nodes."),
    };
    let what = format!(
        "Server {} lost contact with the leader, and has answered DNS and stale reads from a temporary, provisional \
         catalog for {}. {changes}",
        server.name,
        format_age(catalog.since, now)
    );
    let next = "Agents keep that catalog up to date. Start any stopped servers, and check the network between them. \
                The server returns to the replicated catalog within 15 s after it has a leader again.";
    Some(problem(what, next.to_owned()))
}

fn mass_failure(status: &ClusterStatus) -> Option<Problem> {
    let first = status.kept_nodes.first()?;
    let more = and_more(status.kept_nodes.len());
    let what = format!(
        "More than half of the members failed. The mass-failure guard keeps {first}{more} in DNS for services that have \
         no other instance."
    );
    let next = "Check the network with tribune members. DNS may return dead instances until the members are back or \
                mass_failure_timeout has passed.";
    Some(problem(what, next.to_owned()))
}

fn stalled_nodes(status: &ClusterStatus) -> Option<Problem> {
    let first = status.stalled_nodes.first()?;
    let more = and_more(status.stalled_nodes.len());
    let what = format!(
        "The agent of {first}{more} cannot deliver check results to the servers. Its instances are removed from DNS \
         because their health is unknown, unless most agents have this problem."
    );
    let next = format!("On {first}, check the clock, the agent's log, and the connection to the servers' RPC port.");
    Some(problem(what, next))
}

fn unmonitored_nodes(status: &ClusterStatus) -> Option<Problem> {
    let first = status.unmonitored_nodes.first()?;
    let more = and_more(status.unmonitored_nodes.len());
    let what = format!("Gossip does not monitor the agent of {first}{more}: its services stay healthy if it fails.");
    let next = "Run tribune members on the leader. If the node is missing there, look for gossip errors in the logs of \
                both hosts. If the host no longer exists, deregister the node.";
    Some(problem(what, next.to_owned()))
}

fn failed(status: &ClusterStatus, server: &ServerStatus, now: Timestamp) -> Problem {
    // Raft knows only IDs, so a server has no name once its successor has taken that in gossip.
    if server.name.is_empty() {
        let what = format!("Raft still lists a former server at {}.", server.address);
        let next = "The leader removes it once its replacement is stable. If this persists, find its ID with tribune \
                    operator raft list-peers, and run on a server: tribune operator raft remove-peer -id=ID";
        return problem(what, next.to_owned());
    }
    let ago = server.since.map(|since| format!(" {} ago", format_age(since, now))).unwrap_or_default();
    let outlook = match status.failure_tolerance {
        Some(0) => format!(" {} loses quorum if one more fails.", status.datacenter),
        Some(1) => " The cluster can tolerate 1 more failure.".to_owned(),
        Some(more) => format!(" The cluster can tolerate {more} more failures."),
        None => String::new(),
    };
    let mut next = format!("Restart it on {}.", server.address);
    let name = &server.name;
    let uses_invitations = status.enrolled_hosts.is_some_and(|count| count > 0);
    // Only a leader can add or remove a server.
    if status.has_leader && uses_invitations {
        next += &format!(
            " If it is permanently lost, run `sudo tribune invite -server -replace={name}` on another server, and join \
             a new host named {name} with it. For a host with another name, omit -replace, and afterward run `sudo \
             tribune force-leave {name}`."
        );
    } else if status.has_leader {
        next += &format!(" If it is permanently lost: tribune force-leave {name}");
    }
    problem(format!("Server {name} failed{ago}.{outlook}"), next)
}

fn foreign(status: &ClusterStatus, name: &str, address: &str) -> Problem {
    let what = format!(
        "Server {name} now runs another datacenter, with its own CA and data. Probably tribune init was run on \
         {address} after a reinstallation."
    );
    let rejoin =
        format!("run `sudo tribune invite -server -replace={name}` on another server, and join {name} with it");
    let then = match status.servers.iter().any(|server| server.name != name) {
        true if status.has_leader => format!("Then {rejoin}"),
        true => format!("Once there is a leader, {rejoin}"),
        false => "Then restore the backup there with `sudo tribune init -restore=FILE -secret-file=FILE`".to_owned(),
    };
    let reset = format!("run `sudo tribune reset -force` on {name}, with its -config-dir unless that is the default");
    problem(what, format!("To delete that datacenter, {reset}. {then}."))
}

fn recovering(server: &ServerStatus) -> Option<Problem> {
    let awaited = match server.recovery_awaits.as_deref()? {
        AWAITS_LOG => "a leader has sent it the log",
        _ => "the other servers confirm that the log it received is current",
    };
    let what = format!("Server {} started without its Raft log and cannot vote until {awaited}.", server.name);
    let next = "Start all other servers. If they still elect no leader, rebuild the quorum from the servers that have \
                their data: tribune operator raft recover -h";
    Some(problem(what, next.to_owned()))
}

fn damaged(server: &ServerStatus) -> Option<Problem> {
    let name = &server.name;
    if server.vitals.diverged {
        let next = "The leader's log says how to replace its data.";
        return Some(problem(format!("The state of server {name} differs from that of the others."), next.to_owned()));
    }
    if has_hung_disk(server) {
        let what = format!("The disk of server {name} hangs: fsync takes {} s.", server.vitals.fsync_ms / 1000);
        let next = format!("It cannot store writes. Check the volume and the kernel log on {}.", server.address);
        return Some(problem(what, next));
    }
    let next = format!("Free space in the data directory on {}.", server.address);
    server.vitals.disk_full.then(|| problem(format!("The disk of server {name} is nearly full."), next))
}

/// Reports a server that does not count toward the quorum yet, so that a rolling restart waits for it.
fn joining(status: &ClusterStatus, server: &ServerStatus) -> Option<Problem> {
    let is_settled = server.is_read_replica || matches!(server.role.as_str(), "leader" | "voter");
    let next = "The leader promotes it once it is stable. If this persists, check the leader's log.";
    (status.failure_tolerance.is_some() && !is_settled)
        .then(|| problem(format!("Server {} is not a voter yet.", server.name), next.to_owned()))
}

fn missing_servers(status: &ClusterStatus) -> Option<Problem> {
    let present = status.servers.iter().filter(|server| !server.is_read_replica).count();
    let what = format!("{} has only {present} of {} servers.", status.datacenter, status.expected_servers);
    let next = "Start the servers that left. If they are gone for good, replace them or lower bootstrap_expect.";
    (status.has_leader && present < status.expected_servers).then(|| problem(what, next.to_owned()))
}

fn unhealthy(server: &ServerStatus) -> Option<Problem> {
    if server.is_healthy {
        return None;
    }

    let lag = server.lag.filter(|&lag| lag > 0).map(|lag| format!(", {lag} entries behind the leader"));
    let lag = lag.unwrap_or_default();
    // Autopilot promotes a new server to voter once it is stable.
    let (what, moment) = match server.role.as_str() {
        "leader" | "voter" => {
            (format!("Server {} is unhealthy{lag}.", server.name), "It has just failed or restarted.")
        }
        _ => (format!("Server {} is not healthy yet{lag}.", server.name), "A new server needs a few seconds."),
    };
    let next = format!("{moment} If this persists, check the disk, network and log of {}.", server.address);
    Some(problem(what, next))
}

/// Returns the server's problems, except for a local certificate that [`old_certificate`] reports.
fn federation(status: &ClusterStatus, now: Timestamp) -> Vec<Problem> {
    let has_old_certificate = status.servers.iter().any(|server| old_certificate(server, now).is_some());
    let is_duplicate =
        |it: &FederationProblem| has_old_certificate && it.certificate_of.as_ref() == Some(&status.datacenter);
    status.federation_problems.iter().filter(|it| !it.is_warning && !is_duplicate(it)).map(split_next_step).collect()
}

fn split_next_step(FederationProblem { text, .. }: &FederationProblem) -> Problem {
    match text.rsplit_once(". ") {
        Some((what, next)) => problem(format!("{what}."), next.to_owned()),
        None => problem(text.clone(), String::new()),
    }
}

fn outdated_acl(copy: &AclCopy) -> Option<Problem> {
    let source = &copy.source;
    let Some(reason) = &copy.error else {
        let what = format!("The leader has not replicated ACLs from {source} yet, so new tokens are rejected.");
        let next = "If this persists, check the link with tribune federation.";
        return copy.confirmed.is_none().then(|| problem(what, next.to_owned()));
    };
    let next = format!(
        "Tokens deleted in {source} since the last successful replication still work here. If {source} is running, run \
         tribune status there too."
    );
    Some(problem(format!("ACL replication from {source} is failing: {reason}."), next))
}

fn overdue_lease(lease: &NodeLeaseBody) -> Option<Problem> {
    let NodeLeaseBody { node, ttl, idle_seconds } = lease;
    let idle = format_seconds(i64::try_from(*idle_seconds).ok().filter(|idle| *idle >= LEASE_IDLE_SECONDS_MAX)?);
    let what = format!("The lease of node {node} has not been renewed for {idle}, so its services may be outdated.");
    let next = format!(
        "Check the program that registers it, such as the Kubernetes sync. The node is removed after {ttl} without a \
         renewal."
    );
    Some(problem(what, next))
}

fn blocked_node(status: &ClusterStatus) -> Option<Problem> {
    let what = describe_blocked(status, is_node)?;
    Some(problem(
        what,
        "If this client host was invited, run `sudo tribune invite -client` on a server, stop this agent, and run \
         `sudo tribune join -invite-file=FILE` here. Otherwise give the agent a token for its node: \
         `tribune acl setup`"
            .to_owned(),
    ))
}

/// Reports the services and checks that ACLs keep out of the catalog.
fn blocked_definitions(status: &ClusterStatus) -> Option<Problem> {
    let what = describe_blocked(status, |subject| !is_node(subject))?;
    let next = "Register it with a token that has write access, or give the agent a default token for requests without \
                one: tribune acl set-agent-token default TOKEN";
    Some(problem(what, next.to_owned()))
}

fn is_node(subject: &str) -> bool {
    subject.starts_with("node ")
}

/// Describes the denied registrations whose subject is selected, if there are any.
fn describe_blocked(status: &ClusterStatus, is_selected: fn(&str) -> bool) -> Option<String> {
    let mut blocked = status.blocked_by_acls.iter().filter(|(subject, _)| is_selected(subject));
    let (subject, reason) = blocked.next()?;
    let more = and_more(1 + blocked.count());
    Some(format!("{subject}{more} on {} cannot be registered: {}.", status.node, reason.trim_end_matches('.')))
}

/// Returns " and N more" for all but the first of `count` items.
fn and_more(count: usize) -> String {
    if count > 1 { format!(" and {} more", count - 1) } else { String::new() }
}

/// Returns one warning for each remedy.
fn unapplied_keys(status: &ClusterStatus) -> Vec<Problem> {
    let remedies: BTreeSet<&String> = status.unapplied_keys.values().collect();
    let mut warnings = Vec::new();
    for remedy in remedies {
        let affected = status.unapplied_keys.iter().filter(|(_, other)| *other == remedy);
        let keys: Vec<&str> = affected.map(|(key, _)| key.as_str()).collect();
        let what = format!("A reload could not apply these changed keys: {}.", keys.join(", "));
        warnings.push(problem(what, format!("On {}, {remedy}.", status.node)));
    }
    warnings
}

fn left_out_definitions(status: &ClusterStatus) -> Option<Problem> {
    let (location, reason) = status.left_out.first_key_value()?;
    let more = and_more(status.left_out.len());
    let what = format!("{} skipped the invalid definition at {location}{more}: {reason}.", status.node);
    let next = "Fix that agent's files until tribune validate passes, then run tribune reload there.";
    Some(problem(what, next.to_owned()))
}

fn critical(status: &ClusterStatus) -> Option<Problem> {
    let checks = &status.critical_checks;
    let first = checks.first()?;
    let what = match checks.len() {
        1 => "1 check is critical, see below.".to_owned(),
        count => format!("{count} checks are critical, see below."),
    };
    let next = match first.check_id.as_str() {
        "serfHealth" => {
            let earlier = describe_earlier_failures(checks, &first.node);
            format!("Start with {}: its agent or the whole machine is unreachable.{earlier}", first.node)
        }
        _ => format!("Start with the most recent failure: {} on {}.", first.name, first.node),
    };
    Some(problem(what, next))
}

/// Names the services that will still be critical when `node`, the most recent failure, is back.
fn describe_earlier_failures(checks: &[CriticalCheck], node: &str) -> String {
    let own = checks.iter().filter(|check| check.node == node && !check.service.is_empty());
    let services: BTreeSet<&str> = own.map(|check| check.service.as_str()).collect();
    let Some(first) = services.first() else { return String::new() };
    format!(
        " Also check {first}{}, which had failed on that node before it became unreachable.",
        and_more(services.len())
    )
}

fn old_certificate(server: &ServerStatus, now: Timestamp) -> Option<Problem> {
    let expires_at = server.certificate_ends?;
    let days = (expires_at.as_second() - now.as_second()).div_euclid(24 * 3600);
    let when = match days {
        ..0 => "has expired".to_owned(),
        0 => "expires today".to_owned(),
        1 => "expires tomorrow".to_owned(),
        days if days < CERTIFICATE_DAYS_MIN => format!("expires in {days} days"),
        _ => return None,
    };
    let next = "Create a new one with tribune tls cert create -server, replace the old one, and run tribune reload \
                there.";
    Some(problem(format!("The certificate of server {} {when}.", server.name), next.to_owned()))
}

/// Formats the time elapsed since `since` with a single unit.
pub(in crate::cli) fn format_age(since: Timestamp, now: Timestamp) -> String {
    format_seconds((now.as_second() - since.as_second()).max(0))
}

/// Formats a number of seconds with a single unit.
pub(in crate::cli) fn format_seconds(seconds: i64) -> String {
    match seconds {
        ..60 => format!("{seconds} s"),
        60..3600 => format!("{} min", seconds / 60),
        3600..172_800 => format!("{} h", seconds / 3600),
        _ => format!("{} days", seconds / 86_400),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_new_issuer_is_reported_before_and_after_the_change() {
        let day = |number: i64| Timestamp::from_second(number * 24 * 3600).unwrap();
        let report_on = |number: i64| changing_issuer(day(100), day(number));
        assert_eq!([report_on(40), report_on(108)], [None, None]);
        assert!(report_on(41).unwrap().what.contains("will replace"));
        assert!(report_on(107).unwrap().what.contains("replaced"));
    }
}
