//! A capacity that clients share fairly. Anyone may use what is free; when nothing is, the largest holder loses a
//! permit, anonymous holders first. [`ShareTable::make_room`] has the rules.

use std::sync::Arc;

use futures::future::BoxFuture;
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;
use tribune_core::fair_share::{ShareHolder, ShareId, ShareTable};

/// A limit on the total cost of permits. Clones share it.
#[derive(Debug, Clone)]
pub struct FairShare {
    capacity: usize,
    table: Arc<Mutex<ShareTable<CancellationToken>>>,
}

/// The share is full, and the client may not displace another.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("this client has too many watches and requests on this agent; end some, or use another agent")]
pub struct ShareFull;

/// A part of a [`FairShare`], released on drop. Its owner must stop its work once it is evicted.
#[derive(Debug)]
pub struct SharePermit {
    share: FairShare,
    id: ShareId,
    evicted: CancellationToken,
}

impl FairShare {
    /// Creates a share whose permits may cost `capacity` in total.
    pub fn new(capacity: usize) -> Self {
        Self { capacity, table: Arc::default() }
    }

    /// Returns the maximum total cost.
    pub fn capacity(&self) -> usize {
        self.capacity
    }

    /// Takes a permit, evicting others if necessary.
    ///
    /// # Errors
    ///
    /// Fails if there is no room and `holder` may not evict.
    pub fn acquire(&self, holder: ShareHolder, cost: usize) -> Result<SharePermit, ShareFull> {
        let evicted = CancellationToken::new();
        let mut table = self.table.lock();
        let displaced = table.make_room(holder, cost, self.capacity).ok_or(ShareFull)?;
        let id = table.insert(holder, cost, evicted.clone());
        drop(table);
        displaced.iter().for_each(CancellationToken::cancel);
        Ok(SharePermit { share: self.clone(), id, evicted })
    }

    /// Whether more than half of the capacity is in use.
    pub fn is_crowded(&self) -> bool {
        self.table.lock().total() > self.capacity / 2
    }
}

impl SharePermit {
    /// Resolves when the permit is evicted. Never resolves if it is dropped first.
    pub fn evicted(&self) -> BoxFuture<'static, ()> {
        Box::pin(self.evicted.clone().cancelled_owned())
    }

    /// Makes this permit the last of its holder's to be evicted.
    pub fn mark_used(&self) {
        self.share.table.lock().mark_used(self.id);
    }
}

impl Drop for SharePermit {
    fn drop(&mut self) {
        self.share.table.lock().remove(self.id);
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    #[test]
    fn an_evicted_permit_is_notified_and_released_once() {
        let share = FairShare::new(3);
        let take = |host: u8| share.acquire(ShareHolder::anonymous([10, 0, 0, host].into()), 1);
        let greedy = [1; 3].map(|host| take(host).unwrap());
        assert!(share.is_crowded() && take(1).is_err());
        greedy[0].mark_used();
        let _modest = take(2).unwrap();
        assert_eq!(greedy.each_ref().map(|it| it.evicted().now_or_never().is_some()), [false, true, false]);
        drop(greedy);
        assert_eq!(share.table.lock().total(), 1);
        assert!(!share.is_crowded());
    }
}
