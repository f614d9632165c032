//! Scenarios for the injected faults that the simulation does not detect (see `Fault::found_by`). A fault affects the
//! whole process, so it is planted only in a child process.

use std::process::{Command, Output};
use std::time::Duration;

use crate::harness;
use crate::harness::cluster::{Cluster, id, try_propose, until};
use crate::harness::{holds, propose, register};
use tribune_core::state::SnapshotRecord;
use tribune_core::{CommandOutcome, FoldedName, ReadConsistency, SessionChange, Topic};
use tribune_raft::faults::{Fault, FaultFinder};
use tribune_raft::{ClusterAdminError, Config, Error, RaftMethod};

const FAULT: &str = "TRIBUNE_PLANTED_FAULT";

fn run(scenario: &str, fault: Option<Fault>) -> Output {
    let mut command = Command::new(std::env::current_exe().unwrap());
    command.args(["--include-ignored", "--exact", &format!("faults::{scenario}"), "--nocapture"]);
    command.env(FAULT, fault.map_or_else(|| "none".to_owned(), |fault| format!("{fault:?}")));
    command.output().unwrap()
}

/// The scenario passes as it is and fails with the fault.
fn check(scenario: &str, fault: Fault) {
    let text = |output: &Output| String::from_utf8_lossy(&output.stderr).into_owned();
    let sound = run(scenario, None);
    assert!(sound.status.success(), "{}", text(&sound));
    let faulty = run(scenario, Some(fault));
    assert!(!faulty.status.success(), "{fault:?} was not found by {scenario}");
    let found = text(&faulty);
    assert!(found.contains("FOUND"), "{scenario} fails for another reason: {found}");
}

/// Plants the fault that the parent process has named. Without one, the scenario tests the unchanged server.
fn plant_requested_fault() {
    if let Ok(name) = std::env::var(FAULT)
        && let Some(fault) = Fault::from_name(&name)
    {
        fault.plant();
    }
}

#[test]
#[ignore = "slow; run .ci/run"]
fn planted_faults_are_found_in_their_scenarios() {
    if std::env::var(FAULT).is_ok() {
        return;
    }
    std::thread::scope(|threads| {
        for fault in Fault::ALL {
            if let FaultFinder::Scenario(scenario) = fault.found_by() {
                threads.spawn(move || check(scenario, fault));
            }
        }
    });
}

#[tokio::test(start_paused = true)]
async fn lost_proposal_response_is_not_retried() {
    plant_requested_fault();
    let cluster =
        Cluster::bootstrap_with(3, |config| Config { rpc_hold_timeout: Duration::from_millis(800), ..config }).await;
    let follower = cluster.get(cluster.follower().await);
    let before = cluster.network.call_count(RaftMethod::Propose);
    cluster.network.drop_responses(RaftMethod::Propose, 1);
    let outcome = try_propose(follower, register(7, "web")).await;
    assert!(matches!(outcome, Err(Error::Unknown(_))), "FOUND: a lost response returned {outcome:?}");
    assert_eq!(cluster.network.call_count(RaftMethod::Propose), before + 1, "FOUND: it was sent again");
    cluster.end().await;
}

#[tokio::test(start_paused = true)]
async fn restore_increases_topic_index() {
    plant_requested_fault();
    let cluster = Cluster::bootstrap(1).await;
    propose(cluster.get(1), register(1, "web")).await;
    let records: Vec<SnapshotRecord> = cluster.get(1).admin().save_state().await.unwrap().state.records().collect();
    propose(cluster.get(1), register(2, "web")).await;
    let web = Topic::Service(FoldedName::new("web"));
    let before = cluster.get(1).state().index_of(&web);
    cluster.get(1).admin().restore_state(records).await.unwrap();
    let after = cluster.get(1).state().index_of(&web);
    assert!(after > before, "FOUND: the index fell from {before} to {after}");
    cluster.end().await;
}

/// A vote must survive a restart, or the server could vote twice in one term.
#[tokio::test(start_paused = true)]
async fn vote_survives_restart() {
    plant_requested_fault();
    let mut cluster = Cluster::bootstrap(3).await;
    let leader = cluster.leader().await;
    propose(cluster.get(leader), register(1, "web")).await;

    let follower = cluster.follower().await;
    until("the term of the leader", || cluster.get(follower).cluster().term == cluster.get(leader).cluster().term)
        .await;
    let term = cluster.get(follower).cluster().term;

    // Isolate the follower, so that it cannot learn the term from a peer.
    for other in (1..=3).filter(|other| *other != follower) {
        cluster.network.cut_link(&id(follower), &id(other));
    }

    cluster.kill(follower).await;
    let again = cluster.start(follower).await;
    let known = again.cluster().term;
    assert!(known >= term, "FOUND: voted in term {term}, but restarted in term {known}");
    cluster.end().await;
}

