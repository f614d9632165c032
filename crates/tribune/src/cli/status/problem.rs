//! What is wrong with a cluster, the worst first, and what to do next about each.

use jiff::Timestamp;
use serde::Serialize;
use tribune_agent::membership::AWAITS_LOG;

use super::cluster_status::{AclCopy, ClusterStatus, DatacenterStatus, ServerStatus};

/// A certificate that ends sooner wants a new one.
const CERTIFICATE_DAYS_MIN: i64 = 14;

/// Something that is not as it should be.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct Problem {
    /// In one sentence.
    pub(super) what: String,
    /// What to do about it.
    pub(super) next: String,
}

fn problem(what: String, next: String) -> Problem {
    Problem { what, next }
}

/// Everything that is wrong. All is well if there is nothing.
pub(super) fn find(status: &ClusterStatus, now: Timestamp) -> Vec<Problem> {
    let mut problems: Vec<Problem> = lost_leader(status).into_iter().collect();
    problems.extend(mass_failure(status));
    problems.extend(status.servers.iter().filter(|server| !server.is_alive).map(|server| failed(status, server, now)));
    let alive = status.servers.iter().filter(|server| server.is_alive);
    problems.extend(
        alive.filter_map(|server| recovering(server).or_else(|| (!server.is_healthy).then(|| unhealthy(server)))),
    );
    problems.extend(status.datacenters.iter().filter_map(cut_off));
    problems.extend(status.acl_copy.as_ref().and_then(outdated_acl));
    problems.extend(blocked_registrations(status));
    problems.extend(left_out_definitions(status));
    problems.extend(critical(status));
    problems.extend(status.servers.iter().filter_map(|server| old_certificate(server, now)));
    let unanswered = status.unanswered.iter();
    problems.extend(unanswered.map(|what| {
        let next = format!("Ask another agent with -http-addr, and look into the log of {}.", status.node);
        problem(format!("Not known: {what}."), next)
    }));
    problems
}

fn lost_leader(status: &ClusterStatus) -> Option<Problem> {
    if status.has_leader {
        return None;
    }
    let alive = status.servers.iter().filter(|server| server.is_alive).count();
    let next = match status.servers.len() {
        0 => "No server is known here: join one with tribune join ADDRESS, or look into this agent's log.".to_owned(),
        all if alive > all / 2 => {
            "Wait some seconds, then look into the logs of the servers. A new datacenter begins when as many run as \
             bootstrap_expect says."
                .to_owned()
        }
        all => format!(
            "Start servers until {} of {all} run. Only if they are gone for good: tribune operator raft recover -h",
            all / 2 + 1
        ),
    };
    let what = format!("{} has no leader: nothing can be written, and only stale reads work.", status.datacenter);
    Some(problem(what, next))
}

fn mass_failure(status: &ClusterStatus) -> Option<Problem> {
    let (first, more) = (status.kept_nodes.first()?, and_more(status.kept_nodes.len()));
    let what = format!(
        "More than half of the members failed. The mass-failure guard keeps {first}{more} in DNS for services that have \
         no other instance."
    );
    let next =
        "Check the network with tribune members. The guard ends when they return, or after mass_failure_timeout.";
    Some(problem(what, next.to_owned()))
}

fn failed(status: &ClusterStatus, server: &ServerStatus, now: Timestamp) -> Problem {
    let ago = server.since.map(|since| format!(" {} ago", format_age(since, now))).unwrap_or_default();
    let outlook = match status.failure_tolerance {
        Some(0) => format!(" {} stands still if one more fails.", status.datacenter),
        Some(1) => " One more may fail.".to_owned(),
        Some(more) => format!(" {more} more may fail."),
        None => String::new(),
    };
    let next = format!("Start it on {}. If it is gone for good: tribune force-leave {}", server.address, server.name);
    problem(format!("Server {} failed{ago}.{outlook}", server.name), next)
}

fn recovering(server: &ServerStatus) -> Option<Problem> {
    let awaited = match server.recovery_awaits.as_deref()? {
        AWAITS_LOG => "a leader has sent it the log",
        _ => "the other servers confirm that the log it received is current",
    };
    let what = format!("Server {} started without its Raft log and cannot vote until {awaited}.", server.name);
    let next = "Start all other servers. If that is not enough, recover those that have data: tribune operator raft recover -h";
    Some(problem(what, next.to_owned()))
}

