//! Counts lookups as they arrive. Every lookup passes through here, so one by a recent caller takes no lock, allocates
//! nothing and reads no clock. A sweep takes the counts, and gives them its own time.

use std::hash::{BuildHasher, Hash, Hasher};
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicU32, AtomicU64, AtomicUsize};
use std::time::Duration;

use arc_swap::ArcSwap;
use foldhash::fast::RandomState;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tribune_api::caller_record::{CallerKey, CallerRow, RecordNoteKind, RowSubject};
use tribune_core::lookup::{OpenLookup, ServiceUse, UseRoute};
use tribune_core::{NAME_BYTES_MAX, Timestamp};

use super::record::SCOPE_BYTES_MAX;

/// Maximum number of counters. The second half is reserved for services that exist.
const COUNTERS_MAX: usize = 131_072;
/// Maximum number of counters of one address outside that reserve, so that its random names leave room for others.
const COUNTERS_PER_ADDRESS_MAX: usize = 32_768;
/// With more counters than this, an idle one is removed at once.
const CROWDED_COUNTERS: usize = 16_384;
const BUCKETS: usize = 4096;
/// Addresses are counted in so many groups.
const ADDRESS_GROUPS: usize = 256;

/// How long an idle counter is kept otherwise.
const IDLE_RETENTION: Duration = Duration::from_mins(10);
/// Interval at which an open lookup counts as current again.
pub(super) const OPEN_RENEWAL: Duration = Duration::from_secs(30);

/// The sender of a lookup. The fields are those of [`CallerKey`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct CountedSender<'a> {
    pub(super) address: IpAddr,
    pub(super) protocol: &'static str,
    pub(super) program: &'a str,
    pub(super) agent: &'a str,
    pub(super) is_on_agent: bool,
    pub(super) origin: &'a str,
}

/// Returns whether a service exists, or `None` on an agent that cannot tell.
type ServiceCheck = Box<dyn Fn(&str) -> Option<bool> + Send + Sync>;

/// Counters with their hashes.
type CounterBucket = ArcSwap<Vec<(u64, Arc<CallerCounter>)>>;

/// The lookups since the last sweep.
pub(super) struct LookupTally {
    hasher: RandomState,
    /// A bucket is replaced as a whole, under the lock of `changes`.
    buckets: Vec<CounterBucket>,
    counters: AtomicUsize,
    changes: Mutex<TallyChanges>,
    exists: ServiceCheck,
    new_caller: Notify,
}

/// What only the addition and the removal of counters touch.
struct TallyChanges {
    by_address: [usize; ADDRESS_GROUPS],
    /// Removed counters that a lookup may have found just before.
    retired: Vec<Arc<CallerCounter>>,
    losses: Vec<RecordNoteKind>,
    dropped_client: Option<IpAddr>,
}

struct CallerCounter {
    key: CallerKey,
    count: AtomicU32,
    /// Each open lookup holds a reference.
    open: Arc<()>,
    /// The number of open lookups in the last row, and its time.
    swept_open: AtomicU32,
    swept_at: AtomicU64,
}

/// The result of a sweep.
#[derive(Default)]
pub(super) struct SweptLookups {
    pub(super) rows: Vec<CallerRow>,
    /// The kinds of lookups that found no room, and one of their senders.
    pub(super) losses: Vec<RecordNoteKind>,
    pub(super) dropped_client: Option<IpAddr>,
}

impl LookupTally {
    pub(super) fn new(exists: impl Fn(&str) -> Option<bool> + Send + Sync + 'static) -> Self {
        let empty = Arc::new(Vec::new());
        let changes = TallyChanges {
            by_address: [0; ADDRESS_GROUPS],
            retired: Vec::new(),
            losses: Vec::new(),
            dropped_client: None,
        };
        Self {
            hasher: RandomState::default(),
            buckets: (0..BUCKETS).map(|_| ArcSwap::new(Arc::clone(&empty))).collect(),
            counters: AtomicUsize::new(0),
            changes: Mutex::new(changes),
            exists: Box::new(exists),
            new_caller: Notify::new(),
        }
    }

