//! Tests of the history across restarts, file damage, gaps and limits.
#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use tribune_core::{
    Authority, Change, Check, CheckId, Command, HealthStatus, Index, InstanceId, KeyChange, KeySelection, KvKey,
    KvValue, Node, NodeName, Registration, ServiceInstance, ServiceName, State, Timestamp, Versioned,
};
use tribune_history::{
    AppliedChanges, AppliedEntry, History, HistoryConfig, HistoryCursor, HistoryFilter, HistoryPage, HistoryReadError,
    PastChange, PastEvent, StatusSince,
};

mod blocks;
mod outages;
mod purge;

const HOUR: u64 = 3_600_000;

/// A server with its state and its history.
struct Server {
    state: State,
    published: Arc<ArcSwap<State>>,
    history: History,
    config: HistoryConfig,
}

impl Server {
    fn start(config: HistoryConfig) -> Self {
        let published = Arc::<ArcSwap<State>>::default();
        let history = History::open(config.clone(), published.clone(), Timestamp(HOUR)).unwrap();
        tokio::runtime::Builder::new_current_thread().build().unwrap().block_on(history.wait_opened());
        Self { state: State::default(), published, history, config }
    }

    fn in_directory(directory: &Path) -> Self {
        let config = HistoryConfig { directory: Some(directory.to_owned()), ..HistoryConfig::default() };
        Self::start(config)
    }

    /// Restarts the server, which applies its log again from here.
    fn restart(self) -> Self {
        self.history.close();
        Self::start(self.config)
    }

    /// Applies one entry per command, the first at `from`, in batches of this size.
    fn apply(&mut self, from: u64, commands: &[Command], batch: usize) {
        let numbered: Vec<(u64, &Command)> = (from..).zip(commands).collect();
        for batch in numbered.chunks(batch) {
            let mut changes = AppliedChanges::default();
            for (index, command) in batch {
                changes.through = Index(*index);
                changes.time = Timestamp(HOUR + index);
                let applied = self.state.apply(Index(*index), command).changes;
                changes.entries.push(AppliedEntry { index: Index(*index), author: None, changes: applied });
            }
            self.published.store(Arc::new(self.state.clone()));
            self.history.record(changes);
        }
        self.wait_for(from + commands.len() as u64 - 1);
    }

    fn wait_for(&self, through: u64) {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap();
        runtime.block_on(async {
            let until = tokio::time::Instant::now() + Duration::from_secs(20);
            let before = HistoryCursor { index: Index(through), ordinal: u32::MAX };
            self.history.wait(before, until).await;
        });
        assert!(self.history.end() >= HistoryCursor::behind(Index(through)), "{}", self.history.end());
    }

    /// Reads all changes after a cursor, page by page.
    fn all_after(&self, after: Option<HistoryCursor>, filter: &HistoryFilter) -> Vec<PastChange> {
        let mut all = Vec::new();
        let mut after = after;
        loop {
            let page: HistoryPage = self.history.read_after(after, filter, 7).unwrap();
            all.extend(page.changes);
            after = Some(page.cursor);
            if page.is_latest {
                return all;
            }
        }
    }

    fn all_before(&self, filter: &HistoryFilter) -> Vec<PastChange> {
        let mut all = Vec::new();
        let mut before = None;
        loop {
            let page = self.history.read_before(before, filter, 7).unwrap();
            all.extend(page.changes);
            before = page.older;
            if before.is_none() {
                return all;
            }
        }
    }
}

/// Asserts that two servers report the same changes, except for the time at which each applied them.
fn assert_same(seen: &[PastChange], expected: &[PastChange]) {
    let without_time = |past: &PastChange| (past.cursor, past.index, past.event.clone());
    for (at, (seen, expected)) in seen.iter().zip(expected).enumerate() {
        assert_eq!(without_time(seen), without_time(expected), "change {at}");
    }
    assert_eq!(seen.len(), expected.len(), "the numbers of changes differ");
}

fn everything() -> HistoryFilter {
    HistoryFilter::everything(Authority::unrestricted())
}

fn node(name: &str) -> Node {
    Node::new(NodeName::new(name).unwrap(), "10.0.0.1")
}

/// An instance of `service` on `node` with its check.
fn instance(on: &str, service: &str, status: HealthStatus) -> Command {
    let id = InstanceId::new(service).unwrap();
    let check = Check {
        service_id: Some(id.clone()),
        output: "output ".repeat(9).into(),
        ..Check::new(CheckId::new(format!("service:{service}")).unwrap(), "health", status)
    };
    let service = Some(ServiceInstance::new(id, ServiceName::new(service).unwrap()));
    Command::from(Registration { service, checks: vec![check], ..Registration::new(node(on)) })
}

