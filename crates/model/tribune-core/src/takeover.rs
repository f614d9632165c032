//! The replicated record of a live migration from Consul: which registry serves the datacenter's requests.
//!
//! ```text
//!   Consul ◀──▶ Consul, paused ──run──▶ Tribune ──finish──▶ Tribune, finished
//!      ▲                                  ▲ │
//!      ╰────undo──── Tribune, paused ◀────╯─╯
//! ```
//!
//! Each change is a compare-and-set, so a pause ends in exactly one way even if two leaders try to end it.

use std::fmt;

use serde::{Deserialize, Serialize};

/// The name of the prepared query in Consul that marks a switch. It is never imported.
pub const MARKER_QUERY: &str = "tribune-takeover-marker";

/// The error of a server whose data is only a copy of Consul's.
pub const TRIBUNE_IS_IDLE: &str = "Consul is in charge of this datacenter, and Tribune's copy is outdated: this agent \
    needs a takeover block and a running Consul agent until tribune takeover run has succeeded";

/// One of the two registries that run side by side during a migration.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum ActiveRegistry {
    /// Agents proxy requests to Consul.
    #[default]
    Consul,
    /// Agents serve requests themselves.
    Tribune,
}

/// The state of the migration. Every server obeys it, with or without a `takeover` block.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TakeoverState {
    /// The number of changes so far. At 0, nothing has been recorded.
    pub version: u64,
    /// The source of truth.
    pub registry: ActiveRegistry,
    /// Whether agents hold requests, because the state is being copied to the other registry.
    pub is_paused: bool,
    /// Whether Consul has been in charge long enough for all agents to know. Until then, Tribune still answers DNS.
    pub is_idle: bool,
    /// Whether Tribune is in charge for good.
    pub is_finished: bool,
}

impl TakeoverState {
    /// Returns whether a migration has begun, and Consul is the source of truth.
    pub fn is_consul_in_charge(self) -> bool {
        self.version > 0 && self.registry == ActiveRegistry::Consul
    }

    /// Returns the successor in which requests are held.
    #[must_use]
    pub fn paused(self) -> Self {
        Self { version: self.version + 1, is_paused: true, is_idle: false, ..self }
    }

    /// Returns the successor in which `registry` serves requests.
    #[must_use]
    pub fn resumed_on(self, registry: ActiveRegistry) -> Self {
        Self { version: self.version + 1, registry, ..Self::default() }
    }

    /// Returns the successor in which Consul is in charge, and Tribune serves nothing.
    #[must_use]
    pub fn idle(self) -> Self {
        Self { is_idle: true, ..self.resumed_on(ActiveRegistry::Consul) }
    }

    /// Returns the successor in which the migration is over.
    #[must_use]
    pub fn finished(self) -> Self {
        Self { is_finished: true, ..self.resumed_on(ActiveRegistry::Tribune) }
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
