//! A newest-first search reads only some blocks of a file, and finds what a forward read of whole files does.

use std::fs;
use std::path::Path;

use tribune_core::{ChangeKind, FoldedName, HealthStatus};
use tribune_history::{HistoryFilter, PastEvent};

use crate::{Server, assert_same, everything, instance, segment_files};

/// Returns a server whose first file is closed. Each node has three changes.
fn server_with_files(directory: &Path) -> Server {
    let mut server = Server::in_directory(directory);
    let commands: Vec<_> =
        (0..2000).map(|at| instance(&format!("N{at}"), &format!("s{}", at % 300), HealthStatus::Passing)).collect();
    server.apply(1, &commands, 50);
    assert!(segment_files(directory).len() > 1);
    server
}

fn on_node(name: &str) -> HistoryFilter {
    HistoryFilter { nodes: vec![FoldedName::new(name)], ..everything() }
}

#[test]
fn a_search_by_blocks_equals_a_read_of_whole_files() {
    let directory = tempfile::tempdir().unwrap();
    let server = server_with_files(directory.path());
    for filter in [
        everything(),
        on_node("n700"),
        HistoryFilter { service: Some(FoldedName::new("s7")), ..everything() },
        HistoryFilter { kinds: vec![ChangeKind::Node], ..everything() },
    ] {
        let mut expected = server.history.read_after(None, &filter, 1).unwrap().changes;
        while let Some(last) = expected.last().map(|past| past.cursor)
            && let page = server.history.read_after(Some(last), &filter, 1000).unwrap()
            && !page.changes.is_empty()
        {
            expected.extend(page.changes);
        }
        expected.reverse();
        assert!(!expected.is_empty());
        assert_same(&server.all_before(&filter), &expected);
    }
}

#[test]
fn a_search_reads_only_its_blocks_and_reports_their_damage() {
    let directory = tempfile::tempdir().unwrap();
    let server = server_with_files(directory.path());
    let intact = server.all_before(&on_node("n700"));
    assert_eq!(intact.len(), 3);

    // A read of the whole file ends at the first damaged record.
    let path = &segment_files(directory.path())[0];
    let mut bytes = fs::read(path).unwrap();
    bytes[1000] ^= 1;
    fs::write(path, bytes).unwrap();
    assert_same(&server.all_before(&on_node("n700")), &intact);

    // The damage is in the last block that this search reads, so it must also drop what it has found in the others.
    let filter = HistoryFilter { nodes: ["n0", "n700"].map(FoldedName::new).to_vec(), ..everything() };
    let found = server.all_before(&filter);
    assert_eq!((found.len(), &found[0].event), (4, &PastEvent::Gap));
}
