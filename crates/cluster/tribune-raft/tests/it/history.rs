//! Tests that all servers report the same history across restores and restarts.

use tribune_core::{Authority, ChangeKind, Index, RecordChange};
use tribune_core::{Change, CommandOutcome};
use tribune_history::{HistoryCursor, HistoryFilter, HistoryReadError, PastChange, PastEvent};
use tribune_raft::{Replica, ReplicaStorage};

use crate::harness::cluster::{Cluster, try_propose, until};
use crate::harness::{deregister, propose, put_key, register, start};

/// Everything from the first entry of the log on. Times and names of leaders are each server's own.
fn recorded_changes(replica: &Replica) -> Vec<(HistoryCursor, Index, Option<Change>)> {
    let filter = HistoryFilter::everything(Authority::unrestricted());
    let page = replica.history().read_after(Some(HistoryCursor::default()), &filter, usize::MAX).unwrap();
    let plain = |past: PastChange| match past.event {
        PastEvent::Change(Change::Leader { .. }) | PastEvent::Gap => (past.cursor, past.index, None),
        PastEvent::Change(change) => (past.cursor, past.index, Some(change)),
    };
    page.changes.into_iter().map(plain).collect()
}

#[tokio::test(start_paused = true)]
async fn restore_records_same_diff_on_all_servers() {
    let cluster = Cluster::bootstrap(3).await;
    let leader = cluster.get(cluster.leader().await).clone();
    for command in [register(1, "web"), register(2, "web"), put_key("a", "old")] {
        assert_eq!(try_propose(&leader, command).await, Ok(CommandOutcome::Applied));
    }
    let records: Vec<_> = leader.state().records().collect();
    for command in [deregister(2), put_key("a", "new"), register(3, "web")] {
        assert_eq!(try_propose(&leader, command).await, Ok(CommandOutcome::Applied));
    }
    leader.admin().restore_state(records).await.unwrap();
    let index = leader.state().index();
    let behind = HistoryCursor::behind(index);
    until("all servers have restored it", || cluster.running.values().all(|one| one.history().end() >= behind)).await;

    let expected = recorded_changes(&leader);
    let last: Vec<&Change> =
        expected.iter().filter(|(_, at, _)| *at == index).filter_map(|entry| entry.2.as_ref()).collect();
    let nodes = last.iter().filter_map(|change| match change {
        Change::Node { node, what: kind, .. } => Some((node.as_str(), *kind)),
        _ => None,
    });
    assert_eq!(nodes.collect::<Vec<_>>(), [("node-2", RecordChange::Added), ("node-3", RecordChange::Removed)]);
    assert!(last.iter().any(|change| change.kind() == ChangeKind::Key), "{last:?}");
    for replica in cluster.running.values() {
        assert_eq!(recorded_changes(replica), expected);
    }
    cluster.end().await;
}

#[tokio::test]
async fn history_survives_restart_and_reports_loss() {
    let temp_dir = tempfile::tempdir().unwrap();
    let directory = temp_dir.path().join("raft");
    let storage = ReplicaStorage::Directory(directory.clone());
    let replica = start(&storage).await;
    for number in 0..50 {
        propose(&replica, register(number, "web")).await;
    }
    replica.trigger_snapshot().await.unwrap();
    replica.shutdown().await;
    let before = recorded_changes(&replica);
    assert!(before.len() > 100);

    let replica = start(&storage).await;
    propose(&replica, register(50, "web")).await;
    replica.shutdown().await;
    let after = recorded_changes(&replica);
    assert_eq!(after[..before.len()], before);
    assert!(after.last().unwrap().2.as_ref().unwrap().node().unwrap().as_str() == "node-50");

    std::fs::remove_dir_all(directory.join("history")).unwrap();
    let replica = start(&storage).await;
    propose(&replica, register(51, "web")).await;
    replica.shutdown().await;
    let filter = HistoryFilter::everything(Authority::unrestricted());
    let read = replica.history().read_after(Some(HistoryCursor::default()), &filter, 1);
    assert!(matches!(read, Err(HistoryReadError::Gone { .. })), "{read:?}");
    let known = replica.history().read_after(None, &filter, 100).unwrap();
    assert!(known.changes.len() < 10, "replayed changes were recorded as new");
}
