//! The replicated record of a live migration from Consul: which registry serves the datacenter's requests.
//!
//! ```text
//!   Consul ◀──▶ Consul, paused ──run──▶ Tribune
//!      ▲                                  ▲ │
//!      ╰────undo──── Tribune, paused ◀────╯─╯
//! ```
//!
//! Each change is a compare-and-set, so a pause ends in exactly one way even if two leaders try to end it.

use std::fmt;

use serde::{Deserialize, Serialize};

/// One of the two registries that run side by side during a migration.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum ActiveRegistry {
    /// Agents proxy requests to Consul.
    #[default]
    Consul,
    /// Agents serve requests themselves.
    Tribune,
}

/// The state of the migration. Only agents with a `takeover` block follow it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TakeoverState {
    /// The number of changes so far. At 0, nothing has been recorded.
    pub version: u64,
    /// The source of truth.
    pub registry: ActiveRegistry,
    /// Whether agents hold requests, because the state is being copied to the other registry.
    pub is_paused: bool,
}

impl TakeoverState {
    /// Returns the successor in which requests are held.
    #[must_use]
    pub fn paused(self) -> Self {
        Self { version: self.version + 1, is_paused: true, ..self }
    }

    /// Returns the successor in which `registry` serves requests.
    #[must_use]
    pub fn resumed_on(self, registry: ActiveRegistry) -> Self {
        Self { version: self.version + 1, registry, is_paused: false }
    }
}

impl fmt::Display for ActiveRegistry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Consul => "Consul",
            Self::Tribune => "Tribune",
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Command, CommandOutcome, Index, State};

    #[test]
    fn pause_can_be_resolved_only_once() {
        let mut state = State::default();
        let paused = state.takeover().paused();
        let mut set = |next| state.apply(Index(1), &Command::SetTakeover(next)).outcome;
        assert_eq!(set(paused), CommandOutcome::Applied);
        assert_eq!(set(paused.resumed_on(ActiveRegistry::Consul)), CommandOutcome::Applied);
        assert_eq!(set(paused.resumed_on(ActiveRegistry::Tribune)), CommandOutcome::Unchanged);
        assert_eq!(set(paused), CommandOutcome::Unchanged);
        assert_eq!(state.takeover(), paused.resumed_on(ActiveRegistry::Consul));
    }

    #[test]
    fn a_restore_keeps_the_running_state_if_there_is_one() {
        let with = |takeover| {
            let mut state = State::default();
            state.apply(Index(1), &Command::SetTakeover(takeover));
            State::from_records(state.records()).unwrap()
        };
        let first = TakeoverState::default();
        let archived = first.resumed_on(ActiveRegistry::Tribune);
        let running = first.paused();
        for (old, expected) in [(with(running), running), (State::default(), archived)] {
            let mut restored = with(archived);
            restored.take_over_from(&old, crate::state::RestoreMark { at: Index(2), ..Default::default() });
            assert_eq!(restored.takeover(), expected);
        }
    }
}
