//! Limits concurrent page renders per client, so that a client with thousands of requests delays others by at most a
//! few renders.

use std::collections::HashMap;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::{Arc, Mutex, PoisonError};

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// Maximum number of concurrent renders per client. A browser sends as many requests as it has connections.
const PAGES_PER_READER: usize = 4;

/// Number of tracked clients above which idle ones are evicted.
const READERS_KEPT: usize = 256;

/// The client's address, attached as an extension to the page request and to every API request made for it. Requests
/// without it count as a single client.
#[derive(Debug, Clone, Copy)]
pub struct ReaderAddress(pub IpAddr);

impl Default for ReaderAddress {
    fn default() -> Self {
        Self(Ipv4Addr::UNSPECIFIED.into())
    }
}

/// One semaphore per client address.
#[derive(Debug, Default)]
pub(crate) struct RenderLimiter(Mutex<HashMap<IpAddr, Arc<Semaphore>>>);

/// A page's render permit, which is released during blocking queries.
#[derive(Debug)]
pub(crate) struct PagePermit {
    reader: Arc<Semaphore>,
    held: Mutex<Option<OwnedSemaphorePermit>>,
}

impl RenderLimiter {
    /// Waits for a render permit for this client.
    pub(crate) async fn begin(&self, ReaderAddress(address): ReaderAddress) -> Arc<PagePermit> {
        let reader = {
            let mut readers = self.0.lock().unwrap_or_else(PoisonError::into_inner);
            if readers.len() > READERS_KEPT {
                readers.retain(|_, reader| Arc::strong_count(reader) > 1);
            }
            readers.entry(address).or_insert_with(|| Arc::new(Semaphore::new(PAGES_PER_READER))).clone()
        };
        let permit = Arc::new(PagePermit { reader, held: Mutex::default() });
        permit.resume().await;
        permit
    }
}

impl PagePermit {
    /// Releases the permit while awaiting `waiting`, then reacquires it.
    pub(crate) async fn pause<T>(&self, waiting: impl Future<Output = T>) -> T {
        self.release();
        let done = waiting.await;
        self.resume().await;
        done
    }

    /// Releases the permit for the rest of the page.
    pub(crate) fn release(&self) {
        drop(self.held.lock().unwrap_or_else(PoisonError::into_inner).take());
    }

    async fn resume(&self) {
        // The semaphore is never closed.
        let permit = self.reader.clone().acquire_owned().await.ok();
        *self.held.lock().unwrap_or_else(PoisonError::into_inner) = permit;
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    #[tokio::test]
    async fn render_limit_is_per_client() {
        let limiter = RenderLimiter::default();
        let reader = |last| ReaderAddress(Ipv4Addr::new(10, 0, 0, last).into());
        let mut held = Vec::new();
        for _ in 0..PAGES_PER_READER {
            held.push(limiter.begin(reader(1)).await);
        }
        assert!(limiter.begin(reader(1)).now_or_never().is_none());
        assert!(limiter.begin(reader(2)).now_or_never().is_some());
        let waiting = held[0].pause(async { limiter.begin(reader(1)).now_or_never().is_some() });
        assert!(waiting.await, "a blocked page holds no permit");
        held.pop();
        assert!(limiter.begin(reader(1)).now_or_never().is_some());
    }
}
