//! The table of callers and notes. It is pure: every time is an argument.
//!
//! A server never evicts a caller before its time. At a limit it refuses the new one, and notes that instead. Names
//! that the catalog has never had, and each address, have limits of their own, so that they cannot take all the room. A
//! client agent may evict what a server has confirmed.
//!
//! Changes are numbered, so that a peer can be sent those after the last that it has.

use std::collections::{BTreeMap, HashMap};
use std::net::{IpAddr, Ipv4Addr};
use std::ops::Bound;
use std::sync::Arc;
use std::time::Duration;

use smol_str::SmolStr;
use tribune_api::caller_record::{
    CallerKey, CallerPage, CallerRow, PAGE_ROWS_MAX, RecordNote, RecordNoteKind, RowSubject,
};
use tribune_api::callers::CALLER_RETENTION;
use tribune_api::clients::PROGRAM_BYTES_MAX;
use tribune_core::lookup::UseRoute;
use tribune_core::{NAME_BYTES_MAX, Timestamp};

/// Maximum number of callers on a server: 5,000 hosts that use 50 services each.
const SERVER_CALLERS_MAX: usize = 250_000;
/// Maximum number of callers on a client agent.
const AGENT_CALLERS_MAX: usize = 32_768;
/// Maximum number of callers of one service, and of callers at one address, such as a DNS forwarder.
const CALLERS_PER_SERVICE_MAX: usize = 20_000;
const CALLERS_PER_ADDRESS_MAX: usize = 50_000;
/// Maximum number of callers of names that the catalog has not had: in all, and at one address. The services of
/// other datacenters are among them.
const UNKNOWN_CALLERS_MAX: usize = SERVER_CALLERS_MAX / 2;
const UNKNOWN_PER_ADDRESS_MAX: usize = 5_000;
/// Maximum number of programs and scopes that are told apart for one service and address. Further ones share a row.
const VARIANTS_MAX: usize = 32;
/// Maximum number of notes that name a node: a few for each that has run in the last days.
const NODE_NOTES_MAX: usize = 50_000;
/// Maximum length of a scope, a protocol and an origin. The name of any datacenter fits.
pub(super) const SCOPE_BYTES_MAX: usize = 64;

/// The scope of that shared row.
const SEVERAL_SCOPES: &str = "(several)";

/// How long the last report of an agent is remembered: longer than a failed one stays a member by default.
const REPORT_RETENTION: Duration = Duration::from_hours(96);
/// Interval at which expired rows are removed.
const EXPIRY_INTERVAL: Duration = Duration::from_mins(10);
/// After a longer pause, or such a step of the clock, the record has not counted continuously.
pub(super) const PAUSE_MAX: Duration = Duration::from_hours(24);
/// A server passes a caller on again when its time has advanced this far. A query asks every server for the rest.
const COPY_STEP: Duration = Duration::from_mins(5);
/// A caller that returns after this time is as urgent to save and to report as a new one.
const RETURN_STEP: Duration = Duration::from_hours(1);
/// Approximate averaging window of the rate of lookups.
const RATE_SPAN: Duration = Duration::from_secs(30);

/// The role of the agent that has a record.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum RecordHolder {
    Server,
    ClientAgent,
}

/// Where a row comes from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum RowSource {
    /// From this agent's tally, or from a client agent. No other server has it yet.
    Firsthand,
    /// From another server, or from the file.
    Copied,
}

/// What the record has about one subject.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct RecordEntry {
    pub(super) last: Timestamp,
    pub(super) open: u32,
    pub(super) is_known: bool,
    /// Whether this is the only server that has `last` firsthand, and so counts `open` in a sum over all.
    pub(super) is_firsthand: bool,
    /// The lookups per second at `last`, of those that this agent has firsthand.
    rate: f64,
    /// The lookups that a client agent has not reported.
    unreported: u32,
    /// The number of the last change that peers need, and `last` at that change.
    change: u64,
    changed_last: Timestamp,
}

/// How far a record has changed.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct RecordProgress {
    /// The number of the last change that peers need.
    pub(super) change: u64,
    /// That of the last one whose loss would hide a caller.
    pub(super) urgent_change: u64,
    /// The number of all updates, including those too small for peers.
    pub(super) updates: u64,
}

/// A number of callers, and how many of them are for unknown names.
#[derive(Debug, Clone, Copy, Default)]
struct CallerCount {
    all: usize,
    unknown: usize,
}

