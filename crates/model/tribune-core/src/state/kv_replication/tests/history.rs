//! Sources that lose a part of their history, and the keys that end with a session.

use std::time::Duration;

use super::*;
use crate::kv_replication::{KvCopy, KvCopyPosition, KvResumption, KvSourceRequest, KvSourceSummary};
use crate::session::{Session, SessionBehavior, SessionChange, SessionId};

impl Sites {
    fn stored(&self) -> KvCopy {
        self.copy.kv_copy(&key(PREFIX)).unwrap().clone()
    }

    fn summary(&self) -> KvSourceSummary {
        let request = KvSourceRequest { to: &site("dc2"), prefix: &key(PREFIX), log: "log", wants_checksum: true };
        self.source.kv_source_summary(request).unwrap()
    }

    fn resumption(&self) -> KvResumption {
        self.copy.resume_kv_copy(&self.stored(), &self.stored().position, &self.summary())
    }

    /// Returns whether the next page leads to the checksum of the source.
    fn is_next_page_right(&self) -> bool {
        self.copy.kv_checksum_after(&self.stored(), &self.page().unwrap()).ok() == self.summary().checksum
    }

    /// Lets a new session of the source acquire a key.
    fn lock(&mut self, name: &str, behavior: SessionBehavior) -> SessionId {
        let id = SessionId::new(&format!("c0477fcc-d9d7-9872-067c-{:012}", self.source.index().0)).unwrap();
        let session = Session::new(id.clone(), crate::NodeName::new("dc3/n").unwrap());
        let session = Session { behavior, ttl: Some(Duration::from_secs(10)), is_remote: true, ..session };
        run(&mut self.source, Command::Session(Box::new(SessionChange::Create(session))));
        assert_eq!(self.write_with(name, KvPutMode::Acquire(id.clone())), CommandOutcome::Applied);
        id
    }

    fn write_with(&mut self, name: &str, mode: KvPutMode) -> CommandOutcome {
        write(&mut self.source, KvChange::Put(KvPut { key: key(name), value: Default::default(), flags: 0, mode }))
    }
}

/// Returns sites that both have two keys, and the source as it was with only the first.
fn with_backup() -> (Sites, State) {
    let mut sites = Sites::new();
    write(&mut sites.source, put("config/a", "1"));
    let backup = sites.source.clone();
    write(&mut sites.source, put("config/b", "1"));
    sites.catch_up();
    (sites, backup)
}

#[test]
fn a_restored_source_freezes_the_copy_while_their_keys_differ() {
    let (mut sites, backup) = with_backup();
    assert_eq!(sites.resumption(), KvResumption::Equal);
    restore(&mut sites.source, &backup);
    assert_eq!(sites.resumption(), KvResumption::Freeze);
    write(&mut sites.source, put("config/b", "2"));
    assert_eq!(sites.resumption(), KvResumption::Freeze);
    write(&mut sites.source, put("config/b", "1"));
    assert_eq!(sites.resumption(), KvResumption::Equal);

    write(&mut sites.source, put("config/c", "1"));
    assert_eq!(sites.resumption(), KvResumption::Freeze);
    sites.apply(sites.stored().page_moving_to(KvCopyPosition::REPLACEABLE));
    assert_eq!(sites.resumption(), KvResumption::List);
}

#[test]
fn a_restored_copy_follows_unless_its_source_was_restored_since() {
    let (mut sites, backup) = with_backup();
    let page = sites.page().unwrap();
    let revision = sites.stored().revision;
    change(&mut sites.copy, KvReplicationChange::Copy { prefix: key(PREFIX), revision, page, at: Timestamp(50_000) });
    let of_copy = sites.copy.clone();
    restore(&mut sites.copy, &of_copy);
    restore(&mut sites.source, &backup);
    for (seconds, expected) in [(49, KvResumption::List), (50, KvResumption::Freeze)] {
        sites.source.restored.seconds = seconds;
        assert_eq!(sites.resumption(), expected);
    }
}

#[test]
fn a_checksum_finds_a_source_that_was_rolled_back_and_has_passed_its_old_index() {
    let (mut sites, backup) = with_backup();
    write(&mut sites.source, put("config/c", "1"));
    assert!(sites.is_next_page_right());

    sites.source = backup;
    assert_eq!(sites.resumption(), KvResumption::Freeze);
    lose_tombstones(&mut sites.source);
    write(&mut sites.source, put("config/c", "1"));
    assert_eq!(sites.resumption(), KvResumption::Continue);
    assert!(!sites.is_next_page_right());

    sites.apply(sites.stored().page_moving_to(KvCopyPosition::DIVERGED));
    assert_eq!(sites.resumption(), KvResumption::Freeze);
    assert_eq!(keys(&sites.copy).len(), 2);
}

#[test]
fn starting_over_makes_room_for_keys_that_replace_later_ones() {
    let mut sites = Sites::new();
    let value = "x".repeat(15_000);
    write(&mut sites.source, put("config/z", &value));
    sites.catch_up();
    write(&mut sites.source, delete("config/z"));
    write(&mut sites.source, put("config/a", &value));
    assert_eq!(sites.apply(sites.page().unwrap()), refused(KvReplicationRefusal::Page(KvCopyFailure::TooLarge)));

    sites.apply(sites.stored().page_starting_over(sites.summary().position.epoch));
    assert!(keys(&sites.copy).contains_key("config/z"));
    sites.catch_up();
}

#[test]
fn a_copy_has_the_keys_that_end_with_a_session() {
    let mut sites = Sites::new();
    let released = sites.lock("config/a", SessionBehavior::Delete);
    let destroyed = sites.lock("config/b", SessionBehavior::Delete);
    sites.lock("config/c", SessionBehavior::Delete);
    sites.lock("config/d", SessionBehavior::Release);
    sites.catch_up();
    assert_eq!(Vec::from_iter(sites.stored().session_keys), ["config/a", "config/b", "config/c"].map(key));

    sites.write_with("config/a", KvPutMode::Release(released));
    run(&mut sites.source, Command::Session(Box::new(SessionChange::Destroy(destroyed))));
    sites.catch_up();
    assert_eq!(Vec::from_iter(sites.stored().session_keys), [key("config/c")]);
    assert_eq!(sites.resumption(), KvResumption::Equal);
}

#[test]
fn session_keys_survive_a_snapshot_and_change_nothing_that_servers_compare() {
    let mut sites = Sites::new();
    let session = sites.lock("config/leader", SessionBehavior::Delete);
    sites.copy = State::default();
    let KvReplicationChange::Add { subscription, .. } = add(PREFIX, false) else { unreachable!() };
    let subscription = KvSubscription { bytes_max: 1 << 20, ..subscription };
    change(&mut sites.copy, KvReplicationChange::Add { subscription, may_replace: false });
    for number in 0..280 {
        sites.write_with(&format!("config/{number}"), KvPutMode::Acquire(session.clone()));
    }

    // An older server does not decode the field.
    let mut older = sites.copy.clone();
    while sites.stored().completed_at.is_none() {
        change(&mut older, sites.command(KvCopyPage { session_keys: Vec::new(), ..sites.page().unwrap() }));
        sites.step();
    }
    assert_eq!(sites.stored().session_keys.len(), 281);
    assert_eq!(State::from_records(sites.copy.records()).as_ref(), Ok(&sites.copy));
    assert!(older.records_without_tombstones().eq(sites.copy.records_without_tombstones()));
}
