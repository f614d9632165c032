//! Records which hosts look up which services, for `tribune callers` and `/v1/tribune/clients`.
//!
//! ```text
//!   DNS, HTTP, xDS, Nacos ─▶ tally ─▶ record ─▶ file
//!                                       │ client agent: to any server      server: to every other server
//! ```
//!
//! A lookup is counted by the agent at which it enters, so caches and quorums do not matter, and the Raft log is not
//! involved. A server also counts what reaches it from another datacenter or from an agent of version 0.1. Whatever may
//! make the record incomplete is a note in it, and is passed on like a caller.

pub(crate) mod exchange;
pub(crate) mod file;
mod http_lookup;
pub(crate) mod listing;
mod record;
mod tally;

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use arc_swap::ArcSwap;
use parking_lot::Mutex;
use smol_str::SmolStr;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};
use tracing::{debug, warn};
use tribune_api::caller_record::{CallerPage, CallerReceipt, CallerRow, RecordNoteKind, RowSubject};
use tribune_api::diagnosis::AgentFinding;
use tribune_core::lookup::{OpenLookup, ServiceUse, UseRoute};
use tribune_core::{Authority, DatacenterName, FoldedName, LogThrottle, NodeName, State, Timestamp};
use tribune_raft::Replica;

use self::file::{CallerFile, SavedCallers};
use self::record::{CallerRecord, RecordHolder, RowSource};
use self::tally::{CountedSender, LookupTally};

/// The names of the protocols.
pub(crate) const DNS: &str = "DNS";
pub(crate) const HTTP: &str = "HTTP";
pub(crate) const XDS: &str = "xDS";
pub(crate) const NACOS: &str = "Nacos";

/// Precedes the name of a datacenter where that takes the place of a program.
const DATACENTER_PROGRAM: &str = "datacenter ";

/// Interval at which the tally is moved into the record, and the shorter one while new callers appear.
const SWEEP_INTERVAL: Duration = Duration::from_secs(1);
const SWEEP_PAUSE: Duration = Duration::from_millis(100);

/// How long `tribune status` shows a damaged file or a dropped caller.
const FINDING_DURATION: Duration = Duration::from_hours(1);

/// An agent's tally and record of callers.
pub(crate) struct CallerLog {
    node: NodeName,
    datacenter: DatacenterName,
    /// Stands in for `localhost`, which would not tell hosts apart.
    address: IpAddr,
    /// Tells a server which services and queries exist. `None` on a client agent.
    replica: Option<Replica>,
    tally: LookupTally,
    record: Mutex<CallerRecord>,
    /// Held during a sweep, so that a query waits for the lookups that are on their way into the record.
    sweeping: Mutex<()>,
    file: Option<CallerFile>,
    /// Notified after each sweep.
    swept: watch::Sender<()>,
    /// The agents of version 0.1, whose forwarded requests a server counts. This goes when support for it ends.
    old_agents: ArcSwap<BTreeSet<String>>,
    faults: Mutex<RecordFaults>,
}

/// What `tribune status` shows about the record.
struct RecordFaults {
    is_unsaved: bool,
    damaged_at: Option<Instant>,
    dropped_at: Option<Instant>,
    drop_throttle: LogThrottle<Instant>,
}

impl CallerLog {
    /// Continues the saved record of the agent `node` at `address`.
    pub(crate) fn new(
        node: NodeName,
        datacenter: DatacenterName,
        address: IpAddr,
        replica: Option<Replica>,
        saved: SavedCallers,
    ) -> Self {
        let now = now();
        let holder = if replica.is_some() { RecordHolder::Server } else { RecordHolder::ClientAgent };
        let mut record = CallerRecord::new(holder, node.as_str(), saved.counted_since.unwrap_or(now), now);
        record.run = rand::random();
        for row in saved.rows {
            record.merge(row, RowSource::Copied, now);
        }
        if saved.is_damaged {
            let kind = match holder {
                RecordHolder::Server => RecordNoteKind::ServerFileDamaged,
                RecordHolder::ClientAgent => RecordNoteKind::AgentFileDamaged,
            };
            record.note(kind, node.as_str(), now);
        }
        let faults = RecordFaults {
            is_unsaved: false,
            damaged_at: saved.is_damaged.then(Instant::now),
            dropped_at: None,
            drop_throttle: LogThrottle::per_minute(1),
        };
        let catalog = replica.clone();
        let exists = move |name: &str| Some(has_service(&catalog.as_ref()?.state(), FoldedName::new(name).as_str()));
        Self {
            node,
            datacenter,
            address,
            replica,
            sweeping: Mutex::default(),
            tally: LookupTally::new(exists),
            record: Mutex::new(record),
            file: saved.file,
            swept: watch::Sender::default(),
            old_agents: ArcSwap::default(),
            faults: Mutex::new(faults),
        }
    }

