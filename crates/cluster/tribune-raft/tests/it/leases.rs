//! A leader's lease can be wrong. No write may depend on it, and a restart must not make it wrong.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use tokio::time::{Instant, sleep, timeout};
use tribune_core::{
    Authority, Command, CommandOutcome, KvChange, KvKey, KvPut, KvPutMode, KvValue, ReadConsistency, SessionChange,
};
use tribune_raft::{ClusterAdminError, Error, LeaderService, RaftMethod};

use crate::harness::cluster::{Cluster, id, try_propose, until};
use crate::harness::{change_sessions, create_session, propose, put_key, register, session_id};

/// Stands in for session renewals.
struct Echo;

impl LeaderService for Echo {
    fn handle(&self, request: Bytes) -> BoxFuture<'_, Result<Bytes, String>> {
        Box::pin(async move { Ok(request) })
    }
}

fn acquire(session: u32) -> Command {
    let key = KvKey::new("lock").unwrap();
    let mode = KvPutMode::Acquire(session_id(session));
    Command::Kv(Box::new(KvChange::Put(KvPut { key, value: KvValue::default(), flags: 0, mode })))
}

fn delete(key: &str) -> Command {
    Command::Kv(Box::new(KvChange::Delete { key: KvKey::new(key).unwrap(), only_at: None }))
}

#[tokio::test(start_paused = true)]
async fn a_leader_with_a_suspended_clock_decides_no_write() {
    let cluster = Cluster::bootstrap(3).await;
    let old = cluster.leader().await;
    let suspended = cluster.get(old);
    suspended.set_leader_service(Arc::new(Echo));
    for command in [register(1, "web"), create_session(1, 1), create_session(2, 1), acquire(1), put_key("k", "old")] {
        assert_eq!(propose(suspended, command).await, CommandOutcome::Applied);
    }
    assert!(suspended.call_leader(Bytes::new()).await.is_ok());
    let others: Vec<_> = (1..=3).filter(|number| *number != old).collect();
    others.iter().for_each(|other| cluster.network.cut_link(&id(old), &id(*other)));
    suspended.suspend_lease_clock(true);

    let new = cluster.get(cluster.leader_among(&others).await);
    let destroy = change_sessions(SessionChange::Destroy(session_id(1)));
    for command in [put_key("k", "new"), put_key("added", ""), destroy, acquire(2)] {
        assert_eq!(propose(new, command).await, CommandOutcome::Applied);
    }
    assert!(suspended.read(ReadConsistency::Default).await.is_ok(), "the old leader still trusts its lease");

    // Two no-ops, a lock that its holder acquires again, and a rejection: as the old leader sees it.
    for command in [put_key("k", "old"), delete("added"), acquire(1), acquire(2)] {
        let outcome = try_propose(suspended, command.clone()).await;
        assert!(matches!(outcome, Err(Error::NoLeader(_))), "{command:?}: {outcome:?}");
    }
    assert!(matches!(suspended.call_leader(Bytes::new()).await, Err(Error::NoLeader(_))));
    assert!(matches!(suspended.admin().remove_server("unknown").await, Err(ClusterAdminError::NoLeader(_))));
    cluster.end().await;
}

/// A caller that has given up on a write corrects it with another. That one must not be taken for a no-op.
#[tokio::test(start_paused = true)]
async fn a_write_is_not_decided_ahead_of_an_entry_in_the_log() {
    let cluster = Cluster::bootstrap(3).await;
    cluster.network.set_round_trip(Duration::from_millis(2));
    for key in ["through-leader", "through-follower"] {
        let leader = cluster.get(cluster.leader().await);
        let entry_point = if key == "through-leader" { leader } else { cluster.get(cluster.follower().await) };
        assert_eq!(propose(entry_point, put_key(key, "wanted")).await, CommandOutcome::Applied);

        // The entry stays uncommitted for a while, although the followers confirm their leader.
        cluster.network.drop_responses(RaftMethod::AppendEntries, 2);
        let abandoned = timeout(Duration::from_millis(1), try_propose(leader, put_key(key, "abandoned"))).await;
        assert!(abandoned.is_err(), "{abandoned:?}");
        propose(entry_point, put_key(key, "wanted")).await;

        propose(leader, put_key("later", key)).await;
        let state = leader.confirmed_state().await.unwrap();
        let stored =
            state.view(&Authority::unrestricted()).kv_entry(&KvKey::new(key).unwrap()).unwrap().value.value.clone();
        assert_eq!(stored, KvValue::from(b"wanted".to_vec()), "{key}");
    }
    cluster.end().await;
}