/// Returns commands that flip the status of checks in turn.
fn status_flips(count: usize) -> Vec<Command> {
    let status = |round| if round % 2 == 0 { HealthStatus::Passing } else { HealthStatus::Critical };
    (0..count).map(|at| instance(&format!("n{}", at % 3), &format!("s{}", at % 10), status(at / 30))).collect()
}

/// The largest of the files that hold changes, newest last.
fn segment_files(directory: &Path) -> Vec<PathBuf> {
    let files = fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path());
    let mut files: Vec<_> = files.filter(|path| path.extension().is_some_and(|suffix| suffix == "changes")).collect();
    files.sort();
    files
}

#[test]
fn cursors_are_independent_of_batching() {
    let directory = tempfile::tempdir().unwrap();
    let commands = status_flips(400);
    let mut one = Server::in_directory(directory.path());
    let mut other = Server::start(HistoryConfig::default());
    one.apply(1, &commands, 1);
    other.apply(1, &commands, 37);

    let seen = one.all_after(None, &everything());
    let expected = other.all_after(None, &everything());
    assert_same(&seen, &expected);
    assert!(seen.len() > 400, "{}", seen.len());

    for past in &seen {
        // A client that resumes on another server gets exactly the remaining changes.
        let rest = seen.iter().filter(|later| later.cursor > past.cursor).count();
        assert_eq!(other.all_after(Some(past.cursor), &everything()).len(), rest);
    }
}

#[test]
fn replay_after_restart_records_no_duplicates() {
    let directory = tempfile::tempdir().unwrap();
    let commands = status_flips(300);
    let mut server = Server::in_directory(directory.path());
    server.apply(1, &commands[..200], 10);
    let before = server.all_after(None, &everything());
    let mut server = server.restart();
    assert_same(&server.all_after(None, &everything()), &before);
    server.apply(1, &commands, 33);
    let after = server.all_after(None, &everything());
    assert_same(&after[..before.len()], &before);
    let mut whole = Server::start(HistoryConfig::default());
    whole.apply(1, &commands, 1);
    assert_same(&after, &whole.all_after(None, &everything()));
}

#[test]
fn large_replay_creates_no_gap() {
    let directory = tempfile::tempdir().unwrap();
    let mut server = Server::in_directory(directory.path());
    server.apply(1, &status_flips(100), 10);

    let before = server.all_after(None, &everything());
    let mut server = server.restart();
    let key = KvKey::new("large").unwrap();
    let value = Some((&KvValue::from(vec![7; 16 << 10])).into());
    let change = Change::Key { key, what: KeyChange::Written, session: None, flags: 0, value, previous: None };
    let heavy = |index| {
        let entries = vec![AppliedEntry { index: Index(index), author: None, changes: vec![change.clone(); 8192] }];
        AppliedChanges { through: Index(index), time: Timestamp(HOUR), entries }
    };
    let batches: Vec<_> = (1..20).map(heavy).collect();
    batches.into_iter().for_each(|batch| server.history.record(batch));
    server.apply(101, &status_flips(1), 1);
    assert_same(&server.all_after(None, &everything())[..before.len()], &before);
}

#[test]
fn torn_segment_is_recovered_and_completed_from_the_log() {
    let commands = status_flips(100);
    let mut whole = Server::start(HistoryConfig::default());
    whole.apply(1, &commands, 1);

    for cut in [1, 9, 200, 1000] {
        let directory = tempfile::tempdir().unwrap();
        let mut server = Server::in_directory(directory.path());
        server.apply(1, &commands, 10);
        server.history.close();
        let file = segment_files(directory.path()).pop().unwrap();
        let length = fs::metadata(&file).unwrap().len();
        fs::OpenOptions::new().write(true).open(&file).unwrap().set_len(length - cut).unwrap();
        let mut server = Server::in_directory(directory.path());
        server.apply(1, &commands, 10);
        println!("cut by {cut}");
        assert_same(&server.all_after(None, &everything()), &whole.all_after(None, &everything()));
    }
}

