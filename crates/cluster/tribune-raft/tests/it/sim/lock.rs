//! A lock workload: clients take turns holding a lock, each time with a new session. Occasionally the holder's session
//! is destroyed.

use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use rand::RngExt;
use rand::rngs::StdRng;
use tribune_core::{
    Authority, Command, CommandOutcome, CommandRefusal, KvChange, KvKey, KvPut, KvPutMode, KvRefusal, KvValue,
    ReadConsistency, Registration, SessionChange, SessionId, State,
};
use tribune_raft::Replica;

use crate::harness::{self, change_sessions, node, session_id};
use crate::sim::oracle::Violation;
use crate::sim::simulation::Simulation;

const KEY: &str = "lock";
/// The node that all sessions belong to.
const NODE: u32 = 9;
/// Number of attempts to acquire the lock per turn.
const ATTEMPTS: u32 = 20;

/// The oracle for the lock.
#[derive(Debug, Default)]
pub(crate) struct LockOracle {
    /// The certain holder: its acquisition was acknowledged, and no release has started.
    holder: Option<SessionId>,
    /// Sessions whose destruction has started.
    ended: BTreeSet<SessionId>,
    sessions: u32,
    pub(crate) turns: u32,
}

impl LockOracle {
    /// Invariant: there is one holder at a time. Returns whether `session` is the certain holder.
    fn acquired(&mut self, session: &SessionId) -> Result<bool, Violation> {
        if self.ended.contains(session) {
            return Ok(false);
        }
        if let Some(holder) = &self.holder {
            return Err(format!("BROKEN: {holder} and {session} both hold the lock"));
        }
        self.holder = Some(session.clone());
        self.turns += 1;
        Ok(true)
    }

    /// Must be called before any request that destroys a session or releases its lock.
    fn ends(&mut self, session: &SessionId) {
        self.holder.take_if(|holder| holder == session);
        self.ended.insert(session.clone());
    }

    /// Invariant: a read shows the session that holds the lock both before and after it.
    fn check_read(&self, before: Option<&SessionId>, found: Option<&SessionId>) -> Result<(), Violation> {
        match before {
            Some(holder) if self.holder.as_ref() == before && found != before => {
                Err(format!("BROKEN: {holder} holds the lock, but a read shows {found:?}"))
            }
            _ => Ok(()),
        }
    }

    fn next_session(&mut self) -> SessionId {
        self.sessions += 1;
        session_id(self.sessions)
    }
}

fn key() -> KvKey {
    KvKey::new(KEY).unwrap()
}

fn put(mode: KvPutMode) -> Command {
    let put = KvPut { key: key(), value: KvValue::default(), flags: 0, mode };
    Command::Kv(Box::new(KvChange::Put(put)))
}

fn register_node() -> Command {
    let node = node(NODE);
    Command::from(Registration::new(node))
}

fn holder(state: &State) -> Option<SessionId> {
    state.view(&Authority::unrestricted()).kv_entry(&key())?.value.session.clone()
}

/// A client that wants the lock again and again until the chaos ends.
pub(crate) async fn run_client(simulation: Rc<Simulation>, mut rng: StdRng) {
    while !simulation.are_faults_over() {
        tokio::time::sleep(Duration::from_millis(rng.random_range(1..200))).await;
        if let Some((number, replica)) = simulation.choose_server(&mut rng) {
            acquire_once(&simulation, number, &replica, &mut rng).await;
        }
    }
}

/// Has the lock once through this server; whether it got it.
pub(crate) async fn acquire_once(simulation: &Simulation, server: usize, replica: &Replica, rng: &mut StdRng) -> bool {
    let session = simulation.lock.borrow_mut().next_session();
    let anyone = Authority::unrestricted();
    let create = change_sessions(SessionChange::Create(harness::session(session.clone(), NODE)));
    // This is a no-op once the node exists.
    let is_mine = replica.propose(&anyone, register_node()).await.is_ok()
        && replica.propose(&anyone, create).await == Ok(CommandOutcome::Applied)
        && acquire(simulation, server, replica, &session).await;
    if is_mine {
        hold(simulation, &session, rng).await;
    }

    simulation.lock.borrow_mut().ends(&session);
    if rng.random() {
        // The outcome is irrelevant, because the session is destroyed next.
        let _ = replica.propose(&anyone, put(KvPutMode::Release(session.clone()))).await;
    }
    end(simulation, replica, &session).await;
    is_mine
}

async fn acquire(simulation: &Simulation, server: usize, replica: &Replica, session: &SessionId) -> bool {
    for _ in 0..ATTEMPTS {
        let command = put(KvPutMode::Acquire(session.clone()));
        let outcome = replica.propose(&Authority::unrestricted(), command).await;
        simulation.note(&format!("{session} requests the lock on {server}: {outcome:?}"));
        match outcome {
            Ok(CommandOutcome::Applied) => {
                let acquired = simulation.lock.borrow_mut().acquired(session);
                let is_mine = acquired.as_ref().is_ok_and(|is_mine| *is_mine);
                simulation.expect(acquired.map(drop));
                return is_mine;
            }
            Ok(CommandOutcome::Refused(CommandRefusal::Kv { why: KvRefusal::Held, .. })) => {
                end_leftover(simulation, replica).await;
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
            // After an unknown outcome the session may hold the lock; it ends now.
            Ok(_) | Err(_) => return false,
        }
    }
    false
}

/// A session without a TTL never expires, so one that failed to be destroyed would hold the lock forever.
async fn end_leftover(simulation: &Simulation, replica: &Replica) {
    let Ok(state) = replica.read(ReadConsistency::Default).await else { return };
    let leftover = holder(&state).filter(|holder| simulation.lock.borrow().ended.contains(holder));
    if let Some(session) = leftover {
        end(simulation, replica, &session).await;
    }
}

async fn end(simulation: &Simulation, replica: &Replica, session: &SessionId) {
    let command = change_sessions(SessionChange::Destroy(session.clone()));
    let outcome = replica.propose(&Authority::unrestricted(), command).await;
    simulation.note(&format!("{session} is ended: {outcome:?}"));
}

/// Reads the lock from any server for a while, or until the session is destroyed.
async fn hold(simulation: &Simulation, session: &SessionId, rng: &mut StdRng) {
    for _ in 0..rng.random_range(1..6) {
        tokio::time::sleep(Duration::from_millis(rng.random_range(1..100))).await;
        let before = simulation.lock.borrow().holder.clone();
        if before.as_ref() != Some(session) {
            return;
        }
        let Some((_, other)) = simulation.choose_server(rng) else { continue };
        if let Ok(state) = other.read(ReadConsistency::Default).await {
            simulation.expect(simulation.lock.borrow().check_read(before.as_ref(), holder(&state).as_ref()));
        }
    }
}

/// Destroys the sessions of lock holders until the chaos ends.
pub(crate) async fn end_held_sessions(simulation: Rc<Simulation>, mut rng: StdRng) {
    while !simulation.are_faults_over() {
        tokio::time::sleep(Duration::from_millis(rng.random_range(100..1500))).await;
        let holder = simulation.lock.borrow().holder.clone();
        let (Some(session), Some((_, replica))) = (holder, simulation.choose_server(&mut rng)) else {
            continue;
        };
        simulation.lock.borrow_mut().ends(&session);
        end(&simulation, &replica, &session).await;
    }
}
