//! A linearizability model of one key in the KV store.

use super::Model;

/// A key that supports read, put, compare-and-swap and delete. Every write uses a unique value.
#[derive(Debug)]
pub enum KvModel {}

/// A call on a key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum KvCall {
    /// Reads the value and its ModifyIndex, if the key exists.
    Read(Option<(u32, u64)>),
    /// An unconditional write.
    Put(u32),
    /// Writes only if the ModifyIndex equals `expected`, where 0 means that the key does not exist.
    Swap {
        /// The required ModifyIndex.
        expected: u64,
        /// The new value.
        value: u32,
        /// Whether the value was written, or `None` if the outcome is unknown.
        done: Option<bool>,
    },
    /// An unconditional delete.
    Delete,
}

/// The state of a key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct KeyState {
    value: Option<u32>,
    /// The ModifyIndex.
    index: u64,
    /// Whether the ModifyIndex has been observed. Until then it is only known to be higher than `index`.
    exact: bool,
}

impl Model for KvModel {
    type State = KeyState;
    type Call = KvCall;

    fn initial() -> KeyState {
        KeyState { value: None, index: 0, exact: false }
    }

    fn apply(key: &KeyState, call: &KvCall) -> Option<KeyState> {
        match *call {
            KvCall::Read(None) => key.value.is_none().then_some(*key),
            KvCall::Read(Some((value, index))) => {
                let fits = key.value == Some(value) && key.may_have(index);
                fits.then_some(KeyState { index, exact: true, ..*key })
            }
            KvCall::Put(value) => Some(KeyState { value: Some(value), exact: false, ..*key }),
            KvCall::Swap { expected, value, done } => key.swap(expected, value, done),
            KvCall::Delete => Some(KeyState { value: None, exact: false, ..*key }),
        }
    }
}

impl KeyState {
    fn may_have(&self, index: u64) -> bool {
        if self.exact { self.index == index } else { index > self.index }
    }

    fn swap(&self, expected: u64, value: u32, done: Option<bool>) -> Option<Self> {
        let may_fit =
            if expected == 0 { self.value.is_none() } else { self.value.is_some() && self.may_have(expected) };
        // An index that has not been observed may always differ from `expected`.
        let must_fit = may_fit && (expected == 0 || self.exact);
        match done {
            Some(false) => (!must_fit).then_some(*self),
            Some(true) | None => {
                let index = self.index.max(expected);
                may_fit.then_some(Self { value: Some(value), index, exact: false })
            }
        }
    }
}