#[test]
fn only_a_foreign_snapshot_creates_a_gap() {
    let directory = tempfile::tempdir().unwrap();
    let commands = status_flips(60);
    let mut server = Server::in_directory(directory.path());
    server.apply(1, &commands[..20], 10);
    let seen = server.all_after(None, &everything()).pop().unwrap().cursor;
    let mut server = server.restart();
    server.history.note_replaced_state(Index(20), Timestamp(HOUR));
    server.apply(21, &commands[20..21], 1);
    assert!(server.history.read_after(Some(seen), &everything(), 9).is_ok(), "nothing is missing");

    server.history.note_replaced_state(Index(40), Timestamp(2 * HOUR));
    server.apply(41, &commands[40..], 1);
    let gone = |server: &Server| match server.history.read_after(Some(seen), &everything(), 9) {
        Err(HistoryReadError::Gone { oldest }) => oldest,
        other => panic!("{other:?}"),
    };
    let oldest = gone(&server);
    assert_eq!(oldest, HistoryCursor::behind(Index(40)));

    let known = server.all_after(Some(oldest), &everything());
    assert!(known.first().is_some_and(|first| first.index == Index(41)));
    let backwards = server.all_before(&everything());
    let gap = backwards.iter().position(|past| past.event == PastEvent::Gap).unwrap();
    assert_eq!(gap, known.len());
    assert!(backwards.len() > gap + 1, "changes before the gap stay readable");

    let server = server.restart();
    assert_eq!(gone(&server), oldest);
    assert_same(&server.all_before(&everything()), &backwards);
}

#[test]
fn retention_enforces_size_and_age_limits() {
    let directory = tempfile::tempdir().unwrap();
    let config = HistoryConfig {
        directory: Some(directory.path().to_owned()),
        bytes_max: 64 << 10,
        age_max: Duration::from_secs(3600),
    };
    let mut server = Server::start(config);
    server.apply(1, &status_flips(3000), 10);

    let stored = || segment_files(directory.path()).iter().map(|file| fs::metadata(file).unwrap().len()).sum::<u64>();
    assert!((16 << 10..=64 << 10).contains(&stored()), "{} bytes", stored());

    let gone = server.history.read_after(Some(HistoryCursor::default()), &everything(), 9);
    let Err(HistoryReadError::Gone { oldest }) = gone else { panic!("{gone:?}") };
    let all = server.all_after(None, &everything());
    assert_same(&all, &server.all_after(Some(oldest), &everything()));
    assert!(all.len() > 50 && all.last().unwrap().index == Index(3000));

    let mut backwards = server.all_before(&everything());
    backwards.reverse();
    assert_same(&backwards, &all);
    // Batches are ten milliseconds apart, and the first that is retained may be incomplete.
    let check_retained_since = |server: &Server| {
        let since = server.history.read_before(None, &everything(), 1).unwrap().retained_since.unwrap();
        let first = server.all_after(None, &everything())[0].time;
        assert!((first.0 - 10..=first.0).contains(&since.0), "{since:?} is not just before {first:?}");
    };
    check_retained_since(&server);

    let much_later = Timestamp(10 * HOUR);
    server.history.record(AppliedChanges { through: Index(3001), time: much_later, entries: Vec::new() });
    server.wait_for(3001);
    assert_eq!(segment_files(directory.path()).len(), 1);
    check_retained_since(&server);
    let server = server.restart();
    assert!(server.all_after(None, &everything()).len() < all.len());
    check_retained_since(&server);
}

#[test]
fn filters_match_across_segments() {
    let directory = tempfile::tempdir().unwrap();
    let config =
        HistoryConfig { directory: Some(directory.path().to_owned()), bytes_max: 4 << 20, ..HistoryConfig::default() };
    let mut server = Server::start(config);
    let mut commands = status_flips(1000);
    commands.insert(500, instance("rare", "Single", HealthStatus::Critical));
    server.apply(1, &commands, 10);
    assert!(segment_files(directory.path()).len() > 5);

    let everywhere = server.all_after(None, &everything());
    let matching = |filter: &HistoryFilter| {
        let found = server.all_after(None, filter);
        let mut backwards = server.all_before(filter);
        backwards.reverse();
        assert_same(&found, &backwards);
        let is_match = |past: &&PastChange| matches!(&past.event, PastEvent::Change(change) if filter.matches(change));
        let expected: Vec<_> = everywhere.iter().filter(is_match).cloned().collect();
        assert_same(&found, &expected);
        found.len()
    };

    let folded = |name| ServiceName::new(name).unwrap().folded();
    assert_eq!(matching(&HistoryFilter { service: Some(folded("SINGLE")), ..everything() }), 2);
    assert_eq!(matching(&HistoryFilter { nodes: vec![folded("rare")], ..everything() }), 3);
    assert!(matching(&HistoryFilter { kinds: vec![tribune_core::ChangeKind::Node], ..everything() }) == 4);

    let key = KeySelection::One(KvKey::new("none").unwrap());
    assert_eq!(matching(&HistoryFilter { key: Some(key), ..everything() }), 0);
    let late = HistoryFilter { not_before: Some(Timestamp(HOUR + 990)), ..everything() };
    assert!(server.all_after(None, &late).iter().all(|past| past.time >= Timestamp(HOUR + 990)));
    assert_eq!(server.all_after(None, &late).len(), server.all_before(&late).len());
}

