//! A model that reconstructs a state from its change events alone.

use std::collections::{BTreeMap, BTreeSet};

use tribune_core::{Authority, Change, FoldedName, HealthStatus, KvKey, KvValue, RecordChange, SessionId, State};

type CheckOwner = Option<FoldedName>;

/// The state reconstructed from the changes so far.
#[derive(Debug, Default, PartialEq)]
pub(crate) struct Follower {
    nodes: BTreeMap<FoldedName, String>,
    instances: BTreeMap<(FoldedName, FoldedName), (String, u16)>,
    checks: BTreeMap<(FoldedName, FoldedName), (CheckOwner, HealthStatus)>,
    keys: BTreeMap<KvKey, (KvValue, Option<SessionId>)>,
    sessions: BTreeSet<SessionId>,
}

impl Follower {
    /// Builds the equivalent directly from the state.
    pub(crate) fn of(state: &State) -> Self {
        let authority = Authority::unrestricted();
        let view = state.view(&authority);
        let mut seen = Self::default();
        for node in view.nodes() {
            let name = node.name().folded();
            seen.nodes.insert(name.clone(), node.node().value.address.to_string());
            for held in node.instances().map(|held| &held.service.value) {
                seen.instances.insert((name.clone(), held.id.folded()), (held.name.to_string(), held.port));
            }
            for check in node.checks().map(|held| &held.check.value) {
                let owner = check.service_id.as_ref().map(|id| id.folded());
                seen.checks.insert((name.clone(), check.id.folded()), (owner, check.status));
            }
        }

        for entry in view.keys_under("").map(|entry| &entry.value) {
            seen.keys.insert(entry.key.clone(), (entry.value.clone(), entry.session.clone()));
        }
        seen.sessions = view.sessions().map(|session| session.value.id.clone()).collect();
        seen
    }

    /// Applies one change, which must be consistent with the earlier ones.
    pub(crate) fn follow(&mut self, change: &Change) {
        match change {
            Change::Node { node, what, address, .. } => {
                let name = node.folded();
                assert_eq!(self.nodes.contains_key(&name), *what != RecordChange::Added, "{change:?}");
                if *what != RecordChange::Removed {
                    self.nodes.insert(name, address.to_string());
                    return;
                }
                self.nodes.remove(&name);
                self.instances.retain(|(on, _), _| *on != name);
                self.checks.retain(|(on, _), _| *on != name);
            }
            Change::Instance { node, instance, service, what, port, .. } => {
                let id = (node.folded(), instance.folded());
                assert_eq!(self.instances.contains_key(&id), *what != RecordChange::Added, "{change:?}");
                if *what != RecordChange::Removed {
                    self.instances.insert(id, (service.to_string(), *port));
                    return;
                }
                self.instances.remove(&id);
                self.checks.retain(|(on, _), (owner, _)| *on != id.0 || owner.as_ref() != Some(&id.1));
            }
            Change::Check { node, check, owner, from, to, .. } => {
                let id = (node.folded(), check.folded());
                assert_eq!(self.checks.get(&id).map(|(_, status)| *status), *from, "{change:?}");
                assert_ne!(from, to, "{change:?}");
                match to {
                    Some(to) => {
                        let owner = owner.as_ref().map(|(id, _)| id.folded());
                        drop(self.checks.insert(id, (owner, *to)));
                    }
                    None => drop(self.checks.remove(&id)),
                }
            }
            Change::Key { key, session, value, previous, .. } => {
                let old = self.keys.remove(key).map(|(value, _)| value);
                assert_eq!(old, previous.as_ref().and_then(|previous| previous.value.clone()), "{change:?}");
                if let Some(value) = value.as_ref().and_then(|value| value.value.clone()) {
                    let holder = if change_frees(change) { None } else { session.clone() };
                    self.keys.insert(key.clone(), (value, holder));
                }
            }
            Change::Session { session, ended, .. } => match ended {
                None => assert!(self.sessions.insert(session.clone()), "{change:?}"),
                Some(_) => assert!(self.sessions.remove(session), "{change:?}"),
            },
            Change::Leader { .. } => panic!("commands never report a leader change"),
            Change::DatacenterLink { .. } | Change::Acl { .. } | Change::Config { .. } | Change::Purge(_) => {}
        }
    }
}

fn change_frees(change: &Change) -> bool {
    matches!(change, Change::Key { what: tribune_core::KeyChange::Freed, .. })
}