    /// Counts lookups that a client has sent to this agent.
    pub(crate) fn count(&self, used: ServiceUse<&str>, client: IpAddr, protocol: &'static str, count: u32) {
        self.tally.count(used, self.own_sender(client, protocol), count);
    }

    /// Counts a subscription, which stays current until the result is dropped.
    pub(crate) fn open(&self, used: ServiceUse<&str>, client: IpAddr, protocol: &'static str) -> OpenLookup {
        self.tally.open(used, self.own_sender(client, protocol))
    }

    /// Counts the reads that another datacenter or an agent of version 0.1 has served from its cache. `program` is as
    /// in `/v1/tribune/clients`.
    pub(crate) fn count_cached(&self, service: &FoldedName, address: IpAddr, program: &str, count: u32) {
        let sender = CountedSender { address, protocol: HTTP, program, agent: "", is_on_agent: false, origin: "" };
        let sender = if let Some(origin) = program.strip_prefix(DATACENTER_PROGRAM) {
            CountedSender { protocol: "", program: "", origin, ..sender }
        } else if let Some(protocol) = [DNS, XDS, NACOS].into_iter().find(|protocol| *protocol == program) {
            CountedSender { protocol, program: "", ..sender }
        } else {
            sender
        };
        self.tally.count(ServiceUse { name: service.as_str(), route: UseRoute::Name, scope: "" }, sender, count);
    }

