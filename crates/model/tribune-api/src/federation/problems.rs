//! The part of the [diagnosis](crate::diagnosis) that needs a server's view of the other datacenters.
//!
//! A relayed or inbound-only link works, and a removal is an operator's decision, so none of them is a problem.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use tribune_core::federation::{
    CacheProblem, DatacenterStatus, DatacenterTrust, FederationStatus, LinkState, NameConflict, WanServerStatus,
};
use tribune_core::{DatacenterName, Timestamp};

use super::remedies::FederationRemedies;
use super::unknown_names::describe_unknown_names;
use super::{DatacenterState, FederationDisclosure, first_certificate_end, list_distinct};
use crate::diagnosis::{Problem, ProblemKind as Kind, ProblemSeverity, format_age, format_time};

/// A certificate that expires within this time is reported. Two weeks leave time to replace it after a holiday.
const CERTIFICATE_VALIDITY_MIN: Duration = Duration::from_secs(14 * 24 * 3600);

/// The next step for a caller from whom the cause is withheld.
const OPERATOR_HINT: &str = "For details, run `tribune federation` with a token that has operator:read.";

/// Describes how the running servers of reachable datacenters disagree about the primary, and how to fix that. Returns
/// `None` if they agree.
pub fn primary_disagreement(status: &FederationStatus) -> Option<Problem> {
    let mut followers: BTreeMap<&str, BTreeSet<&str>> = BTreeMap::new();
    let mut unconfigured = BTreeSet::new();
    for DatacenterStatus { entry, .. } in status.datacenters.iter().filter(|it| it.state.is_reachable()) {
        for server in entry.servers.values().filter(|server| server.status == WanServerStatus::Alive) {
            let Some(primary) = &server.primary else { continue };
            followers.entry(primary.as_str()).or_default().insert(entry.name.as_str());
            unconfigured.extend(server.is_primary_by_default.then_some(entry.name.as_str()));
        }
    }

    if followers.len() < 2 {
        return None;
    }

    let subject = *followers.keys().next()?;
    let primaries = followers.into_iter().map(|(primary, names)| format!("{primary} for {}", list_distinct(names)));
    let primaries = primaries.collect::<Vec<_>>().join("; ");
    let severity = if is_disagreement_remote(status) { ProblemSeverity::Warning } else { ProblemSeverity::Critical };
    if !unconfigured.is_empty() {
        let what = format!(
            "ACLs are enabled but primary_datacenter is not set in {}, so tokens do not work across datacenters: the \
             primary is {primaries}.",
            list_distinct(unconfigured)
        );
        let next = "Set primary_datacenter to the same name on all servers, and restart them.";
        return Some(Problem { severity, ..Problem::critical(Kind::PrimaryDisagreement, subject, &what, next) });
    }

    // A former primary sees its successor as the primary sees a usurper, so no command names what another site claims.
    let next = match working_primary(status) {
        Some(primary) => format!(
            "If you have replaced {primary}, ACL changes and invitations made there will be lost: run `tribune \
             federation primary NAME` here, with the name that you promoted. Otherwise run `tribune federation primary \
             {primary}` in those that differ, or remove one that has promoted itself without your consent.",
            primary = primary.entry.name
        ),
        None => "Run `tribune federation primary NAME` here, only with a name that you have chosen as the primary."
            .to_owned(),
    };
    let what = format!(
        "Datacenters disagree about the primary: it is {primaries}. ACL changes and revocations do not pass between \
         them."
    );
    Some(Problem { severity, ..Problem::critical(Kind::PrimaryDisagreement, subject, &what, &next) })
}

/// Returns the primaries that the running servers of a datacenter follow, or none if it is not reachable.
fn named_primaries(datacenter: &DatacenterStatus) -> BTreeSet<&DatacenterName> {
    if !datacenter.state.is_reachable() {
        return BTreeSet::new();
    }
    let running = datacenter.entry.servers.values().filter(|server| server.status == WanServerStatus::Alive);
    running.filter_map(|server| server.primary.as_ref()).collect()
}

/// Returns the primary of all local servers, if it is reachable and regards itself as the primary.
fn working_primary(status: &FederationStatus) -> Option<&DatacenterStatus> {
    let local = status.datacenters.iter().find(|datacenter| datacenter.state == LinkState::Local)?;
    let named = named_primaries(local);
    let primary = status.datacenters.iter().find(|datacenter| named.contains(&datacenter.entry.name))?;
    (named.len() == 1 && named_primaries(primary) == named).then_some(primary)
}

