//! Accounting of memory held on behalf of clients: pending requests, incoming bodies, and unread responses.
//!
//! ```text
//!   all clients ─┬─ a client ─┬─ a connection
//!                │            ╰─ a connection
//!                ╰─ a client ─── a connection
//! ```
//!
//! An exhausted budget still admits children that hold less than an equal share of it, so a client that exhausts it
//! blocks only itself. Children that arrive one by one would get several budgets that way, so the share becomes much
//! smaller once the budget is exceeded by a quarter.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering::Relaxed};

use bytes::Bytes;
use parking_lot::Mutex;

/// Minimum size of a counted response. Smaller ones can accumulate only over HTTP/2, which counts their chunks.
pub(crate) const COUNTED_BYTES_MIN: usize = 2048;
/// Responses of at least this size are counted once regardless of holders, because a list that thousands wait for is
/// rendered once and shared.
pub(crate) const SHARED_BYTES_MIN: usize = 16 * 1024;
/// The divisor of the equal share in a budget that is exceeded by a quarter.
const OVERDRAWN_DIVISOR: usize = 16;

/// The memory usage of one connection, one client, or all clients.
#[derive(Debug)]
pub(crate) struct MemoryShare {
    id: u64,
    parent: Option<Arc<Self>>,
    /// The budget for all children of this share together.
    bytes_max: AtomicUsize,
    parts: AtomicUsize,
    held: AtomicUsize,
    /// Large responses by memory address.
    responses: Mutex<HashMap<usize, SharedResponseBytes>>,
}

#[derive(Debug)]
struct SharedResponseBytes {
    holders: usize,
    bytes: usize,
}

impl MemoryShare {
    /// Creates a root share.
    pub(crate) fn new(bytes_max: usize) -> Arc<Self> {
        Self::within(None, bytes_max)
    }

    /// Creates a child share whose own children may hold `bytes_max` in total.
    pub(crate) fn part(self: &Arc<Self>, bytes_max: usize) -> Arc<Self> {
        self.parts.fetch_add(1, Relaxed);
        Self::within(Some(Arc::clone(self)), bytes_max)
    }

    fn within(parent: Option<Arc<Self>>, bytes_max: usize) -> Arc<Self> {
        static NEXT_ID: AtomicU64 = AtomicU64::new(1);
        let bytes_max = AtomicUsize::new(bytes_max);
        let parts = AtomicUsize::new(0);
        let held = AtomicUsize::new(0);
        let responses = Mutex::default();
        Arc::new(Self { id: NEXT_ID.fetch_add(1, Relaxed), parent, bytes_max, parts, held, responses })
    }

    /// Changes the budget of this share's children.
    pub(crate) fn set_budget(&self, bytes_max: usize) {
        self.bytes_max.store(bytes_max, Relaxed);
    }

    /// Returns a number that is unique in this process. Each connection has its own share, so it identifies that too.
    pub(crate) fn id(&self) -> u64 {
        self.id
    }

    /// Returns whether `bytes` more may be held. An amount larger than the budget is admitted if the budget is not yet
    /// exhausted.
    pub(crate) fn has_room(&self, bytes: usize) -> bool {
        let Some(parent) = &self.parent else { return true };
        let bytes_max = parent.bytes_max.load(Relaxed);
        if let Some(excess) = parent.held.load(Relaxed).checked_sub(bytes_max) {
            let mut equal_part = bytes_max / parent.parts.load(Relaxed).max(1);
            if excess > bytes_max / 4 {
                equal_part /= OVERDRAWN_DIVISOR;
            }
            if self.held.load(Relaxed).saturating_add(bytes) > equal_part {
                return false;
            }
        }
        parent.has_room(bytes)
    }

    /// Counts `bytes` until the reservation is dropped.
    pub(crate) fn reserve(self: &Arc<Self>, bytes: usize) -> MemoryReservation {
        self.add(bytes, None);
        MemoryReservation { share: Arc::clone(self), bytes: AtomicUsize::new(bytes), response: None }
    }

    /// Counts a response until all slices of the result are dropped, including those in hyper's buffers.
    pub(crate) fn reserve_response(self: &Arc<Self>, response: Bytes) -> Bytes {
        if response.len() < COUNTED_BYTES_MIN {
            return response;
        }
        let address = (response.len() >= SHARED_BYTES_MIN).then(|| response.as_ptr().addr());
        self.add(response.len(), address);
        let bytes = AtomicUsize::new(response.len());
        let held = MemoryReservation { share: Arc::clone(self), bytes, response: address };
        Bytes::from_owner(ReservedResponse { _held: held, response })
    }