/// The callers and notes that one agent has.
pub(super) struct CallerRecord {
    holder: RecordHolder,
    node: SmolStr,
    rows: BTreeMap<Arc<RowSubject>, RecordEntry>,
    by_change: BTreeMap<u64, Arc<RowSubject>>,
    total: CallerCount,
    by_service: HashMap<SmolStr, CallerCount>,
    by_address: HashMap<IpAddr, CallerCount>,
    pub(super) progress: RecordProgress,
    /// The last change that a server has confirmed to this client agent.
    pub(super) delivered: u64,
    /// Identifies the time in which this record has lost no row that it has confirmed.
    pub(super) run: u64,
    counted_since: Timestamp,
    advanced_at: Timestamp,
    expired_at: Timestamp,
}

impl RecordEntry {
    /// Returns the rate of lookups as an exponentially decaying average over about 30 seconds.
    pub(super) fn per_second(&self, now: Timestamp) -> f64 {
        self.rate * (-now.duration_since(self.last).as_secs_f64() / RATE_SPAN.as_secs_f64()).exp()
    }

    fn merged_with(self, row: &CallerRow, source: RowSource) -> Self {
        let is_firsthand = source == RowSource::Firsthand;
        let mut entry = Self { is_known: self.is_known || row.is_known, ..self };
        if row.last > self.last || (row.last == self.last && is_firsthand && row.count > 0) {
            entry = Self { rate: self.per_second(row.last), last: row.last, open: row.open, is_firsthand, ..entry };
        }
        entry.rate += f64::from(row.count) / RATE_SPAN.as_secs_f64();
        entry.unreported = entry.unreported.saturating_add(row.count);
        entry
    }

    pub(super) fn to_row(self, subject: &RowSubject) -> CallerRow {
        CallerRow { subject: subject.clone(), last: self.last, open: self.open, count: 0, is_known: self.is_known }
    }
}

impl CallerRecord {
    pub(super) fn new(holder: RecordHolder, node: &str, counted_since: Timestamp, now: Timestamp) -> Self {
        Self {
            holder,
            node: node.into(),
            rows: BTreeMap::new(),
            by_change: BTreeMap::new(),
            total: CallerCount::default(),
            by_service: HashMap::new(),
            by_address: HashMap::new(),
            progress: RecordProgress::default(),
            delivered: 0,
            run: 0,
            counted_since: counted_since.min(now),
            advanced_at: now,
            expired_at: now,
        }
    }

    /// Returns the number of callers.
    pub(super) fn callers(&self) -> usize {
        self.total.all
    }

    /// Returns the time since which this record, or one that it has all rows of, has been kept.
    pub(super) fn counted_since(&self) -> Timestamp {
        self.counted_since
    }

    /// Adopts the start of a record of which this one has all rows.
    pub(super) fn inherit(&mut self, counted_since: Timestamp) {
        if counted_since < self.counted_since {
            self.counted_since = counted_since;
            self.progress.change += 1;
            self.progress.urgent_change = self.progress.change;
            self.progress.updates += 1;
        }
    }

    /// Notes a fact about all services.
    pub(super) fn note(&mut self, kind: RecordNoteKind, node: &str, now: Timestamp) {
        self.merge_note(RecordNote { kind, node: node.into(), service: SmolStr::default() }, now);
    }

    fn merge_note(&mut self, note: RecordNote, now: Timestamp) {
        let row = CallerRow { subject: RowSubject::Note(note), last: now, open: 0, count: 0, is_known: false };
        self.merge(row, RowSource::Firsthand, now);
    }

    /// Merges a row. Returns `false` if a limit keeps it out, which is then noted.
    pub(super) fn merge(&mut self, mut row: CallerRow, source: RowSource, now: Timestamp) -> bool {
        row.last = row.last.min(now);
        if is_expired(&row.subject, row.last, now) || !is_well_formed(&row.subject) {
            return true;
        }
        if let RowSubject::Caller(key) = &row.subject {
            row.is_known |= self.is_known(&key.service);
        }
        if !self.rows.contains_key(&row.subject) {
            self.generalize(&mut row.subject);
        }
        if !self.rows.contains_key(&row.subject)
            && let RowSubject::Caller(key) = &row.subject
            && let Some(loss) = self.make_room(key, row.is_known)
        {
            // Only lookups up to the time of this row are missing.
            let note = CallerRow { subject: RowSubject::Note(loss), open: 0, count: 0, ..row };
            self.merge(note, RowSource::Firsthand, now);
            return false;
        }
        self.update(row, source);
        true
    }

    /// Returns whether some caller has looked a service up while it was in the catalog.
    pub(super) fn is_known(&self, service: &str) -> bool {
        self.by_service.get(service).is_some_and(|count| count.unknown < count.all)
    }

