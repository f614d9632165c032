//! Single-flight: concurrent identical requests are sent once.
//!
//! ```text
//!  first caller ─▶ gathering ── the call before has ended, or took too long ──▶ running ─▶ ended
//!                      ▲ any caller may join                                       ▲ joined by those that accept
//!                                                                                    slightly stale data
//! ```
//!
//! A read that must observe all earlier writes joins only a call that has not started. A call is canceled when its last
//! waiter is dropped. Calls to another datacenter need not wait for the call before: see [`CallPace`].

use std::hash::Hash;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use foldhash::HashMap;
use futures::FutureExt;
use futures::future::{BoxFuture, Shared, WeakShared};
use parking_lot::Mutex;
use tokio::task::JoinError;
use tokio::time::Instant;
use tokio_util::task::AbortOnDropHandle;
use tracing::{debug, field};
use tribune_trace::{RequestId, in_current_request};

use crate::forward::call_pace::{CallPace, ResponseWeight};

/// Maximum time that a gathering call waits for its predecessor before running concurrently with it.
const GATHER_TIME_MAX: Duration = Duration::from_millis(200);

/// Maximum number of scheduler rounds in which callers may join. Gathering stops after a round with no new caller.
const ROUNDS_MAX: usize = 64;

/// The calls that a caller may join.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum JoinPolicy {
    /// Only one that has not started yet.
    NotStarted,
    /// Any call, including a running one.
    Any,
}

/// When a call starts while an identical one is running.
pub(crate) enum CallOverlap<T> {
    /// Once that has ended, or has taken too long.
    Avoided,
    /// After a small part of its duration, unless this function finds the responses heavy.
    Paced(fn(&T) -> ResponseWeight),
}

type SharedCall<T> = Shared<BoxFuture<'static, T>>;
type CallSlots<K, T> = Arc<Mutex<HashMap<K, CallSlot<T>>>>;

/// The calls in flight, by key.
pub(crate) struct SingleFlight<K, T: Clone> {
    slots: CallSlots<K, T>,
    next_id: AtomicU64,
}

/// The call that a caller waits for.
pub(crate) struct JoinedCall<T> {
    pub(crate) result: SharedCall<T>,
    /// Whether it was started for this caller.
    pub(crate) is_new: bool,
}

struct CallSlot<T: Clone> {
    gathering: Option<WeakCall<T>>,
    /// The call that has started last.
    running: Option<WeakCall<T>>,
    pace: CallPace,
    /// Total number of callers that have joined its calls.
    callers: u64,
}

/// A call in the table, which must not keep it running once its waiters are gone.
struct WeakCall<T> {
    id: u64,
    result: WeakShared<BoxFuture<'static, T>>,
    /// The request that started the call. Other nodes log it under this ID only.
    started_by: Option<RequestId>,
}

impl<T: Clone> CallSlot<T> {
    /// Returns a call that a new caller may join, and the request that started it.
    fn joinable_call(&self, join: JoinPolicy) -> Option<(SharedCall<T>, Option<RequestId>)> {
        // Every caller prefers the call that has not started, because its result is newer.
        if let Some(gathering) = &self.gathering
            && let Some(result) = gathering.result.upgrade()
        {
            return Some((result, gathering.started_by));
        }
        match join {
            JoinPolicy::Any => Some((self.running_call()?, self.running.as_ref()?.started_by)),
            JoinPolicy::NotStarted => None,
        }
    }

    /// Returns the call that a new one waits for, and the limit of that wait.
    fn call_ahead(&self, overlap: &CallOverlap<T>) -> Option<(SharedCall<T>, Duration)> {
        let delay = match overlap {
            CallOverlap::Avoided => None,
            CallOverlap::Paced(_) => self.pace.next_delay(Instant::now()),
        };
        let wait = delay.map_or(GATHER_TIME_MAX, |delay| delay.min(GATHER_TIME_MAX));
        if wait.is_zero() { None } else { Some((self.running_call()?, wait)) }
    }

    fn running_call(&self) -> Option<SharedCall<T>> {
        self.running.as_ref()?.result.upgrade()
    }
}

