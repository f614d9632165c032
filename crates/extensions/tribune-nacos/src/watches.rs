//! Shared watches. All clients that follow one subject with one token share one blocking query, which also authorizes
//! each result. A watch ends with its last subscriber.
//!
//! A watch that is evicted from the agent's fair share ends with an error, and its subscribers try to start it again.
//! Clients would not resubscribe unless their stream closed, which would also remove their instances.

mod lingering;

use std::collections::HashMap;
use std::hash::Hash;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tribune_core::acl::TokenSecret;
use tribune_core::fair_share::ShareHolder;
use tribune_core::lookup::{OpenLookup, ServiceUse};
use tribune_core::{Authority, Backoff};
use tribune_net::{ClientConnection, FairShare, MemoryReservation, ShareFull, SharePermit};

use self::lingering::LingeringWatches;
use crate::agent_api::{AgentApi, NacosCaller};
use crate::error::Error;
use crate::service_info::next_timestamp_ms;

/// Approximate memory of a watch without its value, charged to the client that started it.
const WATCH_BYTES: usize = 8 * 1024;
/// Approximate memory of a subscription, charged to its client.
const SUBSCRIPTION_BYTES: usize = 1024;

/// Minimum interval between reads that return no new index. After errors it grows to the maximum.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
const POLL_INTERVAL_MAX: Duration = Duration::from_secs(5);

/// How long a subscription to pushes waits for its token to be resolved. Clients cancel a call after three seconds.
const AUTHORIZATION_WAIT: Duration = Duration::from_secs(1);
/// The same while an anonymous watch might be refused. It is long, because a flood that slows the servers must not cost
/// a token its priority.
const CROWDED_WAIT: Duration = Duration::from_secs(60);

/// Interval at which a subscriber tries to restart an evicted watch.
const RESTART_INTERVAL: Duration = Duration::from_secs(5);

/// The watches that are kept for clients that poll may use the fair share divided by this.
const LINGER_DIVISOR: usize = 8;

/// Something that clients can follow.
pub(crate) trait FollowedSubject: Clone + Eq + Hash + Send + Sync + 'static {
    type Value: PartialEq + Send + Sync;

    /// Fails if the caller certainly may not read the subject. Each read is authorized by the API as well.
    fn check_access(&self, authority: &Authority) -> Result<(), Error>;

    /// Returns the service of which a subscriber is a caller.
    fn service_use(&self) -> Option<ServiceUse<&str>> {
        None
    }

    /// Returns how much of the fair share a watch takes.
    fn cost(&self) -> usize {
        1
    }

    /// Reads the latest value, or, with `after`, waits for one that is newer than that reading.
    fn read(
        &self,
        api: &AgentApi,
        token: Option<&TokenSecret>,
        after: Option<WatchPosition>,
    ) -> impl Future<Output = Result<(Self::Value, WatchPosition), Error>> + Send;

    /// Returns the approximate size of a value in memory.
    fn bytes(value: &Self::Value) -> usize;
}

/// Where a blocking query continues.
#[derive(Debug, Clone, Copy)]
pub(crate) struct WatchPosition {
    pub(crate) index: u64,
    /// Whether the value can change without the index, so that the query must not wait long.
    pub(crate) depends_on_time: bool,
}

/// The watches of one kind of subject.
pub(crate) struct SharedWatches<S: FollowedSubject> {
    api: AgentApi,
    running: Mutex<RunningWatches<S>>,
    lingering: LingeringWatches<WatchKey<S>, watch::Receiver<WatchState<S::Value>>>,
    tasks: TaskTracker,
    stop: CancellationToken,
}

type WatchKey<S> = (S, Option<TokenSecret>);
type RunningWatches<S> = HashMap<WatchKey<S>, watch::Sender<WatchState<<S as FollowedSubject>::Value>>>;
type WatchRestart<V> = Box<dyn Fn() -> Result<watch::Receiver<WatchState<V>>, ShareFull> + Send + Sync>;

struct WatchState<V> {
    /// `None` until the first read has returned.
    result: Option<Result<Arc<V>, Error>>,
    /// Later than every timestamp that was returned with an earlier result.
    earliest_ms: u64,
}

/// One client's interest in a subject. A slow client sees only the latest value.
pub(crate) struct WatchSubscription<V> {
    states: watch::Receiver<WatchState<V>>,
    restart: WatchRestart<V>,
    _memory: MemoryReservation,
    _lookup: Option<OpenLookup>,
}

impl<S: FollowedSubject> SharedWatches<S> {
    pub(crate) fn new(api: AgentApi, tasks: TaskTracker, stop: CancellationToken) -> Arc<Self> {
        let capacity = (api.host.share().capacity() / LINGER_DIVISOR) as u64;
        let lingering = LingeringWatches::new(capacity, |(subject, _): &WatchKey<S>| subject.cost() as u32);
        Arc::new(Self { api, running: Mutex::default(), lingering, tasks, stop })
    }

