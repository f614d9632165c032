//! Start-time fair queueing across clients: each client has its own queue, and the least served client goes next. A
//! client that sends many requests delays only its own.
//!
//! Every item has the same cost: it increments its client's start tag. A new client starts just before the queue's
//! virtual time, so it is served next, and it is removed once the others have been served as often.

use std::collections::{BTreeMap, VecDeque};

/// A fair queue of work for clients `K`.
#[derive(Debug)]
pub(crate) struct FairQueue<K, T> {
    client_queues: BTreeMap<K, ClientQueue<T>>,
    /// The highest start tag served so far.
    virtual_time: u64,
    arrival_count: u64,
    per_client_max: usize,
}

#[derive(Debug)]
struct ClientQueue<T> {
    /// The client with the lowest start tag is served next.
    start_tag: u64,
    /// Queued items with their arrival sequence numbers.
    waiting: VecDeque<(u64, T)>,
}

/// An item that can be queued. Equality identifies duplicates.
pub(crate) trait QueuedWork: PartialEq {
    /// Returns whether a caller is still waiting for this item.
    fn has_waiter(&self) -> bool;
}

/// The client has reached its limit of queued items.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct ClientQueueFull;

impl<K: Ord, T: QueuedWork> FairQueue<K, T> {
    pub(crate) fn new(per_client_max: usize) -> Self {
        Self { client_queues: BTreeMap::new(), virtual_time: 1, arrival_count: 0, per_client_max }
    }

    /// Appends an item to the client's queue unless it is already queued.
    pub(crate) fn push(&mut self, client: K, work: T) -> Result<(), ClientQueueFull> {
        let newcomer = ClientQueue { start_tag: self.virtual_time - 1, waiting: VecDeque::new() };
        let queue = self.client_queues.entry(client).or_insert(newcomer);
        if queue.waiting.iter().any(|(_, waiting)| *waiting == work) {
            return Ok(());
        }

        if queue.waiting.len() >= self.per_client_max {
            queue.waiting.retain(|(_, waiting)| waiting.has_waiter());
        }
        if queue.waiting.len() >= self.per_client_max {
            return Err(ClientQueueFull);
        }

        self.arrival_count += 1;
        queue.waiting.push_back((self.arrival_count, work));
        Ok(())
    }

    /// Returns the next item, dropping those that no caller is waiting for.
    pub(crate) fn pop(&mut self) -> Option<T> {
        for queue in self.client_queues.values_mut() {
            while queue.waiting.front().is_some_and(|(_, work)| !work.has_waiter()) {
                queue.waiting.pop_front();
            }
        }

        let waiting = self.client_queues.values_mut().filter(|queue| !queue.waiting.is_empty());
        let next = waiting.min_by_key(|queue| (queue.start_tag, queue.waiting.front().map(|(arrival, _)| *arrival)));
        let Some(queue) = next else {
            self.client_queues.clear();
            return None;
        };

        let work = queue.waiting.pop_front();
        self.virtual_time = self.virtual_time.max(queue.start_tag);
        queue.start_tag += 1;
        let turn = self.virtual_time;
        self.client_queues.retain(|_, queue| !queue.waiting.is_empty() || queue.start_tag >= turn);
        work.map(|(_, work)| work)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Work that ends in a dash counts as abandoned.
    impl QueuedWork for &'static str {
        fn has_waiter(&self) -> bool {
            !self.ends_with('-')
        }
    }

    struct Queue(FairQueue<char, &'static str>);

    impl Queue {
        fn new() -> Self {
            Self(FairQueue::new(3))
        }

        fn push(&mut self, work: &'static str) -> Result<(), ClientQueueFull> {
            let client = work.chars().next().unwrap();
            self.0.push(client, work)
        }

        fn take(&mut self, count: usize) -> String {
            std::iter::from_fn(|| self.0.pop()).take(count).collect::<Vec<_>>().join(" ")
        }
    }

    #[test]
    fn clients_are_served_round_robin_with_new_clients_first() {
        let mut queue = Queue::new();
        for work in ["a1", "a2", "a3", "b1", "b2"] {
            queue.push(work).unwrap();
        }
        assert_eq!(queue.take(3), "a1 b1 a2");
        queue.push("c1").unwrap();
        queue.push("c2").unwrap();
        assert_eq!(queue.take(9), "c1 b2 c2 a3");
        assert!(queue.0.client_queues.is_empty(), "idle clients are removed");
    }

    #[test]
    fn immediate_resubmission_gains_no_priority() {
        let mut queue = Queue::new();
        queue.push("b1").unwrap();
        for work in ["a1", "a2", "a3"] {
            queue.push(work).unwrap();
            queue.take(1);
        }
        assert_eq!(queue.take(1), "a3", "b is served before a's second item");
    }

    #[test]
    fn sequential_clients_do_not_starve_others() {
        let mut queue = Queue::new();
        ["a1", "a2", "a3", "b", "c", "d", "e"].into_iter().for_each(|work| queue.push(work).unwrap());
        let mut served = 0;
        for _ in 0..100 {
            match queue.0.pop().unwrap() {
                work if work.starts_with('a') => {
                    served += 1;
                    queue.push(work).unwrap();
                }
                work => queue.push(work).unwrap(),
            }
        }
        assert!((19..=21).contains(&served), "{served} of 100 for one of five");
    }

    #[test]
    fn queue_limit_is_per_client() {
        let mut queue = Queue::new();
        for work in ["a1", "a2", "a3"] {
            queue.push(work).unwrap();
        }
        assert_eq!(queue.push("a4"), Err(ClientQueueFull));
        assert_eq!(queue.push("a3"), Ok(()), "the item is already queued");
        assert_eq!(queue.push("b1"), Ok(()));
        assert_eq!(queue.take(9), "a1 b1 a2 a3");
    }

    #[test]
    fn abandoned_work_is_skipped() {
        let mut queue = Queue::new();
        for work in ["a1-", "a2-", "a3-", "a4", "b1-"] {
            queue.push(work).unwrap();
        }
        assert_eq!(queue.take(9), "a4");
    }
}
