//! The autopilot configuration as part of the state.

use super::State;
use super::catalog::StateChange;
use super::topic::Topic;
use crate::autopilot::Config;
use crate::command::CommandRefusal;
use crate::ids::Index;
use crate::model::Versioned;

impl StateChange<'_> {
    /// Writes the configuration; with `expected` only when it last changed at that index.
    pub(super) fn set_autopilot(&mut self, config: &Config, expected: Option<Index>) -> Result<(), CommandRefusal> {
        let old = self.state.autopilot.as_ref();
        if expected.is_some_and(|expected| old.is_none_or(|old| old.modified != expected)) {
            return Err(CommandRefusal::AutopilotMoved);
        }
        if old.is_some_and(|old| old.value == *config) {
            return Ok(());
        }
        let created = old.map_or(self.index, |old| old.created);
        self.state.autopilot = Some(Versioned { value: config.clone(), created, modified: self.index });
        self.touched.insert(Topic::Autopilot);
        Ok(())
    }
}

impl State {
    /// The autopilot configuration; `None` until the first leader has written its own.
    pub fn autopilot(&self) -> Option<&Versioned<Config>> {
        self.autopilot.as_ref()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::{Command, CommandOutcome};

    #[test]
    fn autopilot_config_supports_compare_and_set() {
        let mut state = State::default();
        let mut put = |at: u64, trailing: u64, expected: Option<u64>| {
            let config = Config { max_trailing_logs: trailing, ..Config::default() };
            let command = Command::SetAutopilot { config, expected: expected.map(Index) };
            let effect = state.apply(Index(at), &command);
            let stored = state.autopilot().map(|stored| (stored.created.0, stored.modified.0));
            (effect.outcome, stored, state.index_of(&Topic::Autopilot).0, state.index_of(&Topic::Catalog).0)
        };

        let moved = CommandOutcome::Refused(CommandRefusal::AutopilotMoved);
        assert_eq!(put(2, 1, Some(0)), (moved.clone(), None, 0, 0));
        assert_eq!(put(3, 1, None), (CommandOutcome::Applied, Some((3, 3)), 3, 0));
        assert_eq!(put(4, 1, None), (CommandOutcome::Unchanged, Some((3, 3)), 3, 0));
        assert_eq!(put(5, 2, Some(2)), (moved, Some((3, 3)), 3, 0));
        assert_eq!(put(6, 2, Some(3)), (CommandOutcome::Applied, Some((3, 6)), 6, 0));

        let again = State::from_records(state.records()).unwrap();
        assert_eq!(again, state);
    }
}