    pub(crate) fn count(&self) -> usize {
        self.running.lock().len()
    }

    /// Ends the watches that nobody polls any more.
    pub(crate) fn release_idle(&self) {
        self.lingering.subscribers.run_pending_tasks();
    }

    /// Follows a subject. Fails if the caller may not read it, or has exhausted its memory budget or its share.
    pub(crate) async fn subscribe(
        self: &Arc<Self>,
        subject: &S,
        caller: &NacosCaller,
    ) -> Result<WatchSubscription<S::Value>, Error> {
        let lookup = self.open_lookup(subject, caller);
        let authority = self.api.authorize(caller.token.as_ref()).await?;
        subject.check_access(&authority)?;
        self.join(subject, caller, caller.holder(Some(&authority)), lookup)
    }

    /// Like [`SharedWatches::subscribe`], but also succeeds while no server can resolve the token, because the Go
    /// client subscribes only once after it has reconnected. The API still authorizes each read.
    pub(crate) async fn subscribe_unless_denied(
        self: &Arc<Self>,
        subject: &S,
        caller: &NacosCaller,
    ) -> Result<WatchSubscription<S::Value>, Error> {
        let lookup = self.open_lookup(subject, caller);
        let wait = authorization_wait(self.api.host.share(), caller.token.as_ref());
        let authority = match timeout(wait, self.api.authorize(caller.token.as_ref())).await {
            Err(_) | Ok(Err(Error::Failed(_))) => return self.join(subject, caller, caller.holder(None), lookup),
            Ok(authority) => authority?,
        };
        subject.check_access(&authority)?;
        self.join(subject, caller, caller.holder(Some(&authority)), lookup)
    }

    /// Counts a caller, also one that will be refused.
    fn open_lookup(&self, subject: &S, caller: &NacosCaller) -> Option<OpenLookup> {
        Some(self.api.host.open_lookup(subject.service_use()?, caller.address))
    }

    fn join(
        self: &Arc<Self>,
        subject: &S,
        caller: &NacosCaller,
        holder: ShareHolder,
        lookup: Option<OpenLookup>,
    ) -> Result<WatchSubscription<S::Value>, Error> {
        let exceeded = || {
            Error::Failed(
                "per-client memory limit exceeded; unsubscribe from some services or configurations".to_owned(),
            )
        };
        let memory = caller.connection.try_reserve(SUBSCRIPTION_BYTES).ok_or_else(exceeded)?;
        let states = self.find_or_start(subject, caller, holder)?;
        let watches = self.clone();
        let subject = subject.clone();
        let caller = caller.clone();
        let restart = Box::new(move || {
            // The token may have been resolved since.
            let holder = if holder.is_anonymous() { watches.api.cached_holder(&caller) } else { holder };
            watches.find_or_start(&subject, &caller, holder)
        });
        Ok(WatchSubscription { states, restart, _memory: memory, _lookup: lookup })
    }

    fn find_or_start(
        self: &Arc<Self>,
        subject: &S,
        caller: &NacosCaller,
        holder: ShareHolder,
    ) -> Result<watch::Receiver<WatchState<S::Value>>, ShareFull> {
        let key = (subject.clone(), caller.token.clone());
        let mut running = self.running.lock();
        if let Some(states) = running.get(&key) {
            return Ok(states.subscribe());
        }

        let permit = self.api.host.share().acquire(holder, subject.cost())?;
        let (sender, states) = watch::channel(WatchState { result: None, earliest_ms: 0 });
        let task = WatchTask {
            watches: self.clone(),
            key: key.clone(),
            states: sender.clone(),
            payer: caller.connection.clone(),
            permit,
        };
        running.insert(key, sender);
        self.tasks.spawn(self.stop.clone().run_until_cancelled_owned(task.run()));
        Ok(states)
    }

    /// Like [`SharedWatches::subscribe`], but keeps the watch for the client's next request.
    pub(crate) async fn poll(
        self: &Arc<Self>,
        subject: &S,
        caller: &NacosCaller,
    ) -> Result<WatchSubscription<S::Value>, Error> {
        let subscription = self.subscribe(subject, caller).await?;
        self.lingering.subscribers.get_with((subject.clone(), caller.token.clone()), || subscription.states.clone());
        Ok(subscription)
    }