    /// Counts lookups. With a `count` of 0, a new caller is recorded without adding to the rates.
    pub(super) fn count(&self, used: ServiceUse<&str>, sender: CountedSender<'_>, count: u32) {
        self.with_counter(used, sender, |counter| counter.count.fetch_add(count, Relaxed));
    }

    /// Counts a lookup that lasts until the result is dropped.
    pub(super) fn open(&self, used: ServiceUse<&str>, sender: CountedSender<'_>) -> OpenLookup {
        let open = |counter: &CallerCounter| {
            counter.count.fetch_add(1, Relaxed);
            OpenLookup::new(&counter.open)
        };
        self.with_counter(used, sender, open).unwrap_or_default()
    }

    /// Returns whether a caller has a counter.
    pub(super) fn has(&self, used: ServiceUse<&str>, sender: CountedSender<'_>) -> bool {
        let hash = self.hash(used, sender);
        find(&self.bucket(hash).load(), hash, used, sender).is_some()
    }

    /// Waits until a counter has been added since the last such wait.
    pub(super) async fn new_caller(&self) {
        self.new_caller.notified().await;
    }

    /// Calls `update` with the counter of a caller, unless there is no room for it.
    fn with_counter<T>(
        &self,
        used: ServiceUse<&str>,
        sender: CountedSender<'_>,
        update: impl FnOnce(&CallerCounter) -> T,
    ) -> Option<T> {
        // No service or datacenter has such a name.
        if used.name.is_empty() || used.name.len() > NAME_BYTES_MAX || used.scope.len() > SCOPE_BYTES_MAX {
            return None;
        }
        let hash = self.hash(used, sender);
        let bucket = self.bucket(hash).load();
        if let Some(counter) = find(&bucket, hash, used, sender) {
            return Some(update(counter));
        }
        let counter = self.add_counter(used, sender)?;
        let result = update(&counter);
        self.new_caller.notify_one();
        Some(result)
    }

    fn add_counter(&self, mut used: ServiceUse<&str>, mut sender: CountedSender<'_>) -> Option<Arc<CallerCounter>> {
        let mut changes = self.changes.lock();
        let group = self.address_group(sender.address);
        let counters = self.counters.load(Relaxed);
        if counters >= COUNTERS_MAX / 2 || changes.by_address[group] >= COUNTERS_PER_ADDRESS_MAX {
            let exists = if used.route == UseRoute::UnresolvedQuery { None } else { (self.exists)(used.name) };
            if exists != Some(true) || counters >= COUNTERS_MAX {
                let kind = if exists == Some(false) { RecordNoteKind::DroppedUnknown } else { RecordNoteKind::Dropped };
                if !changes.losses.contains(&kind) {
                    changes.losses.push(kind);
                }
                changes.dropped_client = Some(sender.address);
                return None;
            }
            // The client chooses these freely, and must not fill the reserve with them.
            sender.program = "";
            used.scope = "";
        }

        let hash = self.hash(used, sender);
        let mut bucket = self.bucket(hash).load().to_vec();
        if let Some(counter) = find(&bucket, hash, used, sender) {
            return Some(Arc::clone(counter));
        }
        let counter = Arc::new(CallerCounter::new(used, sender));
        bucket.push((hash, Arc::clone(&counter)));
        self.bucket(hash).store(Arc::new(bucket));
        self.counters.fetch_add(1, Relaxed);
        changes.by_address[group] += 1;
        Some(counter)
    }