    fn add(&self, bytes: usize, response: Option<usize>) {
        if let Some(address) = response {
            let mut responses = self.responses.lock();
            let response = responses.entry(address).or_insert(SharedResponseBytes { holders: 0, bytes });
            response.holders += 1;
            if response.holders > 1 {
                return;
            }
        }
        self.held.fetch_add(bytes, Relaxed);
        if let Some(parent) = &self.parent {
            parent.add(bytes, response);
        }
    }

    fn release(&self, mut bytes: usize, response: Option<usize>) {
        if let Some(address) = response {
            let mut responses = self.responses.lock();
            let Some(response) = responses.get_mut(&address) else { return };
            response.holders -= 1;
            if response.holders > 0 {
                return;
            }
            bytes = response.bytes;
            responses.remove(&address);
        }
        self.held.fetch_sub(bytes, Relaxed);
        if let Some(parent) = &self.parent {
            parent.release(bytes, response);
        }
    }
}

impl Drop for MemoryShare {
    fn drop(&mut self) {
        if let Some(parent) = &self.parent {
            parent.parts.fetch_sub(1, Relaxed);
        }
    }
}

/// A reservation of counted bytes, released on drop.
#[derive(Debug)]
pub struct MemoryReservation {
    share: Arc<MemoryShare>,
    bytes: AtomicUsize,
    response: Option<usize>,
}

impl MemoryReservation {
    pub(crate) fn share(&self) -> &Arc<MemoryShare> {
        &self.share
    }

    /// Reserves additional bytes if the budget allows.
    pub(crate) fn try_grow(&self, bytes: usize) -> bool {
        let has_room = self.share.has_room(bytes);
        if has_room {
            self.grow(bytes);
        }
        has_room
    }

    /// Reserves additional bytes, even if that exceeds the budget.
    pub(crate) fn grow(&self, bytes: usize) {
        self.share.add(bytes, None);
        self.bytes.fetch_add(bytes, Relaxed);
    }
}

impl Drop for MemoryReservation {
    fn drop(&mut self) {
        self.share.release(*self.bytes.get_mut(), self.response);
    }
}

/// A response with its reservation. The reservation must drop first, because another response may reuse the freed
/// address.
struct ReservedResponse {
    _held: MemoryReservation,
    response: Bytes,
}

impl AsRef<[u8]> for ReservedResponse {
    fn as_ref(&self) -> &[u8] {
        &self.response
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn held(share: &MemoryShare) -> usize {
        share.held.load(Relaxed)
    }

    #[test]
    fn exhausted_budget_blocks_only_its_largest_user() {
        let all = MemoryShare::new(1000);
        let greedy = all.part(600);
        let modest = all.part(600);
        let first = greedy.part(0);
        let second = greedy.part(0);
        let third = modest.part(0);
        assert!(first.has_room(5000), "an oversized request is admitted while there is room");

        let much = first.reserve(700);
        assert!(!first.has_room(1), "the client has exhausted its budget");
        assert!(second.has_room(300) && !second.has_room(301), "its other connection has its part");
        let more = second.reserve(300);
        assert!(!second.has_room(1));
        assert!(third.has_room(500) && !third.has_room(501), "another client has its part of the whole");

        drop((much, more));
        assert!(first.has_room(5000));
        assert_eq!(held(&all), 0);
    }

    #[test]
    fn shared_response_is_counted_once() {
        let all = MemoryShare::new(1 << 20);
        let client = all.part(1 << 20);
        let connections = [client.part(0), client.part(0), all.part(0)];
        let response = Bytes::from(vec![1; SHARED_BYTES_MIN]);
        let mut readers: Vec<_> = connections.iter().map(|it| it.reserve_response(response.clone())).collect();
        assert_eq!((held(&client), held(&all)), (response.len(), response.len()));

        let last_chunk = readers.remove(0).split_off(response.len() - 1);
        drop(readers);
        assert_eq!(
            (held(&client), held(&all)),
            (response.len(), response.len()),
            "one chunk keeps the whole reservation"
        );

        drop(last_chunk);
        assert_eq!((held(&client), held(&all)), (0, 0));
        assert!(all.responses.lock().is_empty());
    }

    #[test]
    fn reservation_grows_up_to_budget() {
        let client = MemoryShare::new(100);
        let connection = client.part(0);
        let request = connection.reserve(10);
        assert!(request.try_grow(100) && !request.try_grow(1));
        drop(request);
        assert_eq!(held(&client), 0);
    }

    #[test]
    fn more_connections_do_not_multiply_a_budget() {
        let client = MemoryShare::new(10_000);
        let mut reservations = Vec::new();
        for _ in 0..64 {
            let reservation = client.part(0).reserve(0);
            while reservation.try_grow(1) {}
            reservations.push(reservation);
        }
        assert!(held(&client) < 15_000, "{}", held(&client));
    }
}
