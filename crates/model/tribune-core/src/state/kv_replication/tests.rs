//! A source and a destination, connected without a network.

mod history;

use std::collections::BTreeMap;

use crate::federation::FederationChange;
use crate::kv::{KvChange, KvKey, KvPut, KvPutMode, KvRefusal};
use crate::kv_replication::{
    KvCopiedValue, KvCopyFailure, KvCopyPage, KvGrant, KvOrigin, KvReplicationChange, KvReplicationRefusal,
    KvSubscription,
};
use crate::split_mix::SplitMix64;
use crate::state::topic::TOMBSTONES_MAX;
use crate::state::{RestoreMark, State};
use crate::txn::{Transaction, TxnOp};
use crate::{Command, CommandOutcome, CommandRefusal, DatacenterName, Index, Timestamp};

const PREFIX: &str = "config/";
/// Three small keys fill a page.
const PAGE_BYTES: u64 = 700;

type Keys = BTreeMap<String, Vec<u8>>;

fn key(text: &str) -> KvKey {
    KvKey::new(text).unwrap()
}

fn site(name: &str) -> DatacenterName {
    DatacenterName::new(name).unwrap()
}

fn run(state: &mut State, command: Command) -> CommandOutcome {
    state.apply(Index(state.index().0 + 1), &command).outcome
}

fn change(state: &mut State, change: KvReplicationChange) -> CommandOutcome {
    run(state, Command::KvReplication(Box::new(change)))
}

fn put(name: &str, value: &str) -> KvChange {
    KvChange::Put(KvPut { key: key(name), value: value.as_bytes().into(), flags: 7, mode: KvPutMode::Always })
}

fn delete(name: &str) -> KvChange {
    KvChange::Delete { key: key(name), only_at: None }
}

fn write(state: &mut State, change: KvChange) -> CommandOutcome {
    run(state, Command::Kv(Box::new(change)))
}

fn keys(state: &State) -> Keys {
    let entries = state.keys.entries_under(PREFIX);
    entries.map(|entry| (entry.value.key.to_string(), entry.value.value.as_bytes().to_vec())).collect()
}

fn allow(prefix: &str, origin: u64) -> KvReplicationChange {
    KvReplicationChange::Allow(KvGrant { prefix: key(prefix), to: site("dc2") }, KvOrigin(origin))
}

fn add(prefix: &str, may_replace: bool) -> KvReplicationChange {
    let subscription =
        KvSubscription { prefix: key(prefix), source: site("dc1"), origin: KvOrigin(1), bytes_max: 20_000 };
    KvReplicationChange::Add { subscription, may_replace }
}

fn refused(refusal: KvReplicationRefusal) -> CommandOutcome {
    CommandOutcome::Refused(CommandRefusal::KvReplication(refusal))
}

fn restore(state: &mut State, backup: &State) {
    let at = Index(state.index().0.max(backup.index().0) + 1);
    let mut restored = State::from_records(backup.records().map(|record| record.rebased_to(at))).unwrap();
    restored.take_over_from(state, RestoreMark { at, ..RestoreMark::default() });
    *state = restored;
}

/// Deletes so many keys outside the prefix that the tombstones within it are gone.
fn lose_tombstones(state: &mut State) {
    let puts = (0..=TOMBSTONES_MAX).map(|number| TxnOp::Kv(put(&format!("other/{number}"), "")));
    run(state, Command::Transaction(Box::new(Transaction(puts.collect()))));
    write(state, KvChange::DeleteTree("other/".into()));
    assert_eq!(state.keys.tombstones.floor, state.index());
}

struct Sites {
    source: State,
    copy: State,
}

impl Sites {
    fn new() -> Self {
        let mut sites = Self { source: State::default(), copy: State::default() };
        change(&mut sites.source, allow(PREFIX, 1));
        change(&mut sites.copy, add(PREFIX, false));
        sites
    }

    fn page(&self) -> Result<KvCopyPage, KvCopyFailure> {
        let position = &self.copy.kv_copy(&key(PREFIX)).unwrap().position;
        self.source.kv_copy_page(&site("dc2"), &key(PREFIX), position, "log", PAGE_BYTES)
    }

    fn command(&self, page: KvCopyPage) -> KvReplicationChange {
        let revision = self.copy.kv_copy(&key(PREFIX)).unwrap().revision;
        KvReplicationChange::Copy { prefix: key(PREFIX), revision, page, at: Timestamp(1) }
    }

    fn apply(&mut self, page: KvCopyPage) -> CommandOutcome {
        let command = self.command(page);
        change(&mut self.copy, command)
    }

