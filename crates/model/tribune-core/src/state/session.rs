//! Session creation and invalidation, with the resulting lock and lease changes.
//!
//! A session ends in the same command that invalidates it: when its node is removed, or one of its checks is removed or
//! turns critical. Its keys are released or deleted and cannot be locked until the lock delay has passed. This module
//! runs no timers: the leader follows [`State::leases`] and proposes the expirations.
//!
//! A remote session is listed under its label like any other, but it neither affects nor depends on a node of that name.

use std::sync::Arc;
use std::time::Duration;

use super::catalog::StateChange;
use super::measured_map::MeasuredMap;
use super::tables::{PersistentMap, PersistentSet};
use super::topic::{Tombstones, Topic};
use super::{State, View};
use crate::change::SessionEnd;
use crate::command::CommandRefusal;
use crate::ids::{FoldedName, Index};
use crate::kv::{KvEntry, KvKey};
use crate::lease::{Lease, LeaseSpan};
use crate::model::{HealthStatus, Versioned};
use crate::session::{LOCK_DELAY_MAX, Session, SessionBehavior, SessionChange, SessionId, SessionRefusal};

/// The tables of sessions.
#[derive(Debug, Clone, Default, PartialEq)]
pub(super) struct SessionTable {
    pub(super) by_id: MeasuredMap<SessionId, Arc<Versioned<Session>>>,
    /// Nodes that have sessions.
    pub(super) by_node: PersistentMap<FoldedName, NodeSessions>,
    /// Index of sessions by the node and check that they depend on.
    bindings: PersistentSet<(FoldedName, FoldedName, SessionId)>,
    /// The keys that each session holds.
    pub(super) held_keys: PersistentSet<(SessionId, KvKey)>,
    /// The leases that the leader times: session TTLs and lock delays.
    pub(super) leases: PersistentMap<Lease, LeaseSpan>,
    /// The term of the leader that runs the lease timers.
    pub(super) lease_term: u64,
    /// Index of the last change to the list of sessions.
    pub(super) index: Index,
    /// Index of the last change to the leases.
    pub(super) leases_index: Index,
    pub(super) tombstones: Tombstones,
    pub(super) node_tombstones: Tombstones,
}

/// The sessions of one node.
#[derive(Debug, Clone, Default, PartialEq)]
pub(super) struct NodeSessions {
    pub(super) index: Index,
    pub(super) ids: PersistentSet<SessionId>,
}

impl SessionTable {
    /// Returns whether the key's lock delay is still in effect.
    pub(super) fn is_delayed(&self, key: &KvKey) -> bool {
        self.leases.contains_key(&Lease::LockDelay(key.clone()))
    }

    /// Records which session holds a key.
    pub(super) fn set_key_holder(&mut self, key: &KvKey, from: Option<&SessionId>, to: Option<&SessionId>) {
        if from == to {
            return;
        }
        if let Some(from) = from {
            self.held_keys.remove(&(from.clone(), key.clone()));
        }
        if let Some(to) = to {
            self.held_keys.insert((to.clone(), key.clone()));
        }
    }

    fn keys_held_by(&self, id: &SessionId) -> Vec<KvKey> {
        let held = self.held_keys.range((id.clone(), KvKey::range_start(""))..);
        held.take_while(|(holder, _)| holder == id).map(|(_, key)| key.clone()).collect()
    }

    /// The checks of a node that sessions depend on, each once. Seeks from one check to the next, since thousands of
    /// sessions may depend on the same one.
    fn bound_checks(&self, node: &FoldedName) -> Vec<FoldedName> {
        let mut checks: Vec<FoldedName> = Vec::new();
        let mut from = (node.clone(), FoldedName::new(""), SessionId::range_start());
        while let Some((found, check, _)) = self.bindings.range(from..).next()
            && found == node
        {
            checks.push(check.clone());
            // No name holds a control character, so nothing sorts between a name and this.
            from = (node.clone(), FoldedName::new(&format!("{check}\u{0}")), SessionId::range_start());
        }
        checks
    }

    pub(super) fn bound_to(&self, node: &FoldedName, check: &FoldedName) -> Vec<SessionId> {
        let bound = self.bindings.range((node.clone(), check.clone(), SessionId::range_start())..);
        let bound = bound.take_while(|(on, to, _)| on == node && to == check);
        bound.map(|(_, _, id)| id.clone()).collect()
    }

    /// Adds a session to all tables; touching topics is left to the caller.
    pub(super) fn insert_session(&mut self, session: Versioned<Session>) {
        let id = session.value.id.clone();
        let node = session.value.node.folded();
        for check in session.value.checks() {
            self.bindings.insert((node.clone(), check.folded(), id.clone()));
        }
        if let Some(ttl) = session.value.ttl {
            let span = LeaseSpan { since: session.created, length: ttl };
            self.leases.insert(Lease::Session(id.clone()), span);
        }
        self.by_node.entry(node).or_default().ids.insert(id.clone());
        self.by_id.insert(id, Arc::new(session));
    }