/// Returns whether a disagreement is only a fault of other datacenters. A primary may itself have been replaced, but
/// not by a restricted datacenter.
fn is_disagreement_remote(status: &FederationStatus) -> bool {
    let Some(primary) = working_primary(status) else { return false };
    let unrestricted = status.datacenters.iter().filter(|datacenter| datacenter.trust != DatacenterTrust::Restricted);
    primary.state != LinkState::Local || unrestricted.flat_map(named_primaries).all(|name| *name == primary.entry.name)
}

/// Returns all problems, most severe first.
pub(super) fn find(
    status: &FederationStatus,
    now: Timestamp,
    primary: Option<&DatacenterName>,
    disclosure: FederationDisclosure,
) -> Vec<Problem> {
    if status.is_rehearsal {
        // Every other problem here would come with advice to connect it.
        return vec![describe_rehearsal(status)];
    }

    let members = || status.datacenters.iter().filter(|it| !it.entry.is_removed);
    let others = members().filter(|it| it.state != LinkState::Local && !it.entry.is_awaited).count();
    let cut_off: Vec<_> = members().filter(|it| !it.state.is_reachable() && !it.entry.is_awaited).collect();
    let mut problems = Vec::new();
    // A server that has not loaded its directory yet knows no datacenter.
    if let Some(local) = status.datacenters.iter().find(|it| it.state == LinkState::Local) {
        let remedies = FederationRemedies { status, local, primary };
        if cut_off.len() == others && has_common_cause(&cut_off) {
            problems.extend(describe_isolation(&cut_off, now, &remedies.for_isolation(&cut_off), disclosure));
        } else {
            problems.extend(cut_off.iter().map(|it| describe_cut_off(it, now, &remedies.for_cut_off(it), disclosure)));
        }
        problems.extend(describe_awaited(status, &remedies));
        problems.extend(describe_not_added(status, &remedies, disclosure));
        if let Some(error) = &status.join_failure {
            let summary = "retry_join_wan has not joined any other datacenter";
            let next = "Check its addresses and their ports, and that both sides trust the same CA.";
            problems.push(disclosure.explain(Kind::WanJoinFailed, local.entry.name.as_str(), summary, error, next));
        }
        let conflicts = status.conflicts.iter().filter(|it| !cut_off.iter().any(|row| is_reason_of(it, row)));
        problems.extend(conflicts.map(|it| describe_conflict(it, &remedies.for_conflict(it), disclosure)));
    }
    problems.extend(describe_dangling_groups(status, disclosure));
    problems.extend(describe_unknown_names(status));
    problems.extend(primary_disagreement(status));
    problems.extend(status.cache_problems.iter().map(|(name, problem)| describe_cache(name, *problem)));
    problems.extend(members().filter_map(|datacenter| describe_old_certificate(datacenter, now, disclosure)));
    problems.extend(members().filter(|it| it.entry.drain.is_drained()).map(|it| describe_drain(&it.entry.name)));
    problems.sort_by_key(|problem| (Reverse(problem.severity), problem.kind));
    problems
}

fn describe_rehearsal(status: &FederationStatus) -> Problem {
    let local = status.datacenters.iter().find(|it| it.state == LinkState::Local);
    let name = local.map_or("", |local| local.entry.name.as_str());
    let what = format!(
        "This is a rehearsal copy of {name}, not the real datacenter. Its servers connect to no other datacenter, run \
         no external checks or watches, post no alerts, and accept no logins."
    );
    let next = "To remove it, run `sudo tribune reset -force` on its hosts. To replace a lost datacenter, do that, and \
                restore the backup without -rehearse.";
    Problem { severity: ProblemSeverity::Warning, ..Problem::critical(Kind::Rehearsal, name, &what, next) }
}

/// Describes the datacenters that are known only from a restored snapshot.
fn describe_awaited(status: &FederationStatus, remedies: &FederationRemedies<'_>) -> Option<Problem> {
    let awaited = || status.datacenters.iter().filter(|it| it.entry.is_awaited).map(|it| &it.entry.name);
    // The primary brings back the others.
    let first = awaited().find(|name| Some(*name) == remedies.primary).or_else(|| awaited().next())?;
    let names = list_distinct(awaited().map(DatacenterName::as_str));
    let what = format!("These datacenters have been unreachable since this one was rebuilt from a snapshot: {names}.");
    Some(Problem::critical(Kind::DatacenterUnreachable, first.as_str(), &what, &remedies.for_awaited(first)))
}