    /// Copies one page, and returns whether it was complete.
    fn step(&mut self) -> bool {
        let page = self.page().unwrap();
        let is_complete = page.is_complete();
        assert_eq!(self.apply(page), CommandOutcome::Applied);
        is_complete
    }

    fn catch_up(&mut self) {
        assert!((0..100).any(|_| self.step()), "the copy does not end");
        assert_eq!(keys(&self.copy), keys(&self.source));
    }
}

#[test]
fn readers_see_only_states_that_the_source_has_had() {
    for seed in 0..60 {
        let mut random = SplitMix64(seed);
        let mut below = |bound: u64| random.next_u64() % bound;
        let mut sites = Sites::new();
        let mut shown = Keys::new();
        let mut backups = (sites.source.clone(), sites.copy.clone());
        for round in 0..200 {
            match below(40) {
                0..20 => {
                    let mut operations = Vec::new();
                    for _ in 0..=below(6) {
                        // The names share prefixes, and some are outside the replicated one.
                        let name = format!("{}{:b}", ["config/", "config/a", "config"][below(3) as usize], below(12));
                        let value = round.to_string();
                        operations.push(TxnOp::Kv(if below(3) == 0 { delete(&name) } else { put(&name, &value) }));
                    }
                    run(&mut sites.source, Command::Transaction(Box::new(Transaction(operations))));
                }
                20 => backups = (sites.source.clone(), sites.copy.clone()),
                21 => restore(&mut sites.source, &backups.0),
                22 => {
                    restore(&mut sites.copy, &backups.1);
                    shown = keys(&sites.copy);
                }
                23 => sites.copy = State::from_records(sites.copy.records()).unwrap(),
                24 if seed < 2 => lose_tombstones(&mut sites.source),
                _ => {
                    if sites.step() {
                        shown = keys(&sites.source);
                    }
                }
            }
            assert_eq!(keys(&sites.copy), shown, "seed {seed}, round {round}");
        }
        sites.catch_up();
        let bytes: usize = keys(&sites.copy).iter().map(|(name, value)| 256 + name.len() + value.len()).sum();
        assert_eq!(sites.copy.kv_copy(&key(PREFIX)).unwrap().bytes, bytes as u64);
        assert_eq!(sites.copy.key_count(), keys(&sites.copy).len());
        assert!(sites.copy.kv_replication.staged.is_empty());
    }
}

#[test]
fn a_page_has_only_the_changes_until_tombstones_are_gone() {
    let mut sites = Sites::new();
    for number in 0..20 {
        write(&mut sites.source, put(&format!("config/{number}"), "old"));
    }
    sites.catch_up();
    assert!(sites.page().unwrap().is_heartbeat());

    write(&mut sites.source, put("config/3", "new"));
    write(&mut sites.source, delete("config/4"));
    let new = KvCopiedValue { value: b"new".as_slice().into(), flags: 7 };
    assert_eq!(sites.page().unwrap().changes, [(key("config/3"), Some(new)), (key("config/4"), None)]);

    let unchanged = sites.copy.keys.index_of_key(&key("config/5"));
    lose_tombstones(&mut sites.source);
    // A restart forgets the deletions that have no common tombstone.
    sites.source = State::from_records(sites.source.records()).unwrap();
    assert!(sites.page().unwrap().is_listing);
    sites.catch_up();
    assert_eq!(sites.copy.keys.index_of_key(&key("config/5")), unchanged);
}

#[test]
fn unrelated_deletions_cause_no_listing() {
    let mut sites = Sites::new();
    change(&mut sites.source, allow("other/", 1));
    for number in 10..30 {
        write(&mut sites.source, put(&format!("config/{number}"), "old"));
    }
    sites.catch_up();
    lose_tombstones(&mut sites.source);
    assert!(sites.page().unwrap().is_heartbeat());

    for number in [11, 13, 15, 17, 19] {
        write(&mut sites.source, delete(&format!("config/{number}")));
    }
    write(&mut sites.source, put("config/12", "new"));
    write(&mut sites.source, put("config/13", "again"));
    lose_tombstones(&mut sites.source);
    write(&mut sites.source, delete("config/16"));
    let mut sent = Vec::new();
    while sites.page().is_ok_and(|page| !page.is_heartbeat()) {
        sent.extend(sites.page().unwrap().changes.into_iter().map(|(key, _)| key.as_str()[PREFIX.len()..].to_owned()));
        sites.step();
    }
    assert_eq!(sent, ["11", "12", "13", "15", "16", "17", "19"]);
    sites.catch_up();
}

