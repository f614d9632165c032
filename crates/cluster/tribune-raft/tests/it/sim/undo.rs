//! A client that writes a key at the newest leader and then reads and deletes it at a leader that has been replaced.
//!
//! The old leader does not have the key, so to it the deletion looks like a write that changes nothing.

use std::rc::Rc;
use std::time::Duration;

use tokio::task::JoinSet;
use tribune_core::{Authority, Command, CommandOutcome, KvChange, KvKey, ReadConsistency};

use crate::harness::put_key;
use crate::sim::simulation::Simulation;

/// Time between two attempts. A lease that is wrong may be so for only a few heartbeats.
const ATTEMPT_INTERVAL: Duration = Duration::from_millis(25);

/// Attempts that may wait at once.
const ATTEMPTS_MAX: usize = 32;

/// Makes attempts whenever two servers consider themselves the leader, until the faults end.
pub(crate) async fn run_client(simulation: Rc<Simulation>) {
    let mut attempts = JoinSet::new();
    for number in 0.. {
        if simulation.are_faults_over() {
            break;
        }
        tokio::time::sleep(ATTEMPT_INTERVAL).await;
        while let Some(ended) = attempts.try_join_next() {
            ended.unwrap();
        }
        if let [old, .., new] = simulation.leaders()[..]
            && attempts.len() < ATTEMPTS_MAX
        {
            attempts.spawn_local(write_and_undo(simulation.clone(), format!("undo/{number}"), new, old));
        }
    }
    attempts.join_all().await;
}

/// Promise: once a write is acknowledged, a read shows it, and deleting it is never reported as a no-op.
async fn write_and_undo(simulation: Rc<Simulation>, key: String, new: usize, old: usize) {
    let (Some(writer), Some(deleter)) = (simulation.server(new), simulation.server(old)) else { return };
    let anyone = Authority::unrestricted();
    if writer.propose(&anyone, put_key(&key, "")).await.is_err() {
        return;
    }

    let key = KvKey::new(key.as_str()).unwrap();
    // Default reads assume a running clock.
    if !simulation.is_suspended(old) {
        let Ok(state) = deleter.read(ReadConsistency::Default).await else { return };
        if state.view(&anyone).kv_entry(&key).is_none() {
            simulation.expect(Err(format!("BROKEN: a read on server {old} misses {key}, written on server {new}")));
        }
    }

    let delete = Command::Kv(Box::new(KvChange::Delete { key: key.clone(), only_at: None }));
    if deleter.propose(&anyone, delete).await == Ok(CommandOutcome::Unchanged) {
        simulation.expect(Err(format!("BROKEN: server {old} acknowledged the deletion of {key} without deleting it")));
    }
}