    /// Takes the counts, and removes idle counters.
    pub(super) fn sweep(&self, now: Timestamp) -> SweptLookups {
        let mut swept = SweptLookups::default();
        let counters = self.counters.load(Relaxed);
        let retention = if counters > CROWDED_COUNTERS { Duration::ZERO } else { IDLE_RETENTION };
        let buckets = if counters == 0 { &[][..] } else { &self.buckets[..] };
        for bucket in buckets {
            let mut has_idle = false;
            for (_, counter) in bucket.load().iter() {
                swept.rows.extend(counter.take_row(now));
                has_idle |= counter.is_idle(now, retention);
            }
            if has_idle {
                self.retire_idle(bucket, now, retention);
            }
        }

        let mut changes = self.changes.lock();
        let mut retired = std::mem::take(&mut changes.retired);
        swept.losses = std::mem::take(&mut changes.losses);
        swept.dropped_client = changes.dropped_client.take();
        drop(changes);
        retired.retain_mut(|counter| {
            // This is checked first, because a lookup that still has the counter may yet add to it.
            let is_shared = Arc::get_mut(counter).is_none();
            swept.rows.extend(counter.take_row(now));
            is_shared || counter.swept_open.load(Relaxed) > 0
        });
        self.changes.lock().retired.extend(retired);
        swept
    }

    fn retire_idle(&self, bucket: &CounterBucket, now: Timestamp, retention: Duration) {
        let mut changes = self.changes.lock();
        let (idle, kept): (Vec<_>, _) = bucket.load().iter().cloned().partition(|(_, it)| it.is_idle(now, retention));
        bucket.store(Arc::new(kept));
        self.counters.fetch_sub(idle.len(), Relaxed);
        for (_, counter) in idle {
            changes.by_address[self.address_group(counter.key.address)] -= 1;
            changes.retired.push(counter);
        }
    }

    fn bucket(&self, hash: u64) -> &CounterBucket {
        &self.buckets[hash as usize % BUCKETS]
    }

    fn address_group(&self, address: IpAddr) -> usize {
        self.hasher.hash_one(address) as usize % ADDRESS_GROUPS
    }

    /// Ignores the letter case of the names, which resolvers randomize.
    fn hash(&self, used: ServiceUse<&str>, sender: CountedSender<'_>) -> u64 {
        let mut hasher = self.hasher.build_hasher();
        for chunk in used.name.as_bytes().chunks(8).chain(used.scope.as_bytes().chunks(8)) {
            hasher.write_u64(chunk.iter().fold(0, |word, byte| (word << 8) | u64::from(byte.to_ascii_lowercase())));
        }
        (sender.address, sender.program, sender.agent).hash(&mut hasher);
        hasher.finish()
    }
}

impl CallerCounter {
    fn new(used: ServiceUse<&str>, sender: CountedSender<'_>) -> Self {
        let key = CallerKey {
            service: used.name.to_ascii_lowercase().into(),
            address: sender.address,
            route: used.route,
            scope: used.scope.to_ascii_lowercase().into(),
            protocol: sender.protocol.into(),
            program: sender.program.into(),
            agent: sender.agent.into(),
            is_on_agent: sender.is_on_agent,
            origin: sender.origin.into(),
        };
        Self { key, count: 0.into(), open: Arc::default(), swept_open: 0.into(), swept_at: 0.into() }
    }

    fn is_for(&self, used: ServiceUse<&str>, sender: CountedSender<'_>) -> bool {
        let key = &self.key;
        key.service.eq_ignore_ascii_case(used.name)
            && key.scope.eq_ignore_ascii_case(used.scope)
            && (key.route, key.address, key.is_on_agent) == (used.route, sender.address, sender.is_on_agent)
            && [&*key.protocol, &*key.program, &*key.agent, &*key.origin]
                == [sender.protocol, sender.program, sender.agent, sender.origin]
    }

    /// Returns a row if the counter is new, if lookups have come or ended, or if open ones are due to count again.
    fn take_row(&self, now: Timestamp) -> Option<CallerRow> {
        let count = self.count.swap(0, Relaxed);
        let open = u32::try_from(Arc::strong_count(&self.open) - 1).unwrap_or(u32::MAX);
        let swept_at = self.swept_at.load(Relaxed);
        let is_due = swept_at == 0 || (open > 0 && Duration::from_millis(now.0.abs_diff(swept_at)) >= OPEN_RENEWAL);
        if self.swept_open.swap(open, Relaxed) == open && count == 0 && !is_due {
            return None;
        }
        self.swept_at.store(now.0, Relaxed);
        Some(CallerRow { subject: RowSubject::Caller(self.key.clone()), last: now, open, count, is_known: false })
    }