    fn remove_session(&mut self, id: &SessionId) -> Option<Arc<Versioned<Session>>> {
        let session = self.by_id.remove(id)?;
        let node = session.value.node.folded();
        for check in session.value.checks() {
            self.bindings.remove(&(node.clone(), check.folded(), id.clone()));
        }
        self.leases.remove(&Lease::Session(id.clone()));
        if let Some(on_node) = self.by_node.get_mut(&node) {
            on_node.ids.remove(id);
            if on_node.ids.is_empty() {
                self.by_node.remove(&node);
            }
        }
        Some(session)
    }

    pub(super) fn index_of_node(&self, node: &FoldedName) -> Index {
        self.by_node.get(node).map_or_else(|| self.node_tombstones.index_of(node), |on_node| on_node.index)
    }

    pub(super) fn index_of_session(&self, id: &SessionId) -> Index {
        self.by_id.get(id).map_or_else(|| self.tombstones.index_of(&FoldedName::new(id.as_str())), |held| held.modified)
    }

    pub(super) fn set_session_index(&mut self, id: &SessionId, index: Index) {
        let key = FoldedName::new(id.as_str());
        if self.by_id.contains_key(id) {
            self.tombstones.forget(&key);
        } else {
            self.tombstones.add(key, index);
        }
    }

    pub(super) fn set_node_index(&mut self, node: &FoldedName, index: Index) {
        match self.by_node.get_mut(node) {
            Some(on_node) => {
                on_node.index = index;
                self.node_tombstones.forget(node);
            }
            None => drop(self.node_tombstones.add(node.clone(), index)),
        }
    }
}

impl StateChange<'_> {
    /// Applies a change, or rejects it without modifying the state.
    pub(super) fn change_session(&mut self, change: &SessionChange) -> Result<(), CommandRefusal> {
        match change {
            SessionChange::Create(session) => self.create_session(session).map_err(CommandRefusal::Session),
            SessionChange::Destroy(id) => {
                self.end_session(id, SessionEnd::Destroyed);
                Ok(())
            }
            SessionChange::KeepLeases { term } => {
                if *term > self.state.sessions.lease_term {
                    self.state.sessions.lease_term = *term;
                    self.touched.insert(Topic::Leases);
                }
                Ok(())
            }
            SessionChange::Expire { term, sessions } => {
                if *term != self.state.sessions.lease_term {
                    return Err(CommandRefusal::Session(SessionRefusal::Superseded));
                }
                sessions.iter().for_each(|id| self.end_session(id, SessionEnd::Expired));
                Ok(())
            }
            SessionChange::EndDelays(delays) => {
                delays.iter().for_each(|(key, since)| self.end_delay(key, *since));
                Ok(())
            }
        }
    }

    fn create_session(&mut self, session: &Session) -> Result<(), SessionRefusal> {
        if let Some(held) = self.state.sessions.by_id.get(&session.id) {
            let is_same = held.value == *session;
            return if is_same { Ok(()) } else { Err(SessionRefusal::IdTaken(session.id.clone())) };
        }
        self.validate_session(session)?;
        self.touch_session(session);
        self.recorder.record_session(session, None);
        let stored = Versioned { value: session.clone(), created: self.index, modified: self.index };
        self.state.sessions.insert_session(stored);
        if !session.is_remote {
            self.pass_session_checks(session);
        }
        Ok(())
    }

    fn validate_session(&self, session: &Session) -> Result<(), SessionRefusal> {
        if session.is_remote {
            return if session.can_be_remote() { Ok(()) } else { Err(SessionRefusal::NoNode(session.node.clone())) };
        }
        let Some(node) = self.state.nodes.get(&session.node.folded()) else {
            return Err(SessionRefusal::NoNode(session.node.clone()));
        };
        for id in session.checks() {
            match node.checks.get(&id.folded()) {
                None => return Err(SessionRefusal::NoCheck(id.clone())),
                // The new session makes this check pass.
                Some(check) if check.value.followed_session() == Some(session.name.as_str()) => {}
                Some(check) if check.value.status == HealthStatus::Critical => {
                    return Err(SessionRefusal::CriticalCheck(id.clone()));
                }
                Some(_) => {}
            }
        }
        Ok(())
    }

    pub(super) fn end_session(&mut self, id: &SessionId, reason: SessionEnd) {
        let Some(session) = self.state.sessions.remove_session(id) else { return };
        if !session.value.is_remote {
            self.ended_sessions.push(Arc::clone(&session));
        }
        let session = &session.value;
        self.touch_session(session);
        self.recorder.record_session(session, Some(reason));
        self.end_bound_queries(id);

        let length = session.lock_delay.min(LOCK_DELAY_MAX);
        for key in self.state.sessions.keys_held_by(id) {
            self.release_key(&key, session.behavior);
            if length > Duration::ZERO {
                let span = LeaseSpan { since: self.index, length };
                self.state.sessions.leases.insert(Lease::LockDelay(key), span);
                self.touched.insert(Topic::Leases);
            }
        }
    }

    fn release_key(&mut self, key: &KvKey, behavior: SessionBehavior) {
        match behavior {
            SessionBehavior::Delete => self.remove_key(key),
            SessionBehavior::Release => {
                if let Some(entry) = self.state.keys.entries.get(key) {
                    let freed = KvEntry { session: None, ..entry.value.clone() };
                    self.store_key(freed);
                }
            }
        }
    }

    fn end_delay(&mut self, key: &KvKey, since: Index) {
        let lease = Lease::LockDelay(key.clone());
        if self.state.sessions.leases.get(&lease).is_some_and(|span| span.since == since) {
            self.state.sessions.leases.remove(&lease);
            self.touched.insert(Topic::Leases);
        }
    }

    fn touch_session(&mut self, session: &Session) {
        let id = session.id.clone();
        let node = session.node.folded();
        self.touched.extend([Topic::Sessions, Topic::Session(id), Topic::NodeSessions(node)]);
        if session.ttl.is_some() {
            self.touched.insert(Topic::Leases);
        }
    }

    /// Ends the sessions whose node was removed or whose checks were removed or turned critical. Called after each
    /// catalog change, for the touched nodes.
    pub(super) fn end_invalidated_sessions(&mut self) {
        let nodes: Vec<FoldedName> = self
            .touched
            .iter()
            .filter_map(|topic| if let Topic::Node(node) = topic { Some(node) } else { None })
            .filter(|node| self.state.sessions.by_node.contains_key(*node))
            .cloned()
            .collect();
        for node in &nodes {
            for (id, reason) in self.invalidated_sessions(node) {
                self.end_session(&id, reason);
            }
        }
        self.fail_session_checks();
    }

    fn invalidated_sessions(&self, node: &FoldedName) -> Vec<(SessionId, SessionEnd)> {
        let sessions = &self.state.sessions;
        let Some(entry) = self.state.nodes.get(node) else {
            let ids = sessions.by_node.get(node).into_iter().flat_map(|on| on.ids.iter().cloned());
            let owned = ids.filter(|id| sessions.by_id.get(id).is_some_and(|session| !session.value.is_remote));
            return owned.map(|id| (id, SessionEnd::NodeRemoved)).collect();
        };

        let is_valid_check = |check: &FoldedName| {
            entry.checks.get(check).is_some_and(|check| check.value.status != HealthStatus::Critical)
        };
        let checks = sessions.bound_checks(node).into_iter().filter(|check| !is_valid_check(check));
        let failed = |check: FoldedName| {
            let reason = SessionEnd::CheckFailed(check.as_str().into());
            sessions.bound_to(node, &check).into_iter().map(move |id| (id, reason.clone()))
        };
        checks.flat_map(failed).collect()
    }
}

