//! The async runtime of openraft: tokio, with a random number generator that a simulation can seed, and with
//! longer request timeouts.
//!
//! Election timeouts are random. In a simulation all random numbers of a thread come from one seed, so that the same
//! seed gives the same elections.

use std::cell::RefCell;
use std::fmt::Debug;
use std::future::Future;
use std::time::Duration;

use openraft_rt::{AsyncRuntime, OptionalSend};
use openraft_rt_tokio::TokioRuntime;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use crate::config::RESPONSE_TIME_MAX;

thread_local! {
    /// The generator that a simulation has seeded on this thread, if there is one.
    static FIXED: RefCell<Option<StdRng>> = const { RefCell::new(None) };
}

/// Range of simulated fsync latencies.
const DISK_DELAY_MICROS: std::ops::Range<u64> = 50..5_000;

/// Seeds the random numbers of openraft and of simulated disks on this thread.
#[cfg(feature = "testing")]
pub fn seed_randomness(seed: u64) {
    FIXED.with(|fixed| *fixed.borrow_mut() = Some(StdRng::seed_from_u64(seed)));
}

fn create_rng() -> StdRng {
    FIXED.with(|fixed| match &mut *fixed.borrow_mut() {
        Some(rng) => StdRng::seed_from_u64(rng.random()),
        None => StdRng::from_rng(&mut rand::rng()),
    })
}

/// Returns a random number, which is unpredictable outside of simulations.
pub(crate) fn random_number() -> u64 {
    create_rng().random()
}

/// Returns a random number from 0 to 1.
pub(crate) fn random_fraction() -> f64 {
    create_rng().random()
}

/// Returns a random latency for one simulated fsync.
pub(crate) fn random_disk_delay() -> Duration {
    Duration::from_micros(create_rng().random_range(DISK_DELAY_MICROS))
}

/// tokio with our random number generator.
#[derive(Debug)]
pub(crate) struct RaftRuntime(TokioRuntime);

impl AsyncRuntime for RaftRuntime {
    type JoinError = <TokioRuntime as AsyncRuntime>::JoinError;
    type JoinHandle<T: OptionalSend + 'static> = <TokioRuntime as AsyncRuntime>::JoinHandle<T>;
    type Sleep = <TokioRuntime as AsyncRuntime>::Sleep;
    type Instant = <TokioRuntime as AsyncRuntime>::Instant;
    type TimeoutError = <TokioRuntime as AsyncRuntime>::TimeoutError;
    type Timeout<R, T: Future<Output = R> + OptionalSend> = <TokioRuntime as AsyncRuntime>::Timeout<R, T>;
    type ThreadLocalRng = StdRng;
    type Mpsc = <TokioRuntime as AsyncRuntime>::Mpsc;
    type Watch = <TokioRuntime as AsyncRuntime>::Watch;
    type Oneshot = <TokioRuntime as AsyncRuntime>::Oneshot;
    type Mutex<T: OptionalSend + 'static> = <TokioRuntime as AsyncRuntime>::Mutex<T>;

    fn spawn<T>(future: T) -> Self::JoinHandle<T::Output>
    where
        T: Future + OptionalSend + 'static,
        T::Output: OptionalSend + 'static,
    {
        TokioRuntime::spawn(future)
    }

    fn sleep(duration: Duration) -> Self::Sleep {
        TokioRuntime::sleep(duration)
    }

    fn sleep_until(deadline: Self::Instant) -> Self::Sleep {
        TokioRuntime::sleep_until(deadline)
    }

    /// openraft uses this to abandon a heartbeat after one heartbeat interval, and a vote or a leadership transfer after
    /// one election timeout. A later response is still valid, so [`crate::network`] sets the deadlines instead.
    fn timeout<R, F: Future<Output = R> + OptionalSend>(duration: Duration, future: F) -> Self::Timeout<R, F> {
        TokioRuntime::timeout(duration.max(RESPONSE_TIME_MAX * 2), future)
    }

    fn timeout_at<R, F: Future<Output = R> + OptionalSend>(deadline: Self::Instant, future: F) -> Self::Timeout<R, F> {
        TokioRuntime::timeout_at(deadline, future)
    }

    fn is_panic(join_error: &Self::JoinError) -> bool {
        TokioRuntime::is_panic(join_error)
    }

    fn thread_rng() -> StdRng {
        create_rng()
    }

    fn new(threads: usize) -> Self {
        Self(TokioRuntime::new(threads))
    }

    fn block_on<F, T>(&mut self, future: F) -> T
    where
        F: Future<Output = T>,
    {
        self.0.block_on(future)
    }
}
