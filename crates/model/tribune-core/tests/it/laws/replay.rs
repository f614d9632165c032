//! Helpers that replay arbitrary logs.

use proptest::prelude::*;
use tribune_core::state::SnapshotRecord;
use tribune_core::{Command, Index, State};

use crate::laws::follower::Follower;

/// Applies these commands, the first of them at `from`.
pub(crate) fn commands(state: &mut State, from: u64, commands: &[Command]) {
    for (at, command) in commands.iter().enumerate() {
        state.apply(Index(from + at as u64), command);
    }
}

/// Round-trips a record through its serialized form.
pub(crate) fn through_bytes(record: &SnapshotRecord) -> SnapshotRecord {
    let bytes = rmp_serde::to_vec_named(record).expect("a record that can be written");
    rmp_serde::from_slice(&bytes).expect("a record that can be read")
}

/// A snapshot taken at `cut` plus the remaining commands equals the whole log.
pub(crate) fn snapshot_and_rest(log: &[Command], cut: usize) -> Result<(), TestCaseError> {
    let (before, after) = log.split_at(cut.min(log.len()));
    let mut whole = State::default();
    commands(&mut whole, 1, before);
    let records = whole.records().map(|record| through_bytes(&record));
    let mut restored = State::from_records(records).expect("records that make a state");
    prop_assert_eq!(&restored, &whole);
    commands(&mut whole, before.len() as u64 + 1, after);
    commands(&mut restored, before.len() as u64 + 1, after);
    prop_assert_eq!(restored, whole);
    Ok(())
}

/// The state can be reconstructed from the changes that commands report.
pub(crate) fn followed_by_changes(log: &[Command]) -> Result<(), TestCaseError> {
    let mut state = State::default();
    let mut follower = Follower::default();
    for (at, command) in log.iter().enumerate() {
        let effect = state.apply(Index(at as u64 + 1), command);
        effect.changes.iter().for_each(|change| follower.follow(change));
        prop_assert_eq!(&follower, &Follower::of(&state), "after {:?}: {:?}", command, effect.changes);
        prop_assert!(effect.outcome.is_change() || effect.changes.is_empty());
    }
    Ok(())
}

/// A restored state can be reconstructed from its differences to the previous one.
pub(crate) fn followed_through_restore(log: &[Command], other: &[Command]) -> Result<(), TestCaseError> {
    let mut state = State::default();
    let mut restored = State::default();
    let mut follower = Follower::default();
    commands(&mut state, 1, log);
    commands(&mut restored, 1, other);
    state.changes_since(&State::default()).iter().for_each(|change| follower.follow(change));
    prop_assert_eq!(&follower, &Follower::of(&state));
    restored.changes_since(&state).iter().for_each(|change| follower.follow(change));
    prop_assert_eq!(&follower, &Follower::of(&restored));
    Ok(())
}