impl<'a> View<'a> {
    /// All sessions by id.
    pub fn sessions(self) -> impl Iterator<Item = &'a Versioned<Session>> {
        let sessions = self.state().sessions.by_id.values().map(Arc::as_ref);
        sessions.filter(move |session| self.shows(self.authority().may_read_sessions_of(&session.value.node)))
    }

    /// The locked keys that the caller may read, each with the session that holds it.
    pub fn locks(self) -> impl Iterator<Item = &'a (SessionId, KvKey)> {
        self.state().sessions.held_keys.iter().filter(move |(_, key)| self.shows(self.authority().may_read_key(key)))
    }

    /// One session.
    pub fn session(self, id: &SessionId) -> Option<&'a Versioned<Session>> {
        let session = self.state().sessions.by_id.get(id)?;
        self.shows(self.authority().may_read_sessions_of(&session.value.node)).then_some(session)
    }

    /// The sessions of a node, named in any letter case, by id.
    pub fn sessions_on(self, node: &str) -> impl Iterator<Item = &'a Versioned<Session>> {
        let on_node = self.state().sessions.by_node.get(FoldedName::new(node).as_str());
        let ids = on_node.into_iter().flat_map(|on_node| on_node.ids.iter());
        ids.filter_map(move |id| self.session(id))
    }
}

impl State {
    /// Returns the leases that the leader times.
    pub fn leases(&self) -> impl Iterator<Item = (&Lease, &LeaseSpan)> {
        self.sessions.leases.iter()
    }

    /// Returns whether a session holds any key.
    pub(crate) fn holds_keys(&self, id: &SessionId) -> bool {
        let mut held = self.sessions.held_keys.range((id.clone(), KvKey::range_start(""))..);
        held.next().is_some_and(|(holder, _)| holder == id)
    }

    /// Returns the term of the leader that runs the lease timers.
    pub fn lease_term(&self) -> u64 {
        self.sessions.lease_term
    }

    pub(crate) fn lease_table(&self) -> &PersistentMap<Lease, LeaseSpan> {
        &self.sessions.leases
    }
}