    fn is_idle(&self, now: Timestamp, retention: Duration) -> bool {
        self.swept_open.load(Relaxed) == 0 && now.duration_since(Timestamp(self.swept_at.load(Relaxed))) > retention
    }
}

fn find<'a>(
    bucket: &'a [(u64, Arc<CallerCounter>)],
    hash: u64,
    used: ServiceUse<&str>,
    sender: CountedSender<'_>,
) -> Option<&'a Arc<CallerCounter>> {
    bucket.iter().find(|(known, counter)| *known == hash && counter.is_for(used, sender)).map(|(_, counter)| counter)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn named(name: &str) -> ServiceUse<&str> {
        ServiceUse { name, route: UseRoute::Name, scope: "" }
    }

    fn from(host: u8) -> CountedSender<'static> {
        let address = [10, 0, 0, host].into();
        CountedSender { address, protocol: "DNS", program: "", agent: "a", is_on_agent: false, origin: "" }
    }

    /// Returns the count and the open lookups of each row.
    fn sweep(tally: &LookupTally, seconds: u64) -> Vec<(u32, u32)> {
        tally.sweep(Timestamp(seconds * 1000)).rows.iter().map(|row| (row.count, row.open)).collect()
    }

    #[test]
    fn a_name_has_one_counter_in_any_letter_case() {
        let tally = LookupTally::new(|_| None);
        for name in ["a-long-service-name", "A-Long-Service-NAME"] {
            tally.count(named(name), from(1), 2);
        }
        assert_eq!((sweep(&tally, 1), sweep(&tally, 2)), (vec![(4, 0)], vec![]));
    }

    #[test]
    fn an_open_lookup_stays_current_until_it_ends() {
        let tally = LookupTally::new(|_| None);
        let open = tally.open(named("web"), from(1));
        assert_eq!([1, 2, 31, 7200].map(|at| sweep(&tally, at)), [vec![(1, 1)], vec![], vec![(0, 1)], vec![(0, 1)]]);
        drop(open);
        assert_eq!([7201, 9000].map(|at| sweep(&tally, at)), [vec![(0, 0)], vec![]]);
        assert_eq!(tally.counters.load(Relaxed), 0);
    }

    #[test]
    fn no_lookup_is_lost_while_counters_are_removed() {
        let tally = LookupTally::new(|_| None);
        let mut total = 0;
        std::thread::scope(|scope| {
            let counting = scope.spawn(|| (0..50_000).for_each(|_| tally.count(named("web"), from(1), 1)));
            for hour in 1.. {
                let is_finished = counting.is_finished();
                total += sweep(&tally, hour * 3600).iter().map(|(count, _)| count).sum::<u32>();
                if is_finished {
                    break;
                }
            }
        });
        assert_eq!(total, 50_000);
    }

    #[test]
    fn random_names_leave_room_for_existing_services_and_are_reported() {
        let tally = LookupTally::new(|name| Some(name == "web"));
        for number in 0..=COUNTERS_PER_ADDRESS_MAX {
            tally.count(named(&number.to_string()), from(1), 1);
        }
        tally.count(named("web"), from(1), 1);
        let other = (2..).find(|host| tally.address_group(from(*host).address) != tally.address_group(from(1).address));
        tally.count(named("gone"), from(other.unwrap()), 1);

        let swept = tally.sweep(Timestamp(1));
        assert_eq!(swept.rows.len(), COUNTERS_PER_ADDRESS_MAX + 2);
        assert_eq!((swept.losses, swept.dropped_client), (vec![RecordNoteKind::DroppedUnknown], Some(from(1).address)));
        tally.sweep(Timestamp(2));
        assert_eq!(tally.counters.load(Relaxed), 0);
    }
}
