//! Checks of the type `session`, which pass when a session with their `SessionName` is created on their node and turn
//! critical when one ends. Both happen in the command that changes the session.

use std::collections::BTreeMap;

use smol_str::SmolStr;

use super::State;
use super::catalog::StateChange;
use crate::change::SessionEnd;
use crate::ids::FoldedName;
use crate::model::{Check, HealthStatus};
use crate::session::Session;

impl Check {
    /// Returns the name of the sessions that this check follows, if it is a session check. The name may be empty.
    pub(super) fn followed_session(&self) -> Option<&str> {
        (self.kind == Self::SESSION_KIND).then(|| self.definition.as_ref().map_or("", |it| it.session_name.as_str()))
    }
}

impl StateChange<'_> {
    pub(super) fn pass_session_checks(&mut self, session: &Session) {
        let node = session.node.folded();
        for check in self.state.session_checks(&node).remove(&session.name).unwrap_or_default() {
            let output = format!("Session '{}' in force", session.id).into();
            self.put_check(&node, &Check { status: HealthStatus::Passing, output, ..check });
        }
    }

    /// Fails the checks of the sessions that have ended, which ends the sessions that depend on those checks, and so
    /// on. The checks of a node are searched once, however many of its sessions end.
    pub(super) fn fail_session_checks(&mut self) {
        let mut by_node = BTreeMap::new();
        while let Some(ended) = self.ended_sessions.pop() {
            let session = &ended.value;
            let node = session.node.folded();
            let by_name = by_node.entry(node.clone()).or_insert_with(|| self.state.session_checks(&node));
            for check in by_name.remove(&session.name).unwrap_or_default() {
                let id = check.id.folded();
                let output = format!("Session '{}' is invalid", session.id).into();
                self.put_check(&node, &Check { status: HealthStatus::Critical, output, ..check });
                for dependent in self.state.sessions.bound_to(&node, &id) {
                    self.end_session(&dependent, SessionEnd::CheckFailed(id.as_str().into()));
                }
            }
        }
    }
}

impl State {
    /// Returns the session checks of a node by session name.
    fn session_checks(&self, node: &FoldedName) -> BTreeMap<SmolStr, Vec<Check>> {
        let mut by_name: BTreeMap<SmolStr, Vec<Check>> = BTreeMap::new();
        for check in self.nodes.get(node).into_iter().flat_map(|node| node.checks.values()) {
            if let Some(name) = check.value.followed_session() {
                by_name.entry(name.into()).or_default().push(check.value.clone());
            }
        }
        by_name
    }
}