#[tokio::test(start_paused = true)]
async fn restarted_follower_withholds_vote_during_lease() {
    let mut cluster = Cluster::bootstrap(3).await;
    let lease = Duration::from_millis(260);
    // The candidate's attempts come at random times, so the restart is repeated at different moments.
    for round in 0..10 {
        let leader = cluster.leader().await;
        let restarted = cluster.follower().await;
        let candidate = 6 - leader - restarted;
        sleep(Duration::from_millis(300)).await;
        cluster.network.cut_link(&id(leader), &id(candidate));
        sleep(Duration::from_millis(1000 + 37 * round)).await;
        cluster.network.cut_link(&id(leader), &id(restarted));
        cluster.kill(restarted).await;
        let killed = Instant::now();
        cluster.start(restarted).await;
        cluster.leader_among(&[candidate, restarted]).await;
        assert!(killed.elapsed() >= lease, "a leader was elected after {:?} of simulated time", killed.elapsed());
        cluster.network.clear_faults();
    }
    cluster.end().await;
}

/// A paused leader accepts writes until it learns of its successor, which then removes them from its log.
#[tokio::test(start_paused = true)]
async fn a_write_that_the_next_leader_discards_is_sent_to_it() {
    let cluster = Cluster::bootstrap(3).await;
    let old = cluster.leader().await;
    propose(cluster.get(old), register(0, "web")).await;
    let others: Vec<_> = (1..=3).filter(|number| *number != old).collect();
    others.iter().for_each(|other| cluster.network.cut_link(&id(old), &id(*other)));
    let writes = futures::future::join_all((1..4).map(|number| try_propose(cluster.get(old), register(number, "web"))));
    let heal = async {
        cluster.leader_among(&others).await;
        cluster.network.clear_faults();
    };
    let (outcomes, ()) = tokio::join!(writes, heal);
    assert_eq!(outcomes, vec![Ok(CommandOutcome::Applied); 3]);
    cluster.end().await;
}

/// With five servers, an entry that one leader has discarded can be committed by the next.
#[tokio::test(start_paused = true)]
async fn a_discarded_write_that_is_committed_after_all_is_not_sent_again() {
    let mut cluster = Cluster::bootstrap(5).await;
    let old = cluster.leader().await;
    propose(cluster.get(old), register(0, "web")).await;
    sleep(Duration::from_millis(300)).await;

    let [holder, second, third, fourth] = [0, 1, 2, 3].map(|step| (old + step) % 5 + 1);
    let network = cluster.network.clone();
    network.partition_network(&[&id(old), &id(holder)], &[&id(second), &id(third), &id(fourth)]);
    let replica = cluster.get(old).clone();
    let term = replica.cluster().term;
    let write = try_propose(&replica, put_key("k", "once"));
    let elections = async {
        // Only `second` can win. Its links are cut while the votes travel, so its first entry reaches only the old
        // leader.
        network.cut_link(&id(third), &id(fourth));
        network.set_delay(Duration::from_millis(20)..Duration::from_millis(20));
        until("the votes", || [third, fourth].iter().all(|voter| cluster.get(*voter).cluster().term > term)).await;
        network.partition_network(&[&id(second)], &[&id(third), &id(fourth)]);
        network.cut_link(&id(old), &id(holder));
        network.restore_link(&id(old), &id(second));
        until("the second leader", || replica.cluster().leader.is_some_and(|leader| leader.id == id(second))).await;
        sleep(Duration::from_millis(300)).await;
        cluster.kill(second).await;
        [third, fourth].iter().for_each(|other| network.restore_link(&id(holder), &id(*other)));
        cluster.leader_among(&[holder, third, fourth]).await;
        network.clear_faults();
    };

    let (outcome, ()) = tokio::join!(write, elections);
    assert!(matches!(outcome, Err(Error::Unknown(_))), "{outcome:?}");
    assert_eq!(propose(cluster.get(holder), put_key("k", "once")).await, CommandOutcome::Unchanged);
    cluster.end().await;
}