#[test]
fn status_time_outlives_history_retention() {
    let directory = tempfile::tempdir().unwrap();
    let config =
        HistoryConfig { directory: Some(directory.path().to_owned()), bytes_max: 32 << 10, ..HistoryConfig::default() };
    let mut server = Server::start(config);
    let critical = instance("ill", "web", HealthStatus::Critical);
    server.apply(1, std::slice::from_ref(&critical), 1);
    server.apply(2, &status_flips(2000), 10);

    let Command::Register(critical) = critical else { panic!("a registration") };
    let name = NodeName::new("ill").unwrap();
    let stored = |value: Check| Versioned { value, created: Index(1), modified: Index(1) };
    let check = stored(critical.checks[0].clone());
    let since = |server: &Server| server.history.since(&name, &check, Timestamp(0));
    assert_eq!(since(&server), StatusSince::At(Timestamp(HOUR + 1)));

    let is_recorded =
        |past: &PastChange| matches!(&past.event, PastEvent::Change(Change::Check { node, .. }) if *node == name);
    assert!(!server.all_after(None, &everything()).iter().any(is_recorded));
    let mut server = server.restart();
    assert_eq!(since(&server), StatusSince::At(Timestamp(HOUR + 1)));

    let other = Check { status: HealthStatus::Passing, ..critical.checks[0].clone() };
    assert!(matches!(server.history.since(&name, &stored(other.clone()), Timestamp(0)), StatusSince::Before(_)));
    // A status change that is not recorded yet.
    let new = Versioned { modified: Index(9000), ..stored(other) };
    assert_eq!(server.history.since(&name, &new, Timestamp(7)), StatusSince::At(Timestamp(7)));
    server.state = State::default();
    server.apply(2002, &[instance("x", "y", HealthStatus::Passing)], 1);
    server.history.note_replaced_state(Index(2010), Timestamp(5 * HOUR));
    server.wait_for(2010);
    assert_eq!(since(&server), StatusSince::Before(Timestamp(5 * HOUR)), "the new state does not have it");
}

#[test]
fn status_times_are_checkpointed_lazily_and_survive_a_crash() {
    let directory = tempfile::tempdir().unwrap();
    let config =
        HistoryConfig { directory: Some(directory.path().to_owned()), bytes_max: 32 << 10, ..HistoryConfig::default() };
    let mut server = Server::start(config.clone());
    let critical = instance("ill", "web", HealthStatus::Critical);
    let Command::Register(registration) = &critical else { panic!("a registration") };
    let check = Versioned { value: registration.checks[0].clone(), created: Index(1), modified: Index(1) };
    let mut next = 1;
    let mut apply = |commands: &[Command]| {
        server.apply(next, commands, 10);
        // Once a later no-op entry is recorded, all file writes have finished.
        server.apply(next + commands.len() as u64, std::slice::from_ref(&critical), 1);
        next += commands.len() as u64 + 1;
    };
    apply(std::slice::from_ref(&critical));

    let first = segment_files(directory.path()).remove(0);
    let mut commands = status_flips(2000).into_iter();
    while segment_files(directory.path()).len() < 3 {
        apply(&[commands.next().unwrap()]);
    }
    assert!(!directory.path().join("status-times").exists());

    while first.exists() {
        assert!(segment_files(directory.path()).len() < 16, "the segment count would trigger a checkpoint");
        apply(&[commands.next().unwrap()]);
    }
    let crashed = Server::start(config);
    assert_eq!(
        crashed.history.since(&registration.node.name, &check, Timestamp(0)),
        StatusSince::At(Timestamp(HOUR + 1))
    );
}

/// Changes from the state machine are recorded promptly and never block it.
#[test]
fn sixty_thousand_changes_per_second_are_recorded() {
    let directory = tempfile::tempdir().unwrap();
    let mut server = Server::in_directory(directory.path());
    let commands = status_flips(30_000);
    let mut batches = Vec::new();
    for (at, commands) in commands.chunks(300).enumerate() {
        let entries = commands.iter().zip(at as u64 * 300 + 1..).map(|(command, index)| AppliedEntry {
            index: Index(index),
            author: None,
            changes: server.state.apply(Index(index), command).changes,
        });
        let entries: Vec<_> = entries.collect();
        batches.push(AppliedChanges { through: entries.last().unwrap().index, time: Timestamp(HOUR), entries });
    }

    let count: usize = batches.iter().flat_map(|batch| &batch.entries).map(|entry| entry.changes.len()).sum();
    let started = std::time::Instant::now();
    batches.into_iter().for_each(|batch| server.history.record(batch));
    let submit_duration = started.elapsed();
    server.wait_for(30_000);
    println!("{count} changes: handed over in {submit_duration:?}, recorded in {:?}", started.elapsed());
    assert!(server.history.read_after(None, &everything(), 1).is_ok(), "nothing was dropped");
}