/// A drain is an operator's decision, but one that must not be forgotten.
fn describe_drain(name: &DatacenterName) -> Problem {
    let what = format!("Datacenter {name} is drained, so failover and _all use it only as a last resort.");
    let next = format!("After the maintenance, run `tribune federation undrain {name}`.");
    let problem = Problem::critical(Kind::DatacenterDrained, name.as_str(), &what, &next);
    Problem { severity: ProblemSeverity::Planned, ..problem }
}

/// Returns whether there are several datacenters, and all are unreachable or all are rejected for the same reason.
fn has_common_cause(cut_off: &[&DatacenterStatus]) -> bool {
    let [first, _, ..] = cut_off else { return false };
    let is_similar = |other: &&DatacenterStatus| {
        other.state == first.state && (other.state == LinkState::Unreachable || other.reason == first.reason)
    };
    cut_off.iter().all(is_similar)
}

/// Describes the loss of all other datacenters. The subject and the reason are those of the one that was lost last.
fn describe_isolation(
    cut_off: &[&DatacenterStatus],
    now: Timestamp,
    next: &str,
    disclosure: FederationDisclosure,
) -> Option<Problem> {
    let DatacenterStatus { entry, state, since, reason, .. } = cut_off.iter().max_by_key(|it| it.since)?;
    let state = DatacenterState::from(state);
    let summary = format!("All {} other datacenters have been {state} {}", cut_off.len(), describe_period(*since, now));
    Some(disclosure.explain(Kind::DatacenterUnreachable, entry.name.as_str(), &summary, reason, next))
}

fn describe_cut_off(
    datacenter: &DatacenterStatus,
    now: Timestamp,
    next: &str,
    disclosure: FederationDisclosure,
) -> Problem {
    let DatacenterStatus { entry, state, since, reason, .. } = datacenter;
    let state = DatacenterState::from(state);
    let summary = format!("Datacenter {} has been {state} {}", entry.name, describe_period(*since, now));
    disclosure.explain(Kind::DatacenterUnreachable, entry.name.as_str(), &summary, reason, next)
}

/// Says how long a state has lasted. Also gives its start, because an alert keeps its text for as long as it is open.
fn describe_period(since: Timestamp, now: Timestamp) -> String {
    let since = to_calendar_time(since);
    format!("for {} (since {})", format_age(since, to_calendar_time(now)), format_time(since))
}

/// Another datacenter can report any number as the end of its certificate, also one beyond the calendar.
fn to_calendar_time(time: Timestamp) -> jiff::Timestamp {
    let millis = i64::try_from(time.0).unwrap_or(i64::MAX);
    jiff::Timestamp::from_millisecond(millis).unwrap_or(jiff::Timestamp::MAX)
}

fn is_reason_of(conflict: &NameConflict, datacenter: &DatacenterStatus) -> bool {
    let is_same = |other: &NameConflict| other.owner == conflict.owner && other.claimant == conflict.claimant;
    datacenter.state == LinkState::Rejected && datacenter.conflict.as_ref().is_some_and(is_same)
}

fn describe_conflict(conflict: &NameConflict, next: &str, disclosure: FederationDisclosure) -> Problem {
    let name = conflict.datacenter.as_str();
    let summary = match disclosure {
        FederationDisclosure::Full => format!("Name conflict: {conflict}"),
        FederationDisclosure::Summary => format!("Name conflict: two datacenters are called '{name}'"),
    };
    disclosure.explain(Kind::NameConflict, name, &summary, "", next)
}

fn describe_not_added(
    status: &FederationStatus,
    remedies: &FederationRemedies<'_>,
    disclosure: FederationDisclosure,
) -> Option<Problem> {
    let first = status.not_added.first()?;
    let names = list_distinct(status.not_added.iter().map(DatacenterName::as_str));
    let summary = "A secondary datacenter has not been added, so it cannot replicate tokens";
    Some(disclosure.explain(Kind::DatacenterNotAdded, first.as_str(), summary, &names, &remedies.for_not_added(first)))
}

