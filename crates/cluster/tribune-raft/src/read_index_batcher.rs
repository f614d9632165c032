//! Batches read-index requests, so that many concurrent reads share one.
//!
//! A response is valid for all reads that arrived before its request was sent. While a request is in flight, new reads
//! therefore wait for the next one, which one of them sends on behalf of all.

use std::future::Future;
use std::sync::atomic::{AtomicU64, Ordering};

use tokio::sync::Mutex;

/// Shares one read-index request among concurrent callers.
#[derive(Debug)]
pub(crate) struct ReadIndexBatcher<T> {
    /// Requests sent so far.
    started: AtomicU64,
    latest: Mutex<BatchResult<T>>,
}

#[derive(Debug)]
struct BatchResult<T> {
    /// The number of the request that `answer` belongs to.
    number: u64,
    result: Option<T>,
}

impl<T: Clone> ReadIndexBatcher<T> {
    pub(crate) fn new() -> Self {
        Self { started: AtomicU64::new(0), latest: Mutex::new(BatchResult { number: 0, result: None }) }
    }

    /// Returns the response to a request sent after this call, by this caller or another.
    pub(crate) async fn next_result<F: Future<Output = T>>(&self, request: impl FnOnce() -> F) -> T {
        let before = self.started.load(Ordering::SeqCst);
        let mut latest = self.latest.lock().await;
        if latest.number > before
            && let Some(result) = &latest.result
        {
            return result.clone();
        }
        let number = self.started.fetch_add(1, Ordering::SeqCst) + 1;
        let result = request().await;
        *latest = BatchResult { number, result: Some(result.clone()) };
        result
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::AtomicUsize;

    use tokio::sync::Semaphore;

    use super::*;

    #[tokio::test]
    async fn waiters_share_next_request_instead_of_one_in_flight() {
        let batcher = Arc::new(ReadIndexBatcher::new());
        let calls = Arc::new(AtomicUsize::new(0));
        let gate = Arc::new(Semaphore::new(0));
        let spawn_reader = || {
            let batcher = batcher.clone();
            let calls = calls.clone();
            let gate = gate.clone();
            tokio::spawn(async move {
                let request = || async {
                    let number = calls.fetch_add(1, Ordering::SeqCst) + 1;
                    gate.acquire().await.unwrap().forget();
                    number
                };
                batcher.next_result(request).await
            })
        };

        let first = spawn_reader();
        while calls.load(Ordering::SeqCst) == 0 {
            tokio::task::yield_now().await;
        }

        let others: Vec<_> = (0..50).map(|_| spawn_reader()).collect();
        tokio::task::yield_now().await;
        gate.add_permits(2);
        assert_eq!(first.await.unwrap(), 1);

        for other in others {
            assert_eq!(other.await.unwrap(), 2);
        }
        assert_eq!(calls.load(Ordering::SeqCst), 2);
    }

    #[tokio::test]
    async fn cancelled_caller_does_not_block_next_request() {
        let batcher = ReadIndexBatcher::new();
        let never = tokio::time::timeout(std::time::Duration::ZERO, batcher.next_result(std::future::pending));
        assert!(never.await.is_err());
        assert_eq!(batcher.next_result(|| async { 7 }).await, 7);
    }
}
