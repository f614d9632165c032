//! Matches a client's acknowledgements to its pushes.

use std::collections::HashSet;
use std::sync::Arc;

use parking_lot::Mutex;

/// The IDs of the unacknowledged pushes of one stream, at most one per subscription. Clones share them.
#[derive(Clone, Default)]
pub(super) struct PushReceipts(Arc<Mutex<HashSet<u64>>>);

/// Tracks one push until it is dropped.
pub(super) struct PushReceipt {
    receipts: PushReceipts,
    id: u64,
}

impl PushReceipts {
    pub(super) fn track(&self, id: u64) -> PushReceipt {
        self.0.lock().insert(id);
        PushReceipt { receipts: self.clone(), id }
    }

    pub(super) fn acknowledge(&self, id: u64) {
        self.0.lock().remove(&id);
    }
}

impl PushReceipt {
    pub(super) fn is_pending(&self) -> bool {
        self.receipts.0.lock().contains(&self.id)
    }
}

impl Drop for PushReceipt {
    fn drop(&mut self) {
        self.receipts.acknowledge(self.id);
    }
}
