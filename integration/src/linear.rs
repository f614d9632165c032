//! Whether a history of calls is linearizable: whether it could have come from one object that did one thing at a
//! time, each call somewhere between when it was sent and when it was answered.
//!
//! The algorithm is Wing and Gong's with Lowe's memory: try the calls that may be next, and never try the same set of
//! done calls with the same state twice. A call without an answer may have been done at any later time, or never. Trying
//! every subset of those would double the work with each, so an order is dropped when another one has come as far with
//! fewer of them.

mod catalog;
mod kv;
mod lock;

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashMap};
use std::hash::Hash;

pub use catalog::{CatalogCall, CatalogModel};
pub use kv::{KvCall, KvModel};
pub use lock::{LockCall, LockModel};

/// Orders remembered before a history is given up as too complex: some hundred megabytes.
const ORDERS_MAX: usize = 2_000_000;

/// What an object does, one call at a time.
pub trait Model {
    /// All that matters of the past.
    type State: Clone + Eq + Hash;
    /// A call with its answer; the answer is absent when the outcome is unknown.
    type Call: PartialEq;

    /// Before the first call.
    fn initial() -> Self::State;

    /// The state after the call, unless its answer cannot be given in this state. A call with unknown outcome is
    /// taken to have been done; that it was not done is the checker's business.
    fn apply(state: &Self::State, call: &Self::Call) -> Option<Self::State>;
}

/// One call of a history.
#[derive(Debug, Clone)]
pub struct Event<C> {
    /// The call.
    pub call: C,
    /// When it was sent, on a clock that all clients share.
    pub sent: u64,
    /// When it was answered; absent when the outcome is unknown.
    pub answered: Option<u64>,
}

/// What the checker found.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Verdict {
    /// One order explains everything.
    Linearizable,
    /// No order does; in the best one, this call had to be done and could not.
    Violated(usize),
    /// Too many possible orders to tell.
    Undecided,
}

/// Judges the history of one object.
pub fn check<M: Model>(history: &[Event<M::Call>]) -> Verdict {
    let mut search = Search::<M>::new(history);
    let mut furthest = 0;
    while let Some((_, order)) = search.open.pop_first() {
        if order.done.in_a_row == search.answered.len() {
            return Verdict::Linearizable;
        }
        if search.orders > ORDERS_MAX {
            return Verdict::Undecided;
        }
        furthest = furthest.max(order.done.in_a_row);
        search.extend(&order);
    }
    Verdict::Violated(search.answered[furthest])
}

/// A best-first search for an order of the calls.
struct Search<'a, M: Model> {
    history: &'a [Event<M::Call>],
    /// The calls that were answered, in the order of their answers.
    answered: Vec<usize>,
    /// The others in the order of sending, each with the last one before it that is equal to it.
    unanswered: Vec<(usize, Option<usize>)>,
    /// Orders that are still to be extended: first those with fewest unanswered calls, which make others needless, and of
    /// these the one that has come furthest.
    open: BTreeMap<(usize, Reverse<usize>, usize), PartialOrder<M::State>>,
    /// With which unanswered calls each place was reached.
    reached: HashMap<(DoneCalls, M::State), Vec<Vec<usize>>>,
    orders: usize,
}

/// The beginning of an order.
struct PartialOrder<S> {
    done: DoneCalls,
    state: S,
    /// The unanswered calls that are taken to have been done.
    assumed: Vec<usize>,
}

/// Which of the answered calls are done, by their place in the order of answers.
#[derive(Clone, Default, PartialEq, Eq, Hash)]
struct DoneCalls {
    /// So many from the first on.
    in_a_row: usize,
    /// And these, sorted.
    ahead: Vec<usize>,
}

impl<'a, M: Model> Search<'a, M> {
    fn new(history: &'a [Event<M::Call>]) -> Self {
        let mut calls: Vec<_> = (0..history.len()).collect();
        calls.sort_by_key(|call| history[*call].answered.unwrap_or(history[*call].sent));
        let (answered, unanswered): (_, Vec<usize>) = calls.iter().partition(|call| history[**call].answered.is_some());
        let with_twin = |(place, call): (usize, &usize)| {
            (*call, unanswered[..place].iter().copied().rfind(|other| history[*other].call == history[*call].call))
        };
        let unanswered = unanswered.iter().enumerate().map(with_twin).collect();
        let mut search =
            Self { history, answered, unanswered, open: BTreeMap::new(), reached: HashMap::new(), orders: 0 };
        search.add(PartialOrder { done: DoneCalls::default(), state: M::initial(), assumed: Vec::new() });
        search
    }

    /// Adds the orders that are one call longer.
    fn extend(&mut self, order: &PartialOrder<M::State>) {
        let (history, PartialOrder { done, state, assumed }) = (self.history, order);
        let next_answer = history[self.answered[done.in_a_row]].answered;
        // Calls that touch count as concurrent.
        let apply =
            |call: usize| (Some(history[call].sent) <= next_answer).then(|| M::apply(state, &history[call].call))?;
        for place in (done.in_a_row..self.answered.len()).filter(|place| !done.ahead.contains(place)) {
            if let Some(state) = apply(self.answered[place]) {
                self.add(PartialOrder { done: done.with(place), state, assumed: assumed.clone() });
            }
        }
        for place in 0..self.unanswered.len() {
            // Of equal calls it does not matter which was done, so it is the earliest.
            let (call, twin) = self.unanswered[place];
            if !assumed.contains(&call)
                && twin.is_none_or(|twin| assumed.contains(&twin))
                && let Some(state) = apply(call)
            {
                self.add(PartialOrder { done: done.clone(), state, assumed: [assumed, &[call][..]].concat() });
            }
        }
    }

    /// Keeps an order unless another one came to the same place with a subset of its unanswered calls:
    /// whatever can follow this one can follow that one.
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
    fn with(&self, place: usize) -> Self {
        let Self { mut in_a_row, mut ahead } = self.clone();
        ahead.insert(ahead.partition_point(|other| *other < place), place);
        while ahead.first() == Some(&in_a_row) {
            ahead.remove(0);
            in_a_row += 1;
        }
        Self { in_a_row, ahead }
    }
}

#[cfg(test)]
mod tests;
