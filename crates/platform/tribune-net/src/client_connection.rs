//! A handle to a client's connection, for protocols that keep state between its requests.

use std::sync::Arc;

use bytes::Bytes;

use crate::memory::{MemoryReservation, MemoryShare, SHARED_BYTES_MIN};

/// The connection on which a request arrived. Holding it does not keep the connection open.
#[derive(Debug, Clone)]
pub struct ClientConnection {
    pub(crate) memory: Arc<MemoryShare>,
}

impl ClientConnection {
    /// Returns a number that no other connection of this process has.
    pub fn id(&self) -> u64 {
        self.memory.id()
    }

    /// Charges `bytes` to the client's memory budget, or returns `None` if the budget is exhausted.
    pub fn try_reserve(&self, bytes: usize) -> Option<MemoryReservation> {
        self.memory.has_room(bytes).then(|| self.reserve(bytes))
    }

    /// Charges a large response until the result is dropped, once for all who keep it. Returns `None` if the budget is
    /// exhausted. A small one is free, because it would count once for each of thousands of watchers.
    pub fn try_keep_response(&self, response: &Bytes) -> Option<Bytes> {
        if response.len() < SHARED_BYTES_MIN {
            return Some(Bytes::new());
        }
        self.memory.has_room(response.len()).then(|| self.memory.reserve_response(response.clone()))
    }

    /// Charges `bytes` that are already in use to the client's memory budget, even if that exceeds it.
    pub fn reserve(&self, bytes: usize) -> MemoryReservation {
        self.memory.reserve(bytes)
    }
}