    /// Removes the details from a new subject if there are too many like it.
    fn generalize(&self, subject: &mut RowSubject) {
        match subject {
            RowSubject::Note(note) => {
                if self.rows.len() - self.total.all >= NODE_NOTES_MAX {
                    note.node = SmolStr::default();
                    note.service = SmolStr::default();
                }
            }
            RowSubject::Caller(key) => {
                let following = self.callers_from(&key.service, key.address);
                if following.take_while(|(other, _)| other.address == key.address).nth(VARIANTS_MAX - 1).is_some() {
                    key.program = SmolStr::default();
                    key.scope = SEVERAL_SCOPES.into();
                    if !key.origin.is_empty() {
                        key.agent = SmolStr::default();
                    }
                }
            }
        }
    }

    /// Makes sure that a new caller fits. Returns the note to take if it does not.
    fn make_room(&mut self, key: &CallerKey, is_known: bool) -> Option<RecordNote> {
        let loss = |kind, service: &str| Some(RecordNote { kind, node: self.node.clone(), service: service.into() });
        if self.holder == RecordHolder::ClientAgent {
            if self.total.all < AGENT_CALLERS_MAX {
                return None;
            }
            let mut delivered = self.by_change.range(..=self.delivered).map(|(_, subject)| subject);
            let Some(oldest) = delivered.find(|subject| matches!(***subject, RowSubject::Caller(_))).cloned() else {
                return loss(RecordNoteKind::Dropped, "");
            };
            self.remove(&oldest);
            return None;
        }

        let of_address = self.by_address.get(&key.address).copied().unwrap_or_default();
        let is_full = self.total.all >= SERVER_CALLERS_MAX || of_address.all >= CALLERS_PER_ADDRESS_MAX;
        let has_many_unknown =
            self.total.unknown >= UNKNOWN_CALLERS_MAX || of_address.unknown >= UNKNOWN_PER_ADDRESS_MAX;
        // Another datacenter records the reads of its services, but not the queries that it runs for DNS or xDS.
        let is_remote_query = key.route == UseRoute::Query && !key.scope.is_empty();
        if !is_known && !is_remote_query && (is_full || has_many_unknown) {
            // The operator has to find that host.
            let node = key.address.to_string().into();
            return Some(RecordNote { kind: RecordNoteKind::DroppedUnknown, node, service: SmolStr::default() });
        }
        if is_full {
            return loss(RecordNoteKind::Dropped, "");
        }
        if self.by_service.get(&key.service).is_some_and(|count| count.all >= CALLERS_PER_SERVICE_MAX) {
            return loss(RecordNoteKind::Dropped, &key.service);
        }
        None
    }

    fn update(&mut self, row: CallerRow, source: RowSource) {
        let earlier = self.rows.get(&row.subject).copied();
        let before = earlier.unwrap_or_default();
        let is_firsthand = source == RowSource::Firsthand;
        let mut entry = before.merged_with(&row, source);
        let subject = match self.rows.get_key_value(&row.subject) {
            Some((subject, _)) => Arc::clone(subject),
            None => Arc::new(row.subject),
        };

        let has_advanced = entry.last > before.last || row.count > 0;
        let is_urgent = earlier.is_none() || entry.last.duration_since(before.last) >= RETURN_STEP;
        // The server that had an open lookup firsthand must learn that it has ended, or is now reported here.
        let concerns_open = is_firsthand && (entry.open > 0 || before.open > 0);
        let is_needed_at_once = self.holder == RecordHolder::ClientAgent || concerns_open;
        if is_urgent
            || (has_advanced && is_needed_at_once)
            || entry.last.duration_since(entry.changed_last) >= COPY_STEP
        {
            self.progress.change += 1;
            self.by_change.remove(&entry.change);
            self.by_change.insert(self.progress.change, Arc::clone(&subject));
            entry.change = self.progress.change;
            entry.changed_last = entry.last;
        }
        if is_urgent {
            self.progress.urgent_change = self.progress.change;
        }
        self.progress.updates += u64::from(has_advanced);

        if earlier.map(|it| it.is_known) != Some(entry.is_known) {
            self.adjust_counts(&subject, |count| {
                count.all += usize::from(earlier.is_none());
                count.unknown += usize::from(!entry.is_known);
                count.unknown -= usize::from(earlier.is_some());
            });
        }
        self.rows.insert(subject, entry);
    }

    fn remove(&mut self, subject: &RowSubject) {
        let Some(entry) = self.rows.remove(subject) else { return };
        self.by_change.remove(&entry.change);
        self.progress.updates += 1;
        self.adjust_counts(subject, |count| {
            count.all -= 1;
            count.unknown -= usize::from(!entry.is_known);
        });
    }