#[test]
fn the_removal_of_a_large_tree_reaches_a_copy_of_a_part_of_it() {
    for (large, is_listing) in [("cache/", false), ("config/large/", true)] {
        let mut sites = Sites::new();
        write(&mut sites.source, put("config/a", "old"));
        sites.catch_up();
        let puts = (0..=TOMBSTONES_MAX).map(|number| TxnOp::Kv(put(&format!("{large}{number}"), "")));
        run(&mut sites.source, Command::Transaction(Box::new(Transaction(puts.collect()))));
        write(&mut sites.source, KvChange::DeleteTree("c".into()));
        assert_eq!(sites.page().unwrap().is_listing, is_listing, "{large}");
        sites.catch_up();
    }
}

#[test]
fn a_new_empty_source_deletes_nothing() {
    let mut sites = Sites::new();
    write(&mut sites.source, put("config/a", "1"));
    sites.catch_up();

    sites.source = State::default();
    assert_eq!(sites.page(), Err(KvCopyFailure::NotAllowed));
    change(&mut sites.source, allow(PREFIX, 2));
    let page = sites.page().unwrap();
    assert_eq!(sites.apply(page), refused(KvReplicationRefusal::Page(KvCopyFailure::OtherOrigin)));
    assert_eq!(keys(&sites.copy).len(), 1);
}

#[test]
fn a_grant_covers_its_prefix_for_its_datacenter_until_it_is_revoked() {
    let mut source = Sites::new().source;
    assert!(source.kv_origin_for(&site("dc2"), &key("config/part/")).is_ok());
    assert!(source.kv_origin_for(&site("dc2"), &key("config")).is_err());
    assert!(source.kv_origin_for(&site("dc3"), &key(PREFIX)).is_err());

    change(&mut source, KvReplicationChange::Revoke(KvGrant { prefix: key(PREFIX), to: site("dc2") }));
    assert_eq!(source.kv_origin_for(&site("dc2"), &key(PREFIX)), Err(KvCopyFailure::NotAllowed));
    // The origin stays, so the copy resumes.
    change(&mut source, allow(PREFIX, 2));
    assert_eq!(source.kv_origin_for(&site("dc2"), &key(PREFIX)), Ok(KvOrigin(1)));
    assert_eq!(change(&mut source, allow(PREFIX, 3)), CommandOutcome::Unchanged);
}

#[test]
fn a_removed_datacenter_loses_its_grants() {
    let mut source = Sites::new().source;
    run(&mut source, FederationChange::Remove(site("dc3")).into());
    assert_eq!(source.kv_grants().count(), 1);
    run(&mut source, FederationChange::Remove(site("dc2")).into());
    assert_eq!(source.kv_grants().count(), 0);
}

#[test]
fn a_hostile_page_changes_nothing() {
    let mut sites = Sites::new();
    write(&mut sites.copy, put("own", "1"));
    let empty = sites.page().unwrap();
    let value = |bytes: usize| Some(KvCopiedValue { value: vec![0; bytes].into(), flags: 0 });
    let with = |changes| KvCopyPage { changes, ..empty.clone() };
    let pages = [
        (with(vec![(key("config/a"), value(1)), (key("own"), None)]), KvCopyFailure::InvalidPage),
        (with(vec![(key("config"), value(1))]), KvCopyFailure::InvalidPage),
        (with(vec![(key("config/a"), value(1)), (key("config/a"), None)]), KvCopyFailure::InvalidPage),
        (KvCopyPage { after: Some(key("a")), ..empty.clone() }, KvCopyFailure::InvalidPage),
        (with(vec![(key("config/a"), value(20_000))]), KvCopyFailure::TooLarge),
        (
            KvCopyPage { until: Some(key("config/a")), ..with(vec![(key("config/a"), value(20_000))]) },
            KvCopyFailure::TooLarge,
        ),
    ];
    for (page, failure) in pages {
        let before = (sites.copy.keys.clone(), sites.copy.kv_replication.clone());
        assert_eq!(sites.apply(page), refused(KvReplicationRefusal::Page(failure)));
        assert_eq!((sites.copy.keys.clone(), sites.copy.kv_replication.clone()), before);
    }
}

