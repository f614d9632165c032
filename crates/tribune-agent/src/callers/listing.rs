//! A datacenter's part of the callers of a service, from the records of all its servers, and the recent rates on one.

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashMap};
use std::net::IpAddr;
use std::time::Duration;

use futures::future::join_all;
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, timeout_at};
use tracing::debug;
use tribune_api::caller_record::{CallerKey, CallerRow, RecordNote, RecordNoteKind, RowSubject};
use tribune_api::callers::{CALLER_RETENTION, CallerBody, CallerGapBody, CallersBody, CountingDatacenterBody};
use tribune_api::clients::{RequestedServiceBody, ServiceClientBody};
use tribune_api::timestamp::format_rfc3339;
use tribune_core::federation::ALL_DATACENTERS;
use tribune_core::lookup::{GROUP_SCOPE, UseRoute};
use tribune_core::{Authority, FoldedName, Timestamp};
use tribune_gossip::MemberStatus;
use tribune_http::DROPPED_UNKNOWN_NAMES;
use tribune_rpc::NodeCall;

use super::exchange::{HEARTBEAT_INTERVAL, keeps_no_record, on_own_clock, other_servers};
use super::record::{RecordEntry, is_expired};
use super::tally::OPEN_RENEWAL;
use super::{CallerLog, DATACENTER_PROGRAM, HTTP, has_service, now};
use crate::local_server::LocalServer;
use crate::membership;

/// An agent that has not reported for this long has missed two heartbeats.
const REPORT_AGE_MAX: Duration = HEARTBEAT_INTERVAL.saturating_mul(2).saturating_add(Duration::from_secs(15));
/// An agent that is found to have failed this soon after a report has reported until it failed.
const FAILURE_DELAY_MAX: Duration = REPORT_AGE_MAX.saturating_mul(2);
/// Open lookups that have not been renewed for this long have ended with their agent.
const OPEN_AGE_MAX: Duration = OPEN_RENEWAL.saturating_mul(2);
/// Maximum number of clients of a service that one server lists in `/v1/tribune/clients`, the most recent first.
const RECENT_CLIENTS_MAX: usize = 256;

/// The response of [`NodeCall::ReadCallers`]: the callers of one service and all notes, as one server has them.
#[derive(Serialize, Deserialize)]
pub(crate) struct RecordExcerpt {
    /// The time of that server, by which the reader corrects a wrong clock.
    sent_at: Timestamp,
    counted_since: Timestamp,
    rows: Vec<CallerRow>,
}

/// What the servers that have responded know about one service.
struct MergedExcerpts {
    counted_since: Timestamp,
    callers: BTreeMap<CallerKey, CallerRow>,
    notes: BTreeMap<RecordNote, Timestamp>,
}

impl CallerLog {
    /// Returns what this server has about a service, including the lookups of a moment ago.
    pub(crate) fn excerpt(&self, service: &FoldedName) -> RecordExcerpt {
        self.sweep();
        let record = self.record.lock();
        let notes = record.rows().take_while(|(subject, _)| matches!(***subject, RowSubject::Note(_)));
        let mut rows: Vec<_> = notes.map(|(subject, entry)| entry.to_row(subject)).collect();
        let callers = record.callers_of(service.as_str());
        rows.extend(callers.map(|(key, entry)| entry.to_row(&RowSubject::Caller(key.clone()))));
        RecordExcerpt { sent_at: now(), counted_since: record.counted_since(), rows }
    }