impl<K, T> SingleFlight<K, T>
where
    K: Clone + Eq + Hash + Send + Sync + 'static,
    T: Clone + Send + Sync + 'static,
{
    pub(crate) fn new() -> Self {
        Self { slots: Arc::default(), next_id: AtomicU64::new(0) }
    }

    /// Returns a joinable call for `key`, starting a new call if there is none.
    pub(crate) fn join_or_start<F>(
        &self,
        key: &K,
        join: JoinPolicy,
        call: impl FnOnce() -> F + Send + 'static,
    ) -> JoinedCall<T>
    where
        F: Future<Output = T> + Send + 'static,
    {
        self.join_or_overlap(key, join, CallOverlap::Avoided, call)
    }

    /// Like [`Self::join_or_start`], with a choice of when a new call starts.
    pub(crate) fn join_or_overlap<F>(
        &self,
        key: &K,
        join: JoinPolicy,
        overlap: CallOverlap<T>,
        call: impl FnOnce() -> F + Send + 'static,
    ) -> JoinedCall<T>
    where
        F: Future<Output = T> + Send + 'static,
    {
        let mut slots = self.slots.lock();
        let empty = || CallSlot { gathering: None, running: None, pace: CallPace::default(), callers: 0 };
        let slot = slots.entry(key.clone()).or_insert_with(empty);
        slot.callers += 1;
        if let Some((result, started_by)) = slot.joinable_call(join) {
            drop(slots);
            debug!(started_by = started_by.map(field::display), "joining the call of an identical request");
            return JoinedCall { result, is_new: false };
        }

        let id = self.next_id.fetch_add(1, Ordering::Relaxed);
        let ahead = slot.call_ahead(&overlap);
        let entry = CallEntry { slots: self.slots.clone(), key: key.clone(), id };
        // The call has its own task, so that it does not depend on any one of its callers being polled.
        let task = tokio::spawn(in_current_request(run_call(entry.clone(), ahead, overlap, call)));
        let result = wait_for_call(CallGuard(entry), AbortOnDropHandle::new(task)).boxed().shared();
        slot.gathering = result.downgrade().map(|result| WeakCall { id, result, started_by: RequestId::current() });
        JoinedCall { result, is_new: true }
    }
}

async fn wait_for_call<K: Eq + Hash, T: Clone>(_guard: CallGuard<K, T>, task: AbortOnDropHandle<T>) -> T {
    match task.await.map_err(JoinError::try_into_panic) {
        Ok(response) => response,
        Err(Ok(panic)) => std::panic::resume_unwind(panic),
        // The runtime is shutting down and will drop the waiters.
        Err(Err(_)) => std::future::pending().await,
    }
}

async fn run_call<K, T, F>(
    entry: CallEntry<K, T>,
    ahead: Option<(SharedCall<T>, Duration)>,
    overlap: CallOverlap<T>,
    call: impl FnOnce() -> F + Send,
) -> T
where
    K: Eq + Hash,
    T: Clone + Send + Sync,
    F: Future<Output = T> + Send,
{
    match ahead {
        // The callers that arrive during this wait all share the call.
        Some((ahead, wait)) => {
            let _ = tokio::time::timeout(wait, ahead).await;
        }
        None => gather_callers(&entry).await,
    }
    entry.mark_started();
    let response = call().await;
    if let CallOverlap::Paced(weigh) = overlap {
        entry.note_response(weigh(&response));
    }
    response
}

/// Yields so that all callers whose tasks are ready can join.
async fn gather_callers<K: Eq + Hash, T: Clone>(entry: &CallEntry<K, T>) {
    let mut joined = entry.caller_count();
    for _ in 0..ROUNDS_MAX {
        tokio::task::yield_now().await;
        let before = joined;
        joined = entry.caller_count();
        if before == joined {
            break;
        }
    }
}

/// A call's location in the table.
#[derive(Clone)]
struct CallEntry<K, T: Clone> {
    slots: CallSlots<K, T>,
    key: K,
    id: u64,
}

/// Removes a call from the table when it completes or has no more waiters.
struct CallGuard<K: Eq + Hash, T: Clone>(CallEntry<K, T>);