    /// Returns the current value for a client that polls, like [`WatchSubscription::current`].
    pub(crate) async fn read(
        self: &Arc<Self>,
        subject: &S,
        caller: &NacosCaller,
    ) -> Result<(Arc<S::Value>, u64), Error> {
        let key = (subject.clone(), caller.token.clone());
        if self.lingering.admit(&key, subject.cost() as u32) || self.running.lock().contains_key(&key) {
            return self.poll(subject, caller).await?.current().await;
        }
        tracing::debug!("reading without a watch, because there is no room to keep it");
        let _lookup = self.open_lookup(subject, caller);
        let token = caller.token.as_ref();
        subject.check_access(&self.api.authorize(token).await?)?;
        // Before the read, so that a change which it misses is pushed with a later timestamp.
        let timestamp_ms = next_timestamp_ms();
        let (value, _) = self.api.read_within_share(caller, Box::pin(subject.read(&self.api, token, None))).await?;
        Ok((Arc::new(value), timestamp_ms))
    }
}

impl<V> WatchSubscription<V> {
    /// Returns the current value, once there is one, with a wall-clock timestamp in milliseconds. A newer value always
    /// has a later timestamp.
    pub(crate) async fn current(&mut self) -> Result<(Arc<V>, u64), Error> {
        let state = self.states.wait_for(|state| state.result.is_some()).await.map_err(|_| Error::stopping())?;
        // Read the clock while the state is locked, so that no newer result can be published in between.
        Ok((state.result.clone().ok_or_else(Error::stopping)??, next_timestamp_ms().max(state.earliest_ms)))
    }

    /// Waits until the result differs from the one that [`WatchSubscription::current`] last returned.
    pub(crate) async fn changed(&mut self) {
        while self.states.changed().await.is_err() {
            sleep(RESTART_INTERVAL).await;
            if let Ok(states) = (self.restart)() {
                self.states = states;
                return;
            }
        }
    }
}

/// The task behind one watch.
struct WatchTask<S: FollowedSubject> {
    watches: Arc<SharedWatches<S>>,
    key: WatchKey<S>,
    states: watch::Sender<WatchState<S::Value>>,
    /// The connection whose memory budget covers the watch.
    payer: ClientConnection,
    permit: SharePermit,
}

impl<S: FollowedSubject> WatchTask<S> {
    async fn run(self) {
        let unused = async {
            loop {
                self.states.closed().await;
                // Clients subscribe under this lock.
                let mut running = self.watches.running.lock();
                if self.states.is_closed() {
                    return drop(running.remove(&self.key));
                }
            }
        };
        tokio::select! {
            () = unused => {}
            () = self.follow() => {}
            () = self.permit.evicted() => {
                self.watches.running.lock().remove(&self.key);
                self.watches.lingering.subscribers.invalidate(&self.key);
                self.publish(Err(ShareFull.into()));
            }
        }
    }

    async fn follow(&self) {
        let (subject, token) = &self.key;
        let mut position = None::<WatchPosition>;
        let mut backoff = Backoff::new(POLL_INTERVAL, POLL_INTERVAL_MAX);
        let mut _memory = self.payer.reserve(WATCH_BYTES);
        loop {
            let started = Instant::now();
            let after = position.take();
            match (subject.read(&self.watches.api, token.as_ref(), after).await, after) {
                // The server that responded is behind, or has failed. The leader decides what clients see.
                (Ok((_, next)), Some(after)) if next.index < after.index => {}
                (Err(Error::Failed(_)), Some(_)) => {}
                (Ok((value, next)), _) => {
                    _memory = self.payer.reserve(WATCH_BYTES + S::bytes(&value));
                    self.publish(Ok(Arc::new(value)));
                    position = Some(next);
                    backoff.reset();
                    if after.is_none_or(|after| next.index > after.index) {
                        continue;
                    }
                }
                (Err(error), _) => {
                    self.publish(Err(error));
                    sleep(backoff.next_delay()).await;
                }
            }
            sleep_until(started + POLL_INTERVAL).await;
        }
    }

    fn publish(&self, result: Result<Arc<S::Value>, Error>) {
        self.states.send_if_modified(|state| {
            let is_new = state.result.as_ref() != Some(&result);
            if is_new {
                *state =
                    WatchState { result: Some(result), earliest_ms: next_timestamp_ms().max(state.earliest_ms) + 1 };
            }
            is_new
        });
    }
}

/// Returns how long a subscription waits for its token to be resolved before it proceeds as anonymous.
fn authorization_wait(share: &FairShare, token: Option<&TokenSecret>) -> Duration {
    if token.is_some() && share.is_crowded() { CROWDED_WAIT } else { AUTHORIZATION_WAIT }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_token_in_a_crowded_share_waits_for_a_slow_lookup() {
        let share = FairShare::new(4);
        let token = TokenSecret::new("secret");
        assert_eq!(authorization_wait(&share, Some(&token)), AUTHORIZATION_WAIT);
        let _flood = share.acquire(ShareHolder::anonymous([10, 0, 0, 1].into()), 4).unwrap();
        assert_eq!(authorization_wait(&share, Some(&token)), CROWDED_WAIT);
        assert_eq!(authorization_wait(&share, None), AUTHORIZATION_WAIT);
    }
}