    /// Applies `adjust` to each count that includes a subject.
    fn adjust_counts(&mut self, subject: &RowSubject, adjust: impl Fn(&mut CallerCount)) {
        let RowSubject::Caller(key) = subject else { return };
        let of_service = self.by_service.entry(key.service.clone()).or_default();
        let of_address = self.by_address.entry(key.address).or_default();
        for count in [&mut self.total, &mut *of_service, &mut *of_address] {
            adjust(count);
        }
        if of_service.all == 0 {
            self.by_service.remove(&key.service);
        }
        if of_address.all == 0 {
            self.by_address.remove(&key.address);
        }
    }

    /// Tells the record the time, about every second. It removes what has expired.
    pub(super) fn advance(&mut self, now: Timestamp) {
        // A clock that jumps ahead expires rows early, which must not look like a time without callers.
        if now.duration_since(self.advanced_at) > PAUSE_MAX || self.counted_since > now {
            self.counted_since = now;
            self.run = self.run.wrapping_add(1);
            self.progress.updates += 1;
        }
        self.advanced_at = now;
        if Duration::from_millis(now.0.abs_diff(self.expired_at.0)) < EXPIRY_INTERVAL {
            return;
        }
        self.expired_at = now;
        let mut expired = Vec::new();
        for (subject, entry) in &mut self.rows {
            // After the clock was set back, a later lookup must still count as later.
            entry.last = entry.last.min(now);
            entry.changed_last = entry.changed_last.min(now);
            if is_expired(subject, entry.last, now) {
                expired.push(Arc::clone(subject));
            }
        }
        for subject in expired {
            self.remove(&subject);
        }
    }

    /// Returns the first changes after the number `after`, and the number up to which a peer has all with them.
    pub(super) fn take_page(&mut self, after: u64, now: Timestamp) -> (CallerPage, u64) {
        let mut page = CallerPage { rows: Vec::new(), sent_at: now, counted_since: None };
        for (change, subject) in self.by_change.range((Bound::Excluded(after), Bound::Unbounded)) {
            if page.rows.len() == PAGE_ROWS_MAX {
                return (page, change - 1);
            }
            let Some(entry) = self.rows.get_mut(subject) else { continue };
            let unreported = std::mem::take(&mut entry.unreported);
            let count = if self.holder == RecordHolder::ClientAgent { unreported } else { 0 };
            page.rows.push(CallerRow { count, ..entry.to_row(subject) });
        }
        page.counted_since = Some(self.counted_since);
        (page, self.progress.change)
    }

    /// Returns all rows, the notes first.
    pub(super) fn rows(&self) -> impl Iterator<Item = (&Arc<RowSubject>, &RecordEntry)> {
        self.rows.iter()
    }

    /// Returns the callers of a service.
    pub(super) fn callers_of<'a>(&'a self, service: &'a str) -> impl Iterator<Item = (&'a CallerKey, &'a RecordEntry)> {
        self.callers_from(service, Ipv4Addr::UNSPECIFIED.into())
    }

    /// Returns the callers of a service whose address is `address` or higher.
    fn callers_from<'a>(
        &'a self,
        service: &'a str,
        address: IpAddr,
    ) -> impl Iterator<Item = (&'a CallerKey, &'a RecordEntry)> {
        let first = RowSubject::Caller(CallerKey {
            service: service.into(),
            address,
            route: UseRoute::Name,
            scope: SmolStr::default(),
            protocol: SmolStr::default(),
            program: SmolStr::default(),
            agent: SmolStr::default(),
            is_on_agent: false,
            origin: SmolStr::default(),
        });
        self.rows.range(first..).map_while(move |(subject, entry)| match &**subject {
            RowSubject::Caller(key) if key.service == service => Some((key, entry)),
            _ => None,
        })
    }
}

pub(super) fn is_expired(subject: &RowSubject, last: Timestamp, now: Timestamp) -> bool {
    let is_report = matches!(subject, RowSubject::Note(note) if note.kind == RecordNoteKind::Reported);
    now.duration_since(last) > if is_report { REPORT_RETENTION } else { CALLER_RETENTION }
}

/// Returns whether all texts have a length that an agent can have counted, which bounds the size of a row.
fn is_well_formed(subject: &RowSubject) -> bool {
    let fit = |texts: &[&SmolStr], bytes_max: usize| texts.iter().all(|text| text.len() <= bytes_max);
    match subject {
        RowSubject::Note(note) => fit(&[&note.node, &note.service], NAME_BYTES_MAX),
        RowSubject::Caller(key) => {
            fit(&[&key.service, &key.agent], NAME_BYTES_MAX)
                && fit(&[&key.scope, &key.protocol, &key.origin], SCOPE_BYTES_MAX)
                && fit(&[&key.program], PROGRAM_BYTES_MAX)
        }
    }
}

#[cfg(test)]
pub(super) mod tests;
