//! A handle to a client's connection, for protocols that keep state between its requests.

use std::sync::Arc;

use crate::memory::{MemoryReservation, MemoryShare};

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

    /// Charges `bytes` that are already in use to the client's memory budget, even if that exceeds it.
    pub fn reserve(&self, bytes: usize) -> MemoryReservation {
        self.memory.reserve(bytes)
    }
}