    /// Returns the callers of a service in this datacenter. A server that takes longer than `timeout` is a gap.
    pub(crate) async fn list_callers(&self, own: &LocalServer, service: &FoldedName, timeout: Duration) -> CallersBody {
        let deadline = Instant::now() + timeout;
        let members = own.pool.members();
        let others = other_servers(own);
        let responses = others.iter().map(async |other| {
            if members.iter().any(|member| member.id == other.id && member.status == MemberStatus::Failed) {
                return None;
            }
            let endpoint = own.current_endpoint(other);
            let call = own.rpc_client.call(&endpoint, NodeCall::ReadCallers.path(), service, deadline);
            let response: Result<RecordExcerpt, _> = timeout_at(deadline, call).await.ok()?;
            let response = response.map(|excerpt| excerpt.on_own_clock(now()));
            response
                .inspect_err(|error| debug!(server = %other.name, %error, "failed to read a record of callers"))
                .ok()
        });
        let responses = join_all(responses).await;

        let mut excerpts = vec![self.excerpt(service)];
        let mut asked = BTreeMap::new();
        for (other, response) in others.iter().zip(responses) {
            asked.insert(other.name.to_string(), if response.is_some() { None } else { Some(NodeGap::ServerSilent) });
            excerpts.extend(response);
        }
        let now = now();
        let merged = MergedExcerpts::new(excerpts, now);
        let has_service = has_service(&own.replica.state(), service.as_str());
        let is_known = has_service || merged.callers.values().any(|it| it.is_known);
        let mut gaps = merged.node_gaps(own, asked, now);
        gaps.extend(merged.losses(service.as_str(), is_known));
        let name = self.datacenter.to_string();
        let datacenter =
            CountingDatacenterBody { name, counted_since: format_rfc3339(merged.start(now)), has_service, gaps };
        let callers = merged.describe_callers(self.datacenter.as_str(), &node_names(own), now);
        CallersBody { callers, datacenters: vec![datacenter], ..CallersBody::default() }
    }

    /// Returns the rates that this server has firsthand: of one service with its clients, or of all that are known.
    pub(crate) fn recent_clients(&self, service: Option<&FoldedName>) -> Vec<RequestedServiceBody> {
        self.sweep();
        let now = now();
        let is_local =
            |key: &CallerKey| ["", self.datacenter.as_str(), ALL_DATACENTERS, GROUP_SCOPE].contains(&&*key.scope);
        let record = self.record.lock();
        if let Some(service) = service {
            let callers = record.callers_of(service.as_str()).filter(|(key, _)| is_local(key));
            return vec![describe_clients(service.as_str(), callers, now)];
        }

        let mut services: Vec<RequestedServiceBody> = Vec::new();
        for (subject, entry) in record.rows() {
            let RowSubject::Caller(key) = &**subject else { continue };
            if !entry.is_known || !is_local(key) {
                continue;
            }
            if services.last().is_none_or(|last| last.service != key.service) {
                services.push(RequestedServiceBody { service: key.service.to_string(), ..Default::default() });
            }
            if let Some(total) = services.last_mut() {
                total.per_second += entry.per_second(now);
                total.waiting = total.waiting.saturating_add(waiting(entry, now));
            }
        }
        services
    }
}

/// Why the lookups at a node may be missing.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum NodeGap {
    ServerSilent,
    AgentSilent,
    OldVersion,
}

impl NodeGap {
    fn describe(self) -> &'static str {
        match self {
            Self::ServerSilent => "has servers that could not be asked",
            Self::AgentSilent => "has agents that have failed or not reported lately",
            Self::OldVersion => "has agents of Tribune 0.1, which record only some lookups",
        }
    }
}

impl RecordExcerpt {
    fn on_own_clock(mut self, now: Timestamp) -> Self {
        self.counted_since = on_own_clock(self.counted_since, self.sent_at, now);
        for row in &mut self.rows {
            row.last = on_own_clock(row.last, self.sent_at, now);
        }
        self
    }
}

impl MergedExcerpts {
    fn new(excerpts: Vec<RecordExcerpt>, now: Timestamp) -> Self {
        let mut merged = Self { counted_since: now, callers: BTreeMap::new(), notes: BTreeMap::new() };
        for excerpt in excerpts {
            merged.counted_since = merged.counted_since.min(excerpt.counted_since);
            for row in excerpt.rows.into_iter().filter(|row| !is_expired(&row.subject, row.last, now)) {
                match row.subject.clone() {
                    RowSubject::Note(note) => {
                        let last = merged.notes.entry(note).or_default();
                        *last = row.last.max(*last);
                    }
                    RowSubject::Caller(key) if merged.callers.get(&key).is_none_or(|known| known.last < row.last) => {
                        merged.callers.insert(key, row);
                    }
                    RowSubject::Caller(_) => {}
                }
            }
        }
        merged
    }