impl<K: Eq + Hash, T: Clone> CallEntry<K, T> {
    fn caller_count(&self) -> u64 {
        self.slots.lock().get(&self.key).map_or(0, |slot| slot.callers)
    }

    fn mark_started(&self) {
        let mut slots = self.slots.lock();
        if let Some(slot) = slots.get_mut(&self.key)
            && let Some(gathering) = &slot.gathering
            && gathering.id == self.id
        {
            slot.running = slot.gathering.take();
            slot.pace.note_start(self.id, Instant::now());
        }
    }

    fn note_response(&self, weight: ResponseWeight) {
        if let Some(slot) = self.slots.lock().get_mut(&self.key) {
            slot.pace.note_response(self.id, weight, Instant::now());
        }
    }
}

impl<K: Eq + Hash, T: Clone> Drop for CallGuard<K, T> {
    fn drop(&mut self) {
        let CallEntry { slots, key, id } = &self.0;
        let mut slots = slots.lock();
        let Some(slot) = slots.get_mut(key) else { return };
        // A later call may have taken either place.
        for place in [&mut slot.gathering, &mut slot.running] {
            if let Some(call) = place
                && call.id == *id
            {
                *place = None;
            }
        }
        slot.pace.note_end(*id);
        if slot.gathering.is_none() && slot.pace.is_idle() {
            slots.remove(key);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::AtomicUsize;

    use super::*;

    const KEY: u8 = 7;

    impl<T: Clone + Send + Sync + 'static> SingleFlight<u8, T> {
        async fn run<F>(&self, key: &u8, join: JoinPolicy, call: impl FnOnce() -> F + Send + 'static) -> T
        where
            F: Future<Output = T> + Send + 'static,
        {
            self.join_or_start(key, join, call).result.await
        }
    }

    #[tokio::test(start_paused = true)]
    async fn concurrent_callers_share_one_call() {
        let single_flight = SingleFlight::new();
        let calls = Arc::new(AtomicUsize::new(0));
        let run = || {
            let calls = calls.clone();
            let single_flight = &single_flight;
            async move {
                let call = move || async move {
                    tokio::time::sleep(Duration::from_millis(50)).await;
                    calls.fetch_add(1, Ordering::Relaxed)
                };
                single_flight.run(&KEY, JoinPolicy::NotStarted, call).await
            }
        };

        let results = futures::future::join_all((0..1000).map(|_| run())).await;
        assert_eq!(results, vec![0; 1000]);
        assert_eq!(calls.load(Ordering::Relaxed), 1);
        assert!(single_flight.slots.lock().is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn joining_started_call_depends_on_policy() {
        let single_flight = SingleFlight::new();
        let call = |number: u8| {
            move || async move {
                tokio::time::sleep(Duration::from_millis(50)).await;
                number
            }
        };

        let later = async {
            tokio::time::sleep(Duration::from_millis(20)).await;
            let any = single_flight.run(&KEY, JoinPolicy::Any, call(2));
            futures::join!(single_flight.run(&KEY, JoinPolicy::NotStarted, call(3)), any)
        };
        let (first, (fresh, any)) = futures::join!(single_flight.run(&KEY, JoinPolicy::Any, call(1)), later);
        // A caller that may join any call prefers the pending one, which is newer.
        assert_eq!((first, fresh, any), (1, 3, 3));
    }

    #[tokio::test(start_paused = true)]
    async fn hanging_call_does_not_block_next() {
        let single_flight = SingleFlight::new();
        let hanging = single_flight.run(&KEY, JoinPolicy::Any, futures::future::pending::<u8>);
        let next = async {
            tokio::time::sleep(Duration::from_millis(20)).await;
            single_flight.run(&KEY, JoinPolicy::NotStarted, || async { 2 }).await
        };
        let either = futures::future::select(Box::pin(hanging), Box::pin(next)).await;
        assert!(matches!(either, futures::future::Either::Right((2, _))));
        drop(either);
        assert!(single_flight.slots.lock().is_empty(), "an abandoned call frees its slot");
    }
}
