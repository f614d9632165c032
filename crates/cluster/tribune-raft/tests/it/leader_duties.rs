//! A leader's duty runs once per term, and its decisions never reach another term.

use std::future::pending;
use std::sync::Arc;

use futures::future::BoxFuture;
use parking_lot::Mutex;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;
use tribune_core::CommandOutcome;
use tribune_raft::{Error, LeaderDuty, LeaderTerm, Replica};

use crate::harness::cluster::{Cluster, id, until};
use crate::harness::{holds, register};

/// What a [`RecordingDuty`] does after it has recorded its term.
#[derive(Clone, Copy)]
enum DutyBehavior {
    Continues,
    Returns,
    Panics,
}

struct RecordingDuty {
    behavior: DutyBehavior,
    terms: Mutex<Vec<LeaderTerm>>,
    calls: Mutex<Vec<&'static str>>,
    stop: CancellationToken,
}

impl LeaderDuty for RecordingDuty {
    fn lead<'a>(&'a self, term: &'a LeaderTerm) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            self.terms.lock().push(term.clone());
            self.calls.lock().push("lead");
            match self.behavior {
                DutyBehavior::Continues => pending().await,
                DutyBehavior::Returns => {}
                DutyBehavior::Panics => panic!("the duty has a bug"),
            }
        })
    }

    fn step_down(&self) -> BoxFuture<'_, ()> {
        Box::pin(async { self.calls.lock().push("step down") })
    }
}

impl RecordingDuty {
    fn start(replica: &Replica, behavior: DutyBehavior) -> (Arc<Self>, JoinHandle<()>) {
        let stop = CancellationToken::new();
        let duty = Arc::new(Self { behavior, terms: Mutex::default(), calls: Mutex::default(), stop });
        let replica = replica.clone();
        let running = duty.clone();
        (duty, tokio::spawn(async move { replica.run_duty(&*running, &running.stop).await }))
    }

    async fn wait_for(&self, calls: &[&str]) {
        until(&format!("the duty has had the calls {calls:?}"), || *self.calls.lock() == calls).await;
    }

    fn term(&self, position: usize) -> LeaderTerm {
        self.terms.lock()[position].clone()
    }
}

#[tokio::test(start_paused = true)]
async fn propose_as_leader_rejects_stale_term() {
    let cluster = Cluster::bootstrap(3).await;
    let old = cluster.leader().await;
    let new = cluster.follower().await;
    let (of_old, _) = RecordingDuty::start(cluster.get(old), DutyBehavior::Continues);
    let (of_new, _) = RecordingDuty::start(cluster.get(new), DutyBehavior::Continues);
    of_old.wait_for(&["lead"]).await;
    assert!(of_new.calls.lock().is_empty());

    cluster.get(old).admin().transfer_leader(Some(&id(new))).await.unwrap();
    of_old.wait_for(&["lead", "step down"]).await;
    of_new.wait_for(&["lead"]).await;
    let ended = of_old.term(0);
    assert_eq!(ended.propose(register(1, "web")).await, Err(Error::Deposed(ended.number())));
    assert_eq!(of_new.term(0).propose(register(2, "web")).await, Ok(CommandOutcome::Applied));
    assert!(!holds(&cluster.get(new).state(), 1) && holds(&cluster.get(new).state(), 2));

    // A server that leads again does not revive its earlier term.
    cluster.get(new).admin().transfer_leader(Some(&id(old))).await.unwrap();
    of_old.wait_for(&["lead", "step down", "lead"]).await;
    assert_eq!(ended.propose(register(1, "web")).await, Err(Error::Deposed(ended.number())));
    cluster.end().await;
}

#[tokio::test(start_paused = true)]
async fn a_deposed_leader_changes_no_membership_through_its_successor() {
    let cluster = Cluster::bootstrap(3).await;
    let old = cluster.leader().await;
    let new = cluster.follower().await;
    let (of_old, _) = RecordingDuty::start(cluster.get(old), DutyBehavior::Continues);
    let (of_new, _) = RecordingDuty::start(cluster.get(new), DutyBehavior::Continues);
    of_old.wait_for(&["lead"]).await;
    cluster.get(old).admin().transfer_leader(Some(&id(new))).await.unwrap();
    of_new.wait_for(&["lead"]).await;

    let ended = of_old.term(0);
    assert_eq!(ended.admin().remove_server(&id(old)).await, Err(Error::Deposed(ended.number()).into()));
    assert_eq!(cluster.get(new).cluster().servers.len(), 3);
    assert_eq!(of_new.term(0).admin().remove_server(&id(old)).await, Ok(()));
    cluster.end().await;
}

#[tokio::test(start_paused = true)]
async fn a_duty_that_returns_rests_until_its_term_ends() {
    let cluster = Cluster::bootstrap(3).await;
    let leader = cluster.get(cluster.leader().await);
    let (duty, task) = RecordingDuty::start(leader, DutyBehavior::Returns);
    duty.wait_for(&["lead"]).await;
    duty.term(0).propose(register(1, "web")).await.unwrap();
    assert!(*duty.calls.lock() == ["lead"] && !task.is_finished());

    duty.stop.cancel();
    task.await.unwrap();
    assert_eq!(*duty.calls.lock(), ["lead", "step down"]);
    cluster.end().await;
}

#[tokio::test(start_paused = true)]
async fn a_duty_without_a_quorum_writes_nothing_and_ends_with_raft() {
    let cluster = Cluster::bootstrap(2).await;
    let leader = cluster.get(cluster.leader().await);
    let (duty, task) = RecordingDuty::start(leader, DutyBehavior::Continues);
    duty.wait_for(&["lead"]).await;

    cluster.get(cluster.follower().await).shutdown().await;
    assert!(duty.term(0).propose(register(1, "web")).await.is_err());
    assert!(!holds(&leader.state(), 1));

    leader.shutdown().await;
    task.await.unwrap();
    assert_eq!(*duty.calls.lock(), ["lead", "step down"]);
}

#[tokio::test(start_paused = true)]
async fn a_panic_of_a_duty_reaches_the_owner_of_its_task() {
    let cluster = Cluster::bootstrap(1).await;
    let (_, task) = RecordingDuty::start(cluster.get(cluster.leader().await), DutyBehavior::Panics);
    assert!(task.await.unwrap_err().is_panic());
    cluster.end().await;
}