    fn time_of(&self, kind: RecordNoteKind, node: &str) -> Timestamp {
        self.notes.get(&RecordNote { kind, node: node.into(), service: "".into() }).copied().unwrap_or_default()
    }

    /// Returns the time since which every agent has counted, as far as that is retained.
    fn start(&self, now: Timestamp) -> Timestamp {
        self.counted_since.max(self.time_of(RecordNoteKind::Uncounted, "")).max(now.saturating_sub(CALLER_RETENTION))
    }

    /// Returns the gaps for nodes whose lookups may be missing now. `nodes` has the other servers of the cluster.
    fn node_gaps(
        &self,
        own: &LocalServer,
        mut nodes: BTreeMap<String, Option<NodeGap>>,
        now: Timestamp,
    ) -> Vec<CallerGapBody> {
        let members = own.pool.members();
        for member in members.iter().filter(|it| it.status != MemberStatus::Left && it.id != own.own_info.id) {
            let failed_for = (member.status == MemberStatus::Failed).then(|| member.since.elapsed());
            if keeps_no_record(member) {
                nodes.insert(member.name.clone(), Some(NodeGap::OldVersion));
            } else if membership::is_server(member) {
                nodes.entry(member.name.clone()).or_insert(Some(NodeGap::ServerSilent));
            } else if self.may_hide_callers(&member.name, failed_for, now) {
                nodes.insert(member.name.clone(), Some(NodeGap::AgentSilent));
            }
        }
        let mut by_gap: BTreeMap<NodeGap, Vec<String>> = BTreeMap::new();
        for (node, gap) in nodes {
            if let Some(gap) = gap {
                by_gap.entry(gap).or_default().push(node);
            }
        }
        by_gap.into_iter().map(|(gap, nodes)| CallerGapBody::ongoing(gap.describe(), nodes)).collect()
    }

    /// Returns whether a client agent may answer lookups of the service that it has not reported.
    fn may_hide_callers(&self, agent: &str, failed_for: Option<Duration>, now: Timestamp) -> bool {
        let silence = now.duration_since(self.time_of(RecordNoteKind::Reported, agent));
        let Some(failed_for) = failed_for else { return silence > REPORT_AGE_MAX };
        // If it is only cut off, it answers from its cache, which has nothing but what was looked up there before.
        let has_served = self.callers.keys().any(|key| key.agent == agent && key.origin.is_empty());
        has_served || silence.saturating_sub(failed_for) > FAILURE_DELAY_MAX
    }

    /// Returns the gaps for callers of `service` that may have been lost.
    fn losses(&self, service: &str, is_known: bool) -> Vec<CallerGapBody> {
        let mut by_reason: BTreeMap<&str, (Timestamp, Vec<String>)> = BTreeMap::new();
        for (note, &at) in self.notes.iter().filter(|(note, _)| note.service.is_empty() || note.service == service) {
            let reason = match note.kind {
                RecordNoteKind::Reported | RecordNoteKind::Uncounted => continue,
                RecordNoteKind::DroppedUnknown if is_known => continue,
                // Another server has the record from before.
                RecordNoteKind::ServerFileDamaged if self.counted_since < at => continue,
                RecordNoteKind::Dropped => "has dropped callers at a limit of its record",
                RecordNoteKind::DroppedUnknown => DROPPED_UNKNOWN_NAMES,
                RecordNoteKind::AgentFileDamaged | RecordNoteKind::ServerFileDamaged => "has found a record damaged",
                RecordNoteKind::Other => "has lost callers",
            };
            let (until, nodes) = by_reason.entry(reason).or_default();
            *until = at.max(*until);
            nodes.extend((!note.node.is_empty()).then(|| note.node.to_string()));
        }
        let to_gap = |(reason, (until, nodes)): (&str, _)| CallerGapBody {
            reason: reason.to_owned(),
            nodes,
            until: format_rfc3339(until),
        };
        by_reason.into_iter().map(to_gap).collect()
    }