#[test]
fn a_page_with_too_many_changes_is_not_decoded() {
    let empty = Sites::new().page().unwrap();
    for (count, is_decoded) in [(65_536, true), (65_537, false)] {
        let page = KvCopyPage { changes: vec![(key("a"), None); count], ..empty.clone() };
        let decoded = rmp_serde::from_slice::<KvCopyPage>(&rmp_serde::to_vec_named(&page).unwrap());
        assert_eq!(decoded.is_ok(), is_decoded, "{count} changes");
    }
}

#[test]
fn a_page_in_flight_does_not_outlive_its_copy() {
    let mut sites = Sites::new();
    let in_flight = sites.command(sites.page().unwrap());
    change(&mut sites.copy, KvReplicationChange::Remove(key(PREFIX)));
    assert_eq!(write(&mut sites.copy, put("config/a", "taken over")), CommandOutcome::Applied);
    assert_eq!(change(&mut sites.copy, in_flight.clone()), refused(KvReplicationRefusal::Superseded));
    change(&mut sites.copy, add(PREFIX, true));
    assert_eq!(change(&mut sites.copy, in_flight), refused(KvReplicationRefusal::Superseded));
}

#[test]
fn local_writes_are_refused_with_the_source() {
    let mut copy = Sites::new().copy;
    let trees = ["", "conf", "config/", "config/a/"].map(|prefix| KvChange::DeleteTree(prefix.into()));
    for attempt in [put("config/a", ""), put("config/", ""), delete("config/absent")].into_iter().chain(trees) {
        let command = Command::Kv(Box::new(attempt.clone()));
        assert!(!copy.is_certain_change(&command), "{attempt:?}");
        let CommandOutcome::Refused(CommandRefusal::Kv { why, .. }) = run(&mut copy, command) else {
            panic!("{attempt:?} was accepted");
        };
        assert_eq!(why, KvRefusal::Replicated { prefix: key(PREFIX), source: site("dc1") });

        let transaction = Transaction(vec![TxnOp::Kv(put("own", "")), TxnOp::Kv(attempt)]);
        assert!(matches!(run(&mut copy, Command::Transaction(Box::new(transaction))), CommandOutcome::Refused(_)));
    }
    assert_eq!(copy.key_count(), 0);
    assert_eq!(write(&mut copy, put("config", "")), CommandOutcome::Applied);
}

#[test]
fn adding_refuses_existing_keys_overlaps_and_cycles() {
    let mut sites = Sites::new();
    assert_eq!(change(&mut sites.copy, add(PREFIX, false)), CommandOutcome::Unchanged);
    let overlap = refused(KvReplicationRefusal::Overlap { prefix: key(PREFIX), from: site("dc1") });
    for attempt in [add("conf", true), add("config/a/", true), allow("conf", 5)] {
        assert_eq!(change(&mut sites.copy, attempt), overlap);
    }

    write(&mut sites.source, put("config/a", "1"));
    assert_eq!(change(&mut sites.source, add("config/a", false)), refused(KvReplicationRefusal::HasKeys));
    assert_eq!(change(&mut sites.source, add("config/a", true)), CommandOutcome::Applied);
    assert_eq!(sites.page(), Err(KvCopyFailure::SourceIsCopy));
}

/// Replaces `state` with an import that has only these keys.
fn import_keys(state: &mut State, names: &[&str]) {
    let mut in_consul = State::default();
    for name in names {
        write(&mut in_consul, put(name, "written in Consul"));
    }
    let mut records = in_consul.records().collect();
    state.complete_import(&mut records);
    restore(state, &State::from_records(records).unwrap());
}

#[test]
fn a_copy_and_its_grant_outlast_an_import_from_consul() {
    let mut sites = Sites::new();
    for number in 0..10 {
        write(&mut sites.source, put(&format!("config/{number}"), "old"));
    }
    assert!(!sites.step(), "some keys are staged");
    import_keys(&mut sites.source, &["config/a", "config/b"]);
    import_keys(&mut sites.copy, &["config/local"]);

    assert!(matches!(write(&mut sites.copy, put("config/c", "")), CommandOutcome::Refused(_)));
    assert_eq!(sites.copy.kv_replication.staged_bytes(), 0);
    sites.catch_up();
    let size = ("config/a".len() + "written in Consul".len() + 256) as u64;
    assert_eq!(sites.copy.kv_copy(&key(PREFIX)).unwrap().bytes, 2 * size);
}

#[test]
fn a_source_sends_nothing_while_consul_is_in_charge() {
    let mut sites = Sites::new();
    let idle = sites.source.takeover().idle();
    run(&mut sites.source, Command::SetTakeover(idle));
    assert_eq!(sites.page(), Err(KvCopyFailure::Unreachable));
}
