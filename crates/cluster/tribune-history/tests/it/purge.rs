//! Purging the values of keys, from memory and from files.

use std::fs;
use std::path::Path;
use std::sync::Arc;

use tribune_core::{
    Change, ChangedValue, Command, Index, KeySelection, KvChange, KvKey, KvPut, KvPutMode, State, Timestamp,
};
use tribune_history::{HistoryConfig, PastEvent};

use crate::{HOUR, Server, everything};

/// Enough writes to fill several segments.
const WRITES: usize = 100;

fn start(directory: Option<&Path>) -> Server {
    let directory = directory.map(Path::to_owned);
    let mut server = Server::start(HistoryConfig { directory, bytes_max: 1 << 20, ..HistoryConfig::default() });
    let mut commands = Vec::new();
    for number in 0..WRITES / 2 {
        commands.push(put("app/password", &format!("hunter{number}")));
        commands.push(put("other", &format!("harmless{number}")));
    }
    server.apply(1, &commands, 7);
    server
}

fn put(key: &str, value: &str) -> Command {
    let key = KvKey::new(key).unwrap();
    Command::Kv(Box::new(KvChange::Put(KvPut {
        key,
        value: value.as_bytes().into(),
        flags: 0,
        mode: KvPutMode::Always,
    })))
}

fn purge_password() -> Command {
    Command::PurgeHistory(KeySelection::One(KvKey::new("app/password").unwrap()))
}

/// Returns the number of changes to keys that still have their values, and the number of purged ones.
fn count_kept_and_purged(server: &Server) -> (usize, usize) {
    let mut counts = (0, 0);
    for past in server.all_before(&everything()) {
        match past.event {
            PastEvent::Change(Change::Key { value: Some(ChangedValue::PURGED), .. }) => counts.1 += 1,
            PastEvent::Change(Change::Key { .. }) => counts.0 += 1,
            _ => {}
        }
    }
    counts
}

fn any_file_has(directory: &Path, text: &str) -> bool {
    let mut files = fs::read_dir(directory).unwrap().map(|entry| fs::read(entry.unwrap().path()).unwrap());
    files.any(|bytes| String::from_utf8_lossy(&bytes).contains(text))
}

#[test]
fn a_purge_keeps_the_changes_and_the_values_of_other_keys() {
    for command in [purge_password(), Command::PurgeHistory(KeySelection::Below("app/".into()))] {
        let mut server = start(None);
        server.apply(101, &[command, put("app/password", "later")], 2);
        assert_eq!(count_kept_and_purged(&server), (WRITES / 2 + 1, WRITES / 2));
    }
}

#[test]
fn a_purge_reaches_every_file() {
    let directory = tempfile::tempdir().unwrap();
    let mut server = start(Some(directory.path()));
    assert!(any_file_has(directory.path(), "hunter"));

    server.apply(101, &[put("app/password", "hunter-last"), purge_password(), put("other", "later")], 3);
    assert!(!any_file_has(directory.path(), "hunter"));
    let server = server.restart();
    assert_eq!(count_kept_and_purged(&server), (WRITES / 2 + 1, WRITES / 2 + 1));
    assert_eq!(server.all_after(Some(Default::default()), &everything()).len(), WRITES + 3);
}

#[test]
fn a_snapshot_purges_all_values_only_if_it_skips_a_purge() {
    let directory = tempfile::tempdir().unwrap();
    let mut server = start(Some(directory.path()));
    server.apply(101, &[purge_password()], 1);
    let install_snapshot = |server: &Server, index| {
        server.published.store(Arc::new(State::from_records(server.state.records()).unwrap()));
        server.history.note_replaced_state(Index(index), Timestamp(HOUR));
        server.wait_for(index);
    };
    install_snapshot(&server, 200);
    assert_eq!(count_kept_and_purged(&server), (WRITES / 2, WRITES / 2));

    server.state.apply(Index(201), &Command::PurgeHistory(KeySelection::Below("other".into())));
    install_snapshot(&server, 300);
    assert_eq!(count_kept_and_purged(&server), (0, WRITES));
    assert!(!any_file_has(directory.path(), "harmless"));
}