    /// Returns the callers. One that has used several agents is listed once, with the last.
    fn describe_callers(&self, own: &str, names: &HashMap<IpAddr, String>, now: Timestamp) -> Vec<CallerBody> {
        let mut rows: Vec<_> = self.callers.iter().collect();
        rows.sort_by_key(|(_, row)| Reverse(row.last));
        let mut callers = BTreeMap::new();
        for (key, row) in rows {
            let caller = describe_caller(key, row.last, own, names);
            let identity = (caller.node.clone(), caller.address.clone(), &key.origin, &key.protocol, &key.program);
            let caller = callers.entry((identity, &key.scope, key.route)).or_insert(caller);
            caller.open = caller.open.saturating_add(if is_current(row.last, now) { row.open } else { 0 });
        }
        callers.into_values().collect()
    }
}

fn describe_caller(key: &CallerKey, last: Timestamp, own: &str, names: &HashMap<IpAddr, String>) -> CallerBody {
    let caller = CallerBody {
        protocol: key.protocol.to_string(),
        program: key.program.to_string(),
        prepared_query: key.route != UseRoute::Name,
        agent: key.agent.to_string(),
        last_lookup: format_rfc3339(last),
        ..CallerBody::default()
    };
    if !key.origin.is_empty() {
        // The address is that of a server of the other datacenter.
        let node = key.agent.to_string();
        let datacenter = key.origin.to_string();
        return CallerBody { node, datacenter, asked_for: own.to_owned(), counted_in: own.to_owned(), ..caller };
    }
    let node =
        if key.is_on_agent { key.agent.to_string() } else { names.get(&key.address).cloned().unwrap_or_default() };
    let address = key.address.to_string();
    CallerBody { node, address, datacenter: own.to_owned(), asked_for: key.scope.to_string(), ..caller }
}

/// Returns the names of the nodes by address. An agent takes precedence over another node at its address.
fn node_names(own: &LocalServer) -> HashMap<IpAddr, String> {
    let state = own.replica.state();
    let mut names = HashMap::new();
    for node in state.view(&Authority::Unrestricted).nodes() {
        if let Ok(address) = node.node().value.address.parse() {
            names.insert(address, node.name().to_string());
        }
    }
    let members = own.pool.members();
    let present = members.iter().filter(|member| member.status != MemberStatus::Left);
    names.extend(present.map(|member| (member.address.ip(), member.name.clone())));
    names
}

fn describe_clients<'a>(
    service: &str,
    callers: impl Iterator<Item = (&'a CallerKey, &'a RecordEntry)>,
    now: Timestamp,
) -> RequestedServiceBody {
    let mut total = RequestedServiceBody { service: service.to_owned(), ..RequestedServiceBody::default() };
    let mut clients: BTreeMap<(IpAddr, String), ServiceClientBody> = BTreeMap::new();
    for (key, entry) in callers {
        let program = match key.protocol.as_str() {
            HTTP => key.program.to_string(),
            "" => format!("{DATACENTER_PROGRAM}{}", key.origin),
            protocol => protocol.to_owned(),
        };
        let new =
            || ServiceClientBody { address: key.address.to_string(), program: program.clone(), ..Default::default() };
        let client = clients.entry((key.address, program.clone())).or_insert_with(new);
        client.per_second += entry.per_second(now);
        client.waiting = client.waiting.saturating_add(waiting(entry, now));
        // Timestamps with the same format and zone sort lexicographically.
        client.last_asked = std::mem::take(&mut client.last_asked).max(format_rfc3339(entry.last));
        total.per_second += entry.per_second(now);
        total.waiting = total.waiting.saturating_add(waiting(entry, now));
    }
    total.clients = clients.into_values().collect();
    total.clients.sort_by(|a, b| (b.waiting, &b.last_asked).cmp(&(a.waiting, &a.last_asked)));
    total.clients.truncate(RECENT_CLIENTS_MAX);
    total
}