/// Once a leadership transfer starts, the old leader must not serve lease reads.
#[tokio::test(start_paused = true)]
async fn leader_transfer_revokes_lease() {
    plant_requested_fault();
    let cluster = Cluster::bootstrap(3).await;

    for round in 0..5 {
        let old = cluster.leader().await;
        let new = (1..=3).find(|number| *number != old).unwrap();
        let third = (1..=3).find(|number| ![old, new].contains(number)).unwrap();
        propose(cluster.get(old), register(round * 10, "web")).await;
        until("the other server catches up", || holds(&cluster.get(new).state(), round * 10)).await;

        // After that, the old leader receives no further messages.
        tokio::time::sleep(Duration::from_secs(1)).await;
        cluster.network.cut_one_way(&id(new), &id(old));
        cluster.network.cut_one_way(&id(third), &id(old));

        let admin = cluster.get(old).admin();
        let new_id = id(new);
        let handing_over = tokio::spawn(async move { admin.transfer_leader(Some(&new_id)).await });
        until("the other leads", || cluster.get(new).cluster().is_leader).await;
        propose(cluster.get(new), register(round * 10 + 1, "web")).await;

        let reading = cluster.get(old).read(ReadConsistency::Default);
        if let Ok(Ok(state)) = tokio::time::timeout(Duration::from_millis(50), reading).await {
            assert!(holds(&state, round * 10 + 1), "FOUND: a default read misses an acknowledged write");
        }

        cluster.network.clear_faults();
        // The outcome of the transfer is irrelevant.
        let _ = handing_over.await;
    }
    cluster.end().await;
}

/// An isolated leader must not serve lease reads once another server could be leader.
#[tokio::test(start_paused = true)]
async fn isolated_leader_serves_no_stale_default_read() {
    plant_requested_fault();
    let cluster = Cluster::bootstrap(3).await;
    let old = cluster.leader().await;
    propose(cluster.get(old), register(1, "web")).await;

    let others: Vec<usize> = (1..=3).filter(|number| *number != old).collect();
    others.iter().for_each(|other| cluster.network.cut_link(&id(old), &id(*other)));
    let new = cluster.leader_among(&others).await;
    propose(cluster.get(new), register(2, "web")).await;

    let reading = cluster.get(old).read(ReadConsistency::Default);
    if let Ok(Ok(state)) = tokio::time::timeout(Duration::from_millis(50), reading).await {
        assert!(holds(&state, 2), "FOUND: a default read misses an acknowledged write");
    }
    cluster.end().await;
}

/// A vote may only be taken from a server if those that are left with one can agree without it.
#[tokio::test(start_paused = true)]
async fn demotion_that_breaks_quorum_is_rejected() {
    plant_requested_fault();
    let mut cluster =
        Cluster::bootstrap_with(3, |config| Config { rpc_hold_timeout: Duration::from_millis(800), ..config }).await;
    let leader = cluster.leader().await;
    let others: Vec<usize> = (1..=3).filter(|number| *number != leader).collect();
    cluster.kill(others[0]).await;

    // Once the leader detects the failure, the quorum depends on the other follower.
    tokio::time::sleep(Duration::from_secs(1)).await;
    let refused = cluster.get(leader).admin().demote_voter(&id(others[1])).await;
    let written = try_propose(cluster.get(leader), register(1, "web")).await;
    assert_eq!(written, Ok(CommandOutcome::Applied), "FOUND: the quorum was lost: {refused:?}");
    assert!(matches!(refused, Err(ClusterAdminError::BreaksQuorum(_))), "{refused:?}");
    cluster.end().await;
}

/// Regression: a proposal that assigned session timing to the leader of a future term stopped all sessions from
/// expiring.
#[tokio::test(start_paused = true)]
async fn lease_command_with_wrong_term_is_rejected() {
    plant_requested_fault();
    let cluster = Cluster::bootstrap(3).await;
    let leader = cluster.leader().await;
    let follower = cluster.follower().await;
    let term = cluster.get(leader).cluster().term;
    let keep = |term| harness::change_sessions(SessionChange::KeepLeases { term });
    assert_eq!(propose(cluster.get(leader), keep(term)).await, CommandOutcome::Applied);

    // A rejection has no log entry, so a follower responds without waiting for replication.
    until("the follower catches up", || cluster.get(follower).state().lease_term() == term).await;
    for claimed in [term - 1, term + 1, u64::MAX] {
        for server in [leader, follower] {
            let outcome = propose(cluster.get(server), keep(claimed)).await;
            assert!(!outcome.is_change(), "FOUND: a command of term {claimed} was accepted in term {term}");
            assert_eq!(cluster.get(server).state().lease_term(), term);
        }
    }
    cluster.end().await;
}

/// Once a follower has shown a write, no default read may show the state before it.
#[tokio::test(start_paused = true)]
async fn default_read_waits_for_slow_apply_on_leader() {
    plant_requested_fault();
    let cluster = Cluster::bootstrap(3).await;
    let leader = cluster.get(cluster.leader().await);
    let follower = cluster.get(cluster.follower().await);
    propose(leader, register(1, "web")).await;
    leader.delay_applying(Duration::from_millis(200));

    let read_twice = async {
        until("the write at the follower", || holds(&follower.state(), 2)).await;
        assert!(!holds(&leader.state(), 2), "the leader has not applied the write yet");
        let state = leader.read(ReadConsistency::Default).await.unwrap();
        assert!(holds(&state, 2), "FOUND: a default read went back in time");
    };
    tokio::join!(propose(leader, register(2, "web")), read_twice);
    cluster.end().await;
}
