//! A linearizability checker. A history is linearizable if a single object could have produced it by executing one call
//! at a time, each at some point between its request and its response.
//!
//! The algorithm is Wing and Gong's with Lowe's memoization: try each call that may come next, and never revisit the
//! same set of completed calls with the same state. A call without a response may have taken effect at any later time,
//! or never. Trying every subset of such calls would be exponential, so an order is pruned when another one has reached
//! the same point with fewer of them.

mod catalog;
mod kv;
mod lock;

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashMap};
use std::hash::Hash;

pub use catalog::{CatalogCall, CatalogModel};
pub use kv::{KvCall, KvModel};
pub use lock::{LockCall, LockModel};

/// Maximum number of memoized orders (a few hundred megabytes) before a history is abandoned as too complex.
const ORDERS_MAX: usize = 2_000_000;

/// The sequential specification of an object.
pub trait Model {
    /// The object's state.
    type State: Clone + Eq + Hash;
    /// A call and its result. The result is absent if the outcome is unknown.
    type Call: PartialEq;

    /// Returns the state before the first call.
    fn initial() -> Self::State;

    /// Returns the state after the call, or `None` if its result is impossible in this state. A call with an unknown
    /// outcome is assumed to have taken effect; the checker handles the case where it did not.
    fn apply(state: &Self::State, call: &Self::Call) -> Option<Self::State>;
}

/// One call of a history.
#[derive(Debug, Clone)]
pub struct Event<C> {
    /// The call.
    pub call: C,
    /// When the call was sent, on a clock that all clients share.
    pub sent: u64,
    /// When the response arrived, or `None` if the outcome is unknown.
    pub completed: Option<u64>,
}

/// The result of a check.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Verdict {
    /// Some order explains every result.
    Linearizable,
    /// No order explains every result. Holds the call at which the longest valid order got stuck.
    Violated(usize),
    /// There are too many possible orders to decide.
    Undecided,
}

/// Checks the history of one object.
pub fn check<M: Model>(history: &[Event<M::Call>]) -> Verdict {
    let mut search = Search::<M>::new(history);
    let mut furthest = 0;
    while let Some((_, order)) = search.open.pop_first() {
        if order.done.in_a_row == search.completed.len() {
            return Verdict::Linearizable;
        }
        if search.orders > ORDERS_MAX {
            return Verdict::Undecided;
        }
        furthest = furthest.max(order.done.in_a_row);
        search.extend(&order);
    }
    Verdict::Violated(search.completed[furthest])
}

/// A best-first search for an order of the calls.
struct Search<'a, M: Model> {
    history: &'a [Event<M::Call>],
    /// The calls that got a response, in response order.
    completed: Vec<usize>,
    /// The other calls in the order sent, each with the most recent earlier call that equals it.
    incomplete: Vec<(usize, Option<usize>)>,
    /// Orders still to be extended. Those with the fewest unanswered calls come first because they prune others; among
    /// them, the one that has progressed furthest.
    open: BTreeMap<(usize, Reverse<usize>, usize), PartialOrder<M::State>>,
    /// For each search position, the sets of unanswered calls with which it was reached.
    reached: HashMap<(DoneCalls, M::State), Vec<Vec<usize>>>,
    orders: usize,
}

/// A prefix of an order.
struct PartialOrder<S> {
    done: DoneCalls,
    state: S,
    /// The unanswered calls that are assumed to have taken effect.
    assumed: Vec<usize>,
}

/// The set of answered calls that an order includes, by their position in response order.
#[derive(Clone, Default, PartialEq, Eq, Hash)]
struct DoneCalls {
    /// Length of the contiguous prefix.
    in_a_row: usize,
    /// Positions beyond the prefix, sorted.
    ahead: Vec<usize>,
}

impl<'a, M: Model> Search<'a, M> {
    fn new(history: &'a [Event<M::Call>]) -> Self {
        let mut calls: Vec<_> = (0..history.len()).collect();
        calls.sort_by_key(|call| history[*call].completed.unwrap_or(history[*call].sent));
        let (completed, incomplete): (_, Vec<usize>) =
            calls.iter().partition(|call| history[**call].completed.is_some());
        let with_twin = |(position, call): (usize, &usize)| {
            (*call, incomplete[..position].iter().copied().rfind(|other| history[*other].call == history[*call].call))
        };
        let incomplete = incomplete.iter().enumerate().map(with_twin).collect();
        let mut search =
            Self { history, completed, incomplete, open: BTreeMap::new(), reached: HashMap::new(), orders: 0 };
        search.add(PartialOrder { done: DoneCalls::default(), state: M::initial(), assumed: Vec::new() });
        search
    }

    /// Adds the orders that are one call longer.
    fn extend(&mut self, order: &PartialOrder<M::State>) {
        let history = self.history;
        let PartialOrder { done, state, assumed } = order;
        let next_completion = history[self.completed[done.in_a_row]].completed;
        // Calls whose intervals touch count as concurrent.
        let apply = |call: usize| {
            (Some(history[call].sent) <= next_completion).then(|| M::apply(state, &history[call].call))?
        };
        for position in (done.in_a_row..self.completed.len()).filter(|position| !done.ahead.contains(position)) {
            if let Some(state) = apply(self.completed[position]) {
                self.add(PartialOrder { done: done.with(position), state, assumed: assumed.clone() });
            }
        }
        for position in 0..self.incomplete.len() {
            // Equal calls are interchangeable, so always take the earliest.
            let (call, twin) = self.incomplete[position];
            if !assumed.contains(&call)
                && twin.is_none_or(|twin| assumed.contains(&twin))
                && let Some(state) = apply(call)
            {
                self.add(PartialOrder { done: done.clone(), state, assumed: [assumed, &[call][..]].concat() });
            }
        }
    }

    /// Queues an order unless another one reached the same position with a subset of its unanswered calls, in which
    /// case every continuation of this order also continues that one.
    fn add(&mut self, order: PartialOrder<M::State>) {
        let others = self.reached.entry((order.done.clone(), order.state.clone())).or_default();
        if others.iter().any(|other| other.iter().all(|call| order.assumed.contains(call))) {
            return;
        }
        others.push(order.assumed.clone());
        self.orders += 1;
        self.open.insert((order.assumed.len(), Reverse(order.done.in_a_row), self.orders), order);
    }
}

impl DoneCalls {
    fn with(&self, position: usize) -> Self {
        let Self { mut in_a_row, mut ahead } = self.clone();
        ahead.insert(ahead.partition_point(|other| *other < position), position);
        while ahead.first() == Some(&in_a_row) {
            ahead.remove(0);
            in_a_row += 1;
        }
        Self { in_a_row, ahead }
    }
}

#[cfg(test)]
mod tests;
