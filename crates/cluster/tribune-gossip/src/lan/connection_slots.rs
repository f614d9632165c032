//! Connection limits with eviction. When all slots are taken, the client with the most connections loses its oldest
//! connection that has not sent a request yet, so idle connections cannot lock out new ones.

use std::cmp::Reverse;
use std::net::IpAddr;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;
use tribune_core::fair_share::{ShareHolder, ShareId, ShareTable};

/// Maximum number of concurrent connections.
const CONNECTIONS_MAX: usize = 256;

/// Maximum number of concurrent connections per client.
const CONNECTIONS_PER_CLIENT_MAX: usize = 32;

/// Memory budget for the requests of all connections. A request proves the gossip key only once it is complete.
const REQUESTS_BYTES_MAX: usize = 32 << 20;

/// The slot table, shared between clones.
#[derive(Clone, Default)]
pub(super) struct ConnectionSlots(Arc<Mutex<ShareTable<SlotConnection>>>);

struct SlotConnection {
    /// Whether the request has not been fully received yet.
    awaits_request: bool,
    request_bytes: usize,
    revoked: CancellationToken,
}

/// The slot of one connection, released on drop.
pub(super) struct ConnectionSlot {
    slots: ConnectionSlots,
    id: ShareId,
    /// Canceled when the connection is evicted.
    pub(super) revoked: CancellationToken,
}

impl ConnectionSlots {
    /// Acquires a slot for a connection from this address. Returns `None` if the client is at its limit and all of its
    /// connections have requests in progress.
    pub(super) fn acquire(&self, address: IpAddr) -> Option<ConnectionSlot> {
        let client = ShareHolder::anonymous(address);
        let mut table = self.0.lock();
        let loser = if table.held_by(client) >= CONNECTIONS_PER_CLIENT_MAX {
            Some(table.entries_of(client).find(|(_, it)| it.awaits_request)?.0)
        } else if table.total() >= CONNECTIONS_MAX {
            find_evictable(&table)
        } else {
            None
        };
        if let Some(evicted) = loser.and_then(|id| table.remove(id)) {
            evicted.revoked.cancel();
        }

        let revoked = CancellationToken::new();
        let id = table.insert(
            client,
            1,
            SlotConnection { awaits_request: true, request_bytes: 0, revoked: revoked.clone() },
        );
        Some(ConnectionSlot { slots: self.clone(), id, revoked })
    }
}

impl ConnectionSlot {
    /// Charges the announced size of the request. Over the budget, the client with the most bytes loses its largest
    /// request, which may be this one.
    pub(super) fn reserve(&self, bytes: usize) {
        let mut table = self.slots.0.lock();
        if let Some(connection) = table.get_mut(self.id) {
            connection.request_bytes = bytes;
        }
        while let Some(evicted) = find_over_budget(&table).and_then(|id| table.remove(id)) {
            evicted.revoked.cancel();
        }
    }

    /// Records that the request has been fully received.
    pub(super) fn mark_request_received(&self) {
        if let Some(connection) = self.slots.0.lock().get_mut(self.id) {
            connection.awaits_request = false;
        }
    }
}

impl Drop for ConnectionSlot {
    fn drop(&mut self) {
        self.slots.0.lock().remove(self.id);
    }
}

/// Returns the oldest connection of the largest clients, preferring one without a request.
fn find_evictable(table: &ShareTable<SlotConnection>) -> Option<ShareId> {
    let (_, most) = table.holders().next()?;
    let largest = table.holders().take_while(|(_, count)| *count == most);
    let candidates = largest.flat_map(|(client, _)| table.entries_of(client));
    candidates.max_by_key(|(id, it)| (it.awaits_request, Reverse(*id))).map(|(id, _)| id)
}

/// Returns the largest request of the client with the most bytes, if all requests together exceed their budget.
fn find_over_budget(table: &ShareTable<SlotConnection>) -> Option<ShareId> {
    let bytes_of = |client: ShareHolder| table.entries_of(client).map(|(_, it)| it.request_bytes).sum::<usize>();
    if table.holders().map(|(client, _)| bytes_of(client)).sum::<usize>() <= REQUESTS_BYTES_MAX {
        return None;
    }
    let (largest, _) = table.holders().max_by_key(|(client, _)| bytes_of(*client))?;
    table.entries_of(largest).max_by_key(|(_, it)| it.request_bytes).map(|(id, _)| id)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn host(number: u8) -> IpAddr {
        IpAddr::from([10, 0, 0, number])
    }

    /// All slots, taken by clients with the largest number that one may have.
    fn crowd(slots: &ConnectionSlots) -> Vec<ConnectionSlot> {
        let clients = (CONNECTIONS_MAX / CONNECTIONS_PER_CLIENT_MAX) as u8;
        let hosts = (0..clients).flat_map(|number| [host(number); CONNECTIONS_PER_CLIENT_MAX]);
        hosts.map(|host| slots.acquire(host).unwrap()).collect()
    }

    #[test]
    fn new_connection_evicts_oldest_silent_one() {
        let slots = ConnectionSlots::default();
        let held = crowd(&slots);
        held[0].mark_request_received();
        let newcomers = [200, 201].map(|number| slots.acquire(host(number)).unwrap());
        let ended: Vec<usize> = (0..held.len()).filter(|at| held[*at].revoked.is_cancelled()).collect();
        assert_eq!(ended, [1, CONNECTIONS_PER_CLIENT_MAX], "each time of a client with most");
        assert!(newcomers.iter().all(|slot| !slot.revoked.is_cancelled()));
        assert_eq!(slots.0.lock().total(), CONNECTIONS_MAX);
        drop((held, newcomers));
        assert_eq!(slots.0.lock().total(), 0);
    }

    #[test]
    fn client_at_limit_evicts_only_own_connections() {
        let slots = ConnectionSlots::default();
        let held: Vec<ConnectionSlot> =
            [host(1); CONNECTIONS_PER_CLIENT_MAX].map(|it| slots.acquire(it).unwrap()).into();
        let again = slots.acquire(host(1)).unwrap();
        assert!(held[0].revoked.is_cancelled() && !held[1].revoked.is_cancelled());
        held.iter().chain([&again]).for_each(ConnectionSlot::mark_request_received);
        assert!(slots.acquire(host(1)).is_none(), "all connections are busy");
        assert!(slots.acquire(host(2)).is_some());
    }

    #[test]
    fn large_requests_share_a_budget_and_spare_a_smaller_client() {
        let slots = ConnectionSlots::default();
        let flood = crowd(&slots);
        let member = slots.acquire(host(200)).unwrap();
        member.reserve(1 << 20);
        for slot in &flood {
            slot.reserve(2 << 20);
        }
        assert_eq!(flood.iter().filter(|slot| !slot.revoked.is_cancelled()).count(), 15);
        assert!(!member.revoked.is_cancelled());
    }
}