fn unhealthy(server: &ServerStatus) -> Problem {
    let lag = server.lag.filter(|&lag| lag > 0).map(|lag| format!(", {lag} entries behind the leader"));
    let lag = lag.unwrap_or_default();
    // Autopilot gives a new server its vote when it can be relied on.
    let (what, moment) = match server.role.as_str() {
        "leader" | "voter" => {
            (format!("Server {} cannot be relied on{lag}.", server.name), "It has just failed or just come back.")
        }
        _ => (format!("Server {} cannot be relied on yet{lag}.", server.name), "A new server needs some seconds."),
    };
    let next = format!("{moment} If it stays so, look at the disk, the network and the log of {}.", server.address);
    problem(what, next)
}

fn cut_off(datacenter: &DatacenterStatus) -> Option<Problem> {
    let why = datacenter.error.as_ref()?;
    let name = &datacenter.name;
    let next = match datacenter.servers_alive {
        0 => "Look at the line between the datacenters and at port 8302 of its servers: tribune members -wan",
        // Members are missed some time after the line is cut.
        _ => "Look at the line between the datacenters. If it is well, ask a server there: tribune status -http-addr",
    };
    Some(problem(format!("Datacenter {name} does not answer: {why}."), next.to_owned()))
}

fn outdated_acl(copy: &AclCopy) -> Option<Problem> {
    let (source, why) = (&copy.source, copy.error.as_ref()?);
    let next = format!(
        "Tokens that were deleted in {source} meanwhile still work here. Look at {source} too: tribune status -http-addr"
    );
    Some(problem(format!("Access control is not copied from {source}: {why}."), next))
}

fn blocked_registrations(status: &ClusterStatus) -> Option<Problem> {
    let (subject, reason) = status.blocked_by_acls.first_key_value()?;
    let more = and_more(status.blocked_by_acls.len());
    let what = format!("{subject}{more} of {} cannot be registered: {reason}", status.node);
    let next = match subject.split_once(' ') {
        Some(("node", _)) => "Give the agent a token for its node: tribune acl setup".to_owned(),
        _ => {
            "Register it with a token that may write it, or give the agent one for all that come without: tribune acl \
              set-agent-token default TOKEN"
                .to_owned()
        }
    };
    Some(problem(what.trim_end_matches('.').to_owned() + ".", next))
}

/// Others than the first of so many.
fn and_more(count: usize) -> String {
    if count > 1 { format!(" and {} more", count - 1) } else { String::new() }
}

fn left_out_definitions(status: &ClusterStatus) -> Option<Problem> {
    let (place, why) = status.left_out.first_key_value()?;
    let more = and_more(status.left_out.len());
    let what = format!("{} runs without what stands at {place}{more}: {why}.", status.node);
    let next = "Correct the files of that agent until tribune validate finds nothing, then run tribune reload there.";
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
        "serfHealth" => format!("Start with {}: its agent or the whole machine does not answer.", first.node),
        _ => format!("Start with what broke last: {} on {}.", first.name, first.node),
    };
    Some(problem(what, next))
}

fn old_certificate(server: &ServerStatus, now: Timestamp) -> Option<Problem> {
    let ends = server.certificate_ends?;
    let days = (ends.as_second() - now.as_second()).div_euclid(24 * 3600);
    let when = match days {
        ..0 => "has ended".to_owned(),
        0 => "ends today".to_owned(),
        1 => "ends tomorrow".to_owned(),
        days if days < CERTIFICATE_DAYS_MIN => format!("ends in {days} days"),
        _ => return None,
    };
    let next = "Make a new one with tribune tls cert create -server, put it in place of the old one, and run tribune \
                reload there.";
    Some(problem(format!("The certificate of server {} {when}.", server.name), next.to_owned()))
}

/// How long ago something was, in one unit.
pub(in crate::cli) fn format_age(since: Timestamp, now: Timestamp) -> String {
    let seconds = (now.as_second() - since.as_second()).max(0);
    match seconds {
        ..60 => format!("{seconds} s"),
        60..3600 => format!("{} min", seconds / 60),
        3600..172_800 => format!("{} h", seconds / 3600),
        _ => format!("{} days", seconds / 86_400),
    }
}
