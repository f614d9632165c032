//! A linearizability model of one lock: a key that sessions acquire and release. Sessions never end, so only a release
//! frees it.

use super::Model;

/// A lock.
#[derive(Debug)]
pub enum LockModel {}

/// A call on a lock. `done` is `None` if the outcome is unknown.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LockCall {
    /// Acquires the lock for a session.
    Acquire {
        /// The acquiring session.
        session: u32,
        /// Whether the session now holds the lock.
        done: Option<bool>,
    },
    /// Releases the lock.
    Release {
        /// The releasing session.
        session: u32,
        /// Whether the session held the lock.
        done: Option<bool>,
    },
    /// Reads the holder and the number of acquisitions.
    Read {
        /// The holding session, if any.
        holder: Option<u32>,
        /// The LockIndex, or 0 if the key does not exist.
        acquired: u64,
    },
}

/// A lock's holder and number of acquisitions.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct LockState {
    holder: Option<u32>,
    acquired: u64,
}

impl Model for LockModel {
    type State = LockState;
    type Call = LockCall;

    fn initial() -> LockState {
        LockState { holder: None, acquired: 0 }
    }

    fn apply(state: &LockState, call: &LockCall) -> Option<LockState> {
        match *call {
            LockCall::Acquire { session, done: Some(false) } => {
                state.holder.is_some_and(|holder| holder != session).then_some(*state)
            }
            LockCall::Acquire { session, .. } => match state.holder {
                None => Some(LockState { holder: Some(session), acquired: state.acquired + 1 }),
                Some(holder) => (holder == session).then_some(*state),
            },
            LockCall::Release { session, done: Some(false) } => (state.holder != Some(session)).then_some(*state),
            LockCall::Release { session, .. } => {
                (state.holder == Some(session)).then_some(LockState { holder: None, ..*state })
            }
            LockCall::Read { holder, acquired } => (*state == LockState { holder, acquired }).then_some(*state),
        }
    }
}