fn describe_dangling_groups(status: &FederationStatus, disclosure: FederationDisclosure) -> Option<Problem> {
    let first = status.dangling_groups.first()?;
    let names = list_distinct(status.dangling_groups.iter().map(|name| name.as_str()));
    let summary = "A sameness group names only unknown datacenters, so it cannot fail over";
    let next = format!(
        "Add those datacenters to the federation, correct the group's members (`tribune config read \
         -kind=sameness-group -name={first}`), or run `tribune config delete -kind=sameness-group -name={first}`."
    );
    // Unlike the names of datacenters, those of groups are not for everyone to read.
    let subject = if disclosure == FederationDisclosure::Full { first.as_str() } else { "" };
    Some(disclosure.explain(Kind::DanglingGroup, subject, summary, &names, &next))
}

fn describe_cache(datacenter: &DatacenterName, problem: CacheProblem) -> Problem {
    let (what, next) = match problem {
        CacheProblem::Stalled => (
            format!(
                "The cached services of datacenter {datacenter} have not been updated for 30 seconds, although it is \
                 reachable."
            ),
            "Check that it has a leader.",
        ),
        CacheProblem::TooLarge => (
            format!("The services of datacenter {datacenter} do not all fit into this server's cache."),
            "During a partition, only those that were looked up most recently resolve.",
        ),
        CacheProblem::ListTooLarge => (
            format!(
                "Datacenter {datacenter} has too many service names and tags to cache, so DNS and failover cannot use \
                 it."
            ),
            "Reduce them, or read it over HTTP without `?cached`.",
        ),
        CacheProblem::Denied => (
            format!(
                "Datacenter {datacenter} does not share its services with this one, so lookups get cached instances or \
                 fail."
            ),
            "Check that the primary has added this datacenter and its relay, and that ACL replication works in both.",
        ),
        CacheProblem::AclsBehind => (
            format!(
                "Datacenter {datacenter} has ACL changes that this one lacks. They already apply to reads of its \
                 services."
            ),
            "Check that ACL replication works here.",
        ),
        CacheProblem::AclsUnknown => (
            format!(
                "Datacenter {datacenter} has ACL changes that this one lacks. This datacenter cannot tell which \
                 permissions were revoked, so most tokens cannot look up the services of {datacenter}."
            ),
            "Restore ACL replication here.",
        ),
        CacheProblem::Unsaved => (
            format!(
                "This server cannot save the cached services of datacenter {datacenter}, so a restart during a \
                 partition would lose them."
            ),
            "Check its log and the free space in its data directory.",
        ),
    };
    // These last as long as their cause in another datacenter, so a rolling restart must not wait for their end.
    let is_lasting = matches!(problem, CacheProblem::TooLarge | CacheProblem::ListTooLarge | CacheProblem::AclsBehind);
    let severity = if is_lasting { ProblemSeverity::Warning } else { ProblemSeverity::Critical };
    Problem { severity, ..Problem::critical(Kind::DatacenterCache, datacenter.as_str(), &what, next) }
}

fn describe_old_certificate(
    DatacenterStatus { entry, .. }: &DatacenterStatus,
    now: Timestamp,
    disclosure: FederationDisclosure,
) -> Option<Problem> {
    let (end, server) = first_certificate_end(entry)?;
    if end.duration_since(now) >= CERTIFICATE_VALIDITY_MIN {
        return None;
    }
    let when = if end <= now { "has expired" } else { "expires soon" };
    let summary = format!("A server certificate of datacenter {} {when}", entry.name);
    let cause = format!("that of {server}, at {}", format_time(to_calendar_time(end)));
    let next = "Create a new one with `tribune tls cert create -server`, replace the old one, and run `tribune reload` \
                there.";
    Some(disclosure.explain(Kind::CertificateExpiring, entry.name.as_str(), &summary, &cause, next))
}

impl FederationDisclosure {
    /// Builds a problem from a subject and a statement that anyone may read, its cause, and the next step.
    fn explain(self, kind: Kind, subject: &str, summary: &str, cause: &str, next: &str) -> Problem {
        match (self, cause.trim_end_matches('.')) {
            (Self::Summary, _) => Problem::critical(kind, subject, &format!("{summary}."), OPERATOR_HINT),
            (Self::Full, "") => Problem::critical(kind, subject, &format!("{summary}."), next),
            (Self::Full, cause) => Problem::critical(kind, subject, &format!("{summary}: {cause}."), next),
        }
    }
}
