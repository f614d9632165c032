//! Passes the record of callers on: from a client agent to any server, and from a server to every other one.
//!
//! The sender remembers the last change that its peer has confirmed. A server that has started since may have lost
//! rows, or replace one that had them, so it is sent everything again.

use std::collections::{BTreeSet, HashMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;
use tracing::debug;
use tribune_api::caller_record::{CallerPage, CallerReceipt, CallerRow, PAGE_ROWS_MAX, RecordNoteKind, RowSubject};
use tribune_core::lookup::UseRoute;
use tribune_core::{FoldedName, Timestamp};
use tribune_gossip::{GossipMember, MemberStatus};
use tribune_local::SyncAuthorizer;
use tribune_raft::ServerInfo;
use tribune_rpc::calls::{ClientReport, ReportedClient};
use tribune_rpc::{NodeCall, Uplink};

use super::record::{RecordProgress, RowSource};
use super::{CallerLog, HTTP, now};
use crate::local_server::LocalServer;
use crate::membership;
use crate::takeover_status::TakeoverStatus;

/// Interval at which later times of known callers are sent. It is short compared with the span of the rates.
const REPORT_INTERVAL: Duration = Duration::from_secs(4);
/// Interval at which a client agent reports without a change, so that its silence means something.
pub(super) const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(30);
/// Pause after a failed call.
const RETRY_PAUSE: Duration = Duration::from_secs(2);
/// Time that one call may take.
const CALL_TIMEOUT: Duration = Duration::from_secs(3);
/// Time that a stopping agent spends on its last changes.
const FAREWELL_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum number of pages for one peer before the others get their turn.
const PAGES_PER_ROUND_MAX: usize = 64;
/// Maximum number of runs of servers that a sender remembers: more than a datacenter has servers.
const KNOWN_RUNS_MAX: usize = 16;
/// A smaller difference between two clocks is taken for the time in transit.
const CLOCK_TOLERANCE: Duration = Duration::from_secs(3);

/// The request of [`NodeCall::CopyCallers`].
#[derive(Serialize, Deserialize)]
pub(crate) struct CallerCopy {
    page: CallerPage,
    /// The run of the receiver that has confirmed the earlier pages.
    known_run: Option<u64>,
}

/// What a peer has been sent.
#[derive(Debug, Default)]
struct PeerCursor {
    /// The last change.
    sent: u64,
    /// The runs that have confirmed a page, the latest last.
    runs: VecDeque<u64>,
    /// The time of the last call, and whether it has failed.
    called_at: Option<Instant>,
    has_failed: bool,
    /// Whether the last page left changes to send.
    is_behind: bool,
}

impl PeerCursor {
    fn is_due(&self, progress: RecordProgress, heartbeat: Duration) -> bool {
        let Some(idle) = self.called_at.map(|at| at.elapsed()) else { return true };
        if self.has_failed {
            return idle >= RETRY_PAUSE;
        }
        let interval = if progress.change > self.sent { REPORT_INTERVAL } else { heartbeat };
        self.is_behind || progress.urgent_change > self.sent || idle >= interval
    }

    /// Takes the response to a page that ends with the change `end`. Without a receipt, the peer has not kept it.
    fn accept(&mut self, receipt: Option<CallerReceipt>, end: u64, is_last: bool) {
        self.sent = end;
        self.is_behind = !is_last;
        match receipt {
            // The next server that keeps pages is then sent everything.
            None => self.runs.clear(),
            Some(CallerReceipt { run }) if self.runs.contains(&run) => {}
            Some(CallerReceipt { run }) => {
                if self.runs.len() == KNOWN_RUNS_MAX {
                    self.runs.pop_front();
                }
                self.runs.push_back(run);
                self.sent = 0;
                self.is_behind = true;
            }
        }
    }

    /// Sends the pages that the peer lacks. `send` also gets the latest run that is known.
    async fn catch_up<F: Future<Output = anyhow::Result<Option<CallerReceipt>>>>(
        &mut self,
        log: &CallerLog,
        send: impl Fn(CallerPage, Option<u64>) -> F,
    ) {
        for _ in 0..PAGES_PER_ROUND_MAX {
            let (page, end) = log.record.lock().take_page(self.sent, now());
            let is_last = page.counted_since.is_some();
            let result = timeout(CALL_TIMEOUT, send(page, self.runs.back().copied())).await;
            let result = result.unwrap_or_else(|elapsed| Err(elapsed.into()));
            self.called_at = Some(Instant::now());
            self.has_failed = result.is_err();
            match result {
                Ok(receipt) => self.accept(receipt, end, is_last),
                Err(error) => {
                    metrics::counter!("tribune.callers.send_failures").increment(1);
                    debug!(%error, "failed to send the record of callers to a server");
                }
            }
            if self.has_failed || !self.is_behind {
                return;
            }
        }
    }
}

/// A client agent's reports to its servers.
pub(crate) struct LookupReports {
    pub(crate) log: Arc<CallerLog>,
    pub(crate) uplink: Uplink,
    pub(crate) authorizer: Arc<dyn SyncAuthorizer>,
}

impl LookupReports {
    /// Reports until `stop`, and then once more.
    pub(crate) async fn run(self, stop: CancellationToken) {
        let mut cursor = PeerCursor::default();
        let mut sweeps = self.log.swept.subscribe();
        let reporting = async {
            while sweeps.changed().await.is_ok() {
                let progress = self.log.record.lock().progress;
                if cursor.is_due(progress, HEARTBEAT_INTERVAL) {
                    self.report(&mut cursor).await;
                }
            }
        };
        stop.run_until_cancelled(reporting).await;
        self.log.sweep();
        if self.log.record.lock().progress.change > cursor.sent {
            let _ = timeout(FAREWELL_TIMEOUT, self.report(&mut cursor)).await;
        }
    }

    async fn report(&self, cursor: &mut PeerCursor) {
        let send = |page: CallerPage, known_run: Option<u64>| async move {
            // A server of version 0.1 reads only the counts, and returns no receipt. This goes when its support ends.
            let counts = if known_run.is_none() { page.rows.iter().filter_map(to_old_count).collect() } else { vec![] };
            let report = ClientReport { node: self.log.node.clone(), counts, page: Some(page), tokens: None };
            let authority = self.authorizer.reader();
            anyhow::Ok(self.uplink.report_lookups(&report, &authority).await?)
        };
        cursor.catch_up(&self.log, send).await;
        if !cursor.runs.is_empty() {
            self.log.record.lock().delivered = cursor.sent;
        }
    }
}

/// A server's copies of its record to the other servers.
pub(crate) struct CallerCopies {
    pub(crate) log: Arc<CallerLog>,
    pub(crate) server: LocalServer,
    pub(crate) takeover: TakeoverStatus,
}

impl CallerCopies {
    /// Copies until `stop`, and then once more.
    pub(crate) async fn run(self, stop: CancellationToken) {
        let mut cursors = HashMap::new();
        let mut sweeps = self.log.swept.subscribe();
        let copying = async {
            while sweeps.changed().await.is_ok() {
                self.note_uncounted();
                self.copy(&mut cursors, |cursor, progress| cursor.is_due(progress, REPORT_INTERVAL)).await;
            }
        };
        stop.run_until_cancelled(copying).await;
        self.log.sweep();
        let last_copies =
            self.copy(&mut cursors, |cursor, progress| !cursor.has_failed && progress.change > cursor.sent);
        let _ = timeout(FAREWELL_TIMEOUT, last_copies).await;
    }

    /// Notes that lookups go uncounted, while Consul is in charge or an agent of version 0.1 runs.
    fn note_uncounted(&self) {
        let members = self.server.pool.members();
        let running = members.iter().filter(|member| member.status == MemberStatus::Alive);
        let old: BTreeSet<String> = running.filter(|it| keeps_no_record(it)).map(|it| it.name.clone()).collect();
        if !old.is_empty() || self.takeover.is_idle() {
            self.log.record.lock().note(RecordNoteKind::Uncounted, "", now());
        }
        self.log.old_agents.store(Arc::new(old));
    }

    async fn copy(&self, cursors: &mut HashMap<String, PeerCursor>, is_due: fn(&PeerCursor, RecordProgress) -> bool) {
        let others = other_servers(&self.server);
        cursors.retain(|id, _| others.iter().any(|other| other.id == *id));
        for other in &others {
            cursors.entry(other.id.clone()).or_default();
        }
        let progress = self.log.record.lock().progress;
        let mut copies = Vec::new();
        for (id, cursor) in cursors {
            if let Some(other) = others.iter().find(|other| other.id == *id)
                && is_due(cursor, progress)
            {
                copies.push(cursor.catch_up(&self.log, move |page, known_run| self.send(other, page, known_run)));
            }
        }
        join_all(copies).await;
    }

    async fn send(
        &self,
        to: &ServerInfo,
        page: CallerPage,
        known_run: Option<u64>,
    ) -> anyhow::Result<Option<CallerReceipt>> {
        let endpoint = self.server.current_endpoint(to);
        let copy = CallerCopy { page, known_run };
        let deadline = Instant::now() + CALL_TIMEOUT;
        Ok(Some(self.server.rpc_client.call(&endpoint, NodeCall::CopyCallers.path(), &copy, deadline).await?))
    }
}

impl CallerLog {
    /// Merges a page of another server's record.
    pub(crate) fn receive_copy(&self, copy: CallerCopy) -> CallerReceipt {
        let now = now();
        let counted_since = copy.page.counted_since.map(|since| on_own_clock(since, copy.page.sent_at, now));
        self.merge(rows_on_own_clock(copy.page, now).collect(), RowSource::Copied, now);
        // An earlier run may have received the earlier pages.
        let mut record = self.record.lock();
        if let Some(since) = counted_since
            && copy.known_run == Some(record.run)
        {
            record.inherit(since);
        }
        CallerReceipt { run: record.run }
    }
}

/// Returns the other members of the Raft cluster, which unlike those in gossip cannot be forged.
pub(crate) fn other_servers(own: &LocalServer) -> Vec<ServerInfo> {
    own.replica.cluster().servers.into_iter().map(|it| it.server).filter(|it| it.id != own.own_info.id).collect()
}

/// Returns whether a member runs version 0.1. This goes when support for that version ends.
pub(crate) fn keeps_no_record(member: &GossipMember) -> bool {
    membership::release(member).starts_with("0.1.")
}

/// Returns the rows of a page with the times of the receiver, so that a wrong clock cannot make them expire.
pub(super) fn rows_on_own_clock(page: CallerPage, now: Timestamp) -> impl Iterator<Item = CallerRow> {
    let rows = page.rows.into_iter().take(PAGE_ROWS_MAX);
    rows.map(move |row| CallerRow { last: on_own_clock(row.last, page.sent_at, now), ..row })
}

/// Returns a time of a sender whose clock showed `sent_at` just now.
pub(super) fn on_own_clock(time: Timestamp, sent_at: Timestamp, now: Timestamp) -> Timestamp {
    if Duration::from_millis(now.0.abs_diff(sent_at.0)) <= CLOCK_TOLERANCE {
        return time;
    }
    now.saturating_sub(sent_at.duration_since(time))
}

/// Returns a row as version 0.1 reports it, if it does.
fn to_old_count(row: &CallerRow) -> Option<(ReportedClient, u32)> {
    let RowSubject::Caller(key) = &row.subject else { return None };
    if row.count == 0 || key.route == UseRoute::UnresolvedQuery || !key.scope.is_empty() {
        return None;
    }
    let program = if key.protocol == HTTP { key.program.clone() } else { key.protocol.clone() };
    Some((ReportedClient { service: FoldedName::new(&key.service), address: key.address, program }, row.count))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::callers::record::tests::day;

    #[test]
    fn a_new_run_of_a_server_is_sent_everything() {
        let mut cursor = PeerCursor::default();
        let responses = [Some(1), Some(1), Some(2), Some(1), None, Some(1), Some(1)];
        let sent = responses.map(|run| {
            cursor.accept(run.map(|run| CallerReceipt { run }), 9, true);
            cursor.sent
        });
        assert_eq!(sent, [0, 9, 0, 9, 9, 0, 9]);
    }

    #[test]
    fn times_from_a_wrong_clock_keep_their_age() {
        let in_transit = day(50).saturating_add(Duration::from_secs(1));
        assert_eq!(on_own_clock(day(48), day(50), in_transit), day(48));
        assert_eq!(on_own_clock(day(1), day(3), day(50)), day(48));
        assert_eq!(on_own_clock(day(98), day(100), day(50)), day(48));
    }
}