/// Returns the open lookups that this server adds to the sum over all servers.
fn waiting(entry: &RecordEntry, now: Timestamp) -> u32 {
    if entry.is_firsthand && is_current(entry.last, now) { entry.open } else { 0 }
}

fn is_current(last: Timestamp, now: Timestamp) -> bool {
    now.duration_since(last) <= OPEN_AGE_MAX
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::callers::record::tests::{day, lookup};

    fn note(kind: RecordNoteKind, service: &str, last: Timestamp) -> CallerRow {
        let subject = RowSubject::Note(RecordNote { kind, node: "".into(), service: service.into() });
        CallerRow { subject, last, open: 0, count: 0, is_known: false }
    }

    fn merge(since: u64, rows: Vec<CallerRow>) -> MergedExcerpts {
        let excerpts = [(day(since), rows), (day(40), vec![lookup("web", 1, day(39))])];
        MergedExcerpts::new(
            excerpts.map(|(counted_since, rows)| RecordExcerpt { sent_at: day(40), counted_since, rows }).into(),
            day(40),
        )
    }

    #[test]
    fn the_count_starts_with_the_oldest_record_after_the_last_upgrade() {
        assert_eq!(merge(0, vec![]).start(day(40)), day(5));
        assert_eq!(merge(10, vec![]).start(day(40)), day(10));
        assert_eq!(merge(10, vec![note(RecordNoteKind::Uncounted, "", day(20))]).start(day(40)), day(20));
    }

    #[test]
    fn a_loss_is_a_gap_only_for_the_services_that_it_may_concern() {
        for (kind, about, is_known, at, expected) in [
            (RecordNoteKind::Dropped, "", true, 30, 1),
            (RecordNoteKind::Dropped, "", true, 4, 0),
            (RecordNoteKind::Dropped, "web", true, 30, 1),
            (RecordNoteKind::Dropped, "db", true, 30, 0),
            (RecordNoteKind::DroppedUnknown, "", true, 30, 0),
            (RecordNoteKind::DroppedUnknown, "", false, 30, 1),
            (RecordNoteKind::AgentFileDamaged, "", true, 30, 1),
            (RecordNoteKind::ServerFileDamaged, "", true, 30, 0),
            (RecordNoteKind::ServerFileDamaged, "", true, 10, 1),
        ] {
            let gaps = merge(10, vec![note(kind, about, day(at))]).losses("web", is_known);
            assert_eq!(gaps.len(), expected, "{kind:?} {about} {is_known} {at}");
        }
    }

    #[test]
    fn a_failed_agent_is_a_gap_only_if_it_has_served_the_service_or_was_silent_before() {
        let hours = |number| Some(Duration::from_hours(number));
        for (agent, reported, failed_for, expected) in [
            ("idle", 40, None, false),
            ("idle", 38, None, true),
            ("idle", 38, hours(48), false),
            ("idle", 38, hours(47), true),
            ("agent", 38, hours(48), true),
        ] {
            let report = RecordNote { kind: RecordNoteKind::Reported, node: agent.into(), service: "".into() };
            let merged =
                merge(0, vec![CallerRow { subject: RowSubject::Note(report), ..lookup("", 0, day(reported)) }]);
            assert_eq!(merged.may_hide_callers(agent, failed_for, day(40)), expected, "{agent} {failed_for:?}");
            assert!(merged.may_hide_callers("never-reported", failed_for, day(40)));
        }
    }

    #[test]
    fn a_caller_has_its_latest_time_and_is_open_only_while_it_is_renewed() {
        let rows = vec![lookup("web", 1, day(30)), CallerRow { open: 2, ..lookup("web", 2, day(38)) }];
        let names = HashMap::from([([10, 0, 0, 1].into(), "web1".to_owned())]);
        let callers = merge(0, rows).describe_callers("dc1", &names, day(40));
        let shown: Vec<_> = callers.into_iter().map(|it| (it.node, it.last_lookup, it.open)).collect();
        assert_eq!(shown, [(String::new(), format_rfc3339(day(38)), 0), ("web1".into(), format_rfc3339(day(39)), 0)]);
    }
}