    fn own_sender(&self, client: IpAddr, protocol: &'static str) -> CountedSender<'_> {
        let client = client.to_canonical();
        let is_on_agent = is_own_host(client, self.address);
        let address = if is_on_agent { self.address } else { client };
        CountedSender { address, protocol, program: "", agent: self.node.as_str(), is_on_agent, origin: "" }
    }

    /// Keeps the record and its file current. Never returns.
    pub(crate) async fn run(self: Arc<Self>) {
        let sweeping = async {
            loop {
                let log = Arc::clone(&self);
                // A busy server merges many thousand rows.
                let _ = tokio::task::spawn_blocking(move || log.sweep()).await;
                sleep(SWEEP_PAUSE).await;
                let _ = timeout(SWEEP_INTERVAL - SWEEP_PAUSE, self.tally.new_caller()).await;
            }
        };
        tokio::join!(sweeping, file::keep_saved(&self));
    }

    /// Moves the lookups in the tally into the record.
    fn sweep(&self) {
        let _sweeping = self.sweeping.lock();
        let now = now();
        let swept = self.tally.sweep(now);
        self.record.lock().advance(now);
        for kind in swept.losses {
            self.record.lock().note(kind, self.node.as_str(), now);
        }
        self.merge(swept.rows, RowSource::Firsthand, now);
        if let Some(address) = swept.dropped_client {
            self.report_drop(address);
        }
        metrics::gauge!("tribune.callers.rows").set(self.record.lock().callers() as f64);
        self.swept.send_replace(());
    }

    /// Merges a page of a client agent's record. Returns `None` while this server has no catalog to judge it by.
    pub(crate) fn receive_report(&self, node: &NodeName, page: CallerPage) -> Option<CallerReceipt> {
        if self.replica.as_ref()?.state().index().0 == 0 {
            debug!(%node, "not keeping a report of lookups because this server has no state");
            return None;
        }
        let now = now();
        let is_complete = page.counted_since.is_some();
        let rows = exchange::rows_on_own_clock(page, now).filter_map(|row| attribute_to(node, row)).collect();
        self.merge(rows, RowSource::Firsthand, now);
        if is_complete {
            self.record.lock().note(RecordNoteKind::Reported, node.as_str(), now);
        }
        Some(CallerReceipt { run: self.record.lock().run })
    }

    fn merge(&self, rows: Vec<CallerRow>, source: RowSource, now: Timestamp) {
        let state = self.replica.as_ref().map(Replica::state);
        for mut row in rows {
            let mut address = None;
            if let RowSubject::Caller(key) = &mut row.subject {
                address = Some(key.address);
                if let (Some(state), RowSource::Firsthand) = (&state, source) {
                    // A query that does not exist here has no service. Its own datacenter counts that of another.
                    let used = ServiceUse { name: key.service.as_str(), route: key.route, scope: key.scope.as_str() };
                    let Some(service) = self.service_of(used, state) else { continue };
                    row.is_known = has_service(state, &service);
                    key.service = service;
                    key.route = key.route.min(UseRoute::Query);
                }
            }
            let is_kept = self.record.lock().merge(row, source, now);
            if !is_kept && let Some(address) = address {
                self.report_drop(address);
            }
        }
    }

    /// Returns the service that a caller has looked up, if this datacenter can tell.
    fn service_of(&self, used: ServiceUse<&str>, state: &State) -> Option<SmolStr> {
        if used.route != UseRoute::UnresolvedQuery {
            return Some(FoldedName::new(used.name).as_str().into());
        }
        if !used.scope.is_empty() && !used.scope.eq_ignore_ascii_case(self.datacenter.as_str()) {
            return None;
        }
        let query = state.find_prepared_query(used.name).ok()??;
        Some(FoldedName::new(&query.value.service.service).as_str().into())
    }

    fn report_drop(&self, client: IpAddr) {
        metrics::counter!("tribune.callers.dropped").increment(1);
        let mut faults = self.faults.lock();
        faults.dropped_at = Some(Instant::now());
        if faults.drop_throttle.admit((), Instant::now()).is_some() {
            warn!(%client, "not recording a caller because the record of callers is at a limit");
        }
    }

    /// Returns what an operator should know about the record.
    pub(crate) fn findings(&self) -> Vec<AgentFinding> {
        let faults = self.faults.lock();
        let is_recent = |at: Option<Instant>| at.is_some_and(|at| at.elapsed() < FINDING_DURATION);
        let unsaved = faults.is_unsaved.then_some(AgentFinding::CallersNotSaved);
        let damaged = is_recent(faults.damaged_at).then_some(AgentFinding::CallersDamaged);
        let dropped = is_recent(faults.dropped_at).then_some(AgentFinding::CallersDropped);
        [unsaved, damaged, dropped].into_iter().flatten().collect()
    }
}

/// Returns a row of a client agent's report, which may speak only for that agent.
fn attribute_to(node: &NodeName, mut row: CallerRow) -> Option<CallerRow> {
    match &mut row.subject {
        RowSubject::Caller(key) => {
            key.agent = node.as_str().into();
            key.origin = SmolStr::default();
        }
        RowSubject::Note(note) => {
            if !matches!(note.kind, RecordNoteKind::Dropped | RecordNoteKind::AgentFileDamaged | RecordNoteKind::Other)
            {
                return None;
            }
            note.node = node.as_str().into();
            note.service = SmolStr::default();
        }
    }
    Some(row)
}

/// Returns whether a client runs on the host of the agent at the address `agent`.
fn is_own_host(client: IpAddr, agent: IpAddr) -> bool {
    let is_localhost = client == IpAddr::from([127, 0, 0, 1]) || (client.is_ipv6() && client.is_loopback());
    is_localhost || client.is_unspecified() || client == agent
}

fn has_service(state: &State, name: &str) -> bool {
    state.view(&Authority::Unrestricted).service(name).is_some()
}

fn now() -> Timestamp {
    SystemTime::now().into()
}
