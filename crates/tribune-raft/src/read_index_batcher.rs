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
    answered: Mutex<BatchAnswer<T>>,
}

#[derive(Debug)]
struct BatchAnswer<T> {
    /// The number of the request that `answer` belongs to.
    number: u64,
    answer: Option<T>,
}

impl<T: Clone> ReadIndexBatcher<T> {
    pub(crate) fn new() -> Self {
        Self { started: AtomicU64::new(0), answered: Mutex::new(BatchAnswer { number: 0, answer: None }) }
    }

    /// Returns the response to a request sent after this call, by this caller or another.
    pub(crate) async fn next_answer<F: Future<Output = T>>(&self, question: impl FnOnce() -> F) -> T {
        let before = self.started.load(Ordering::SeqCst);
        let mut answered = self.answered.lock().await;
        if answered.number > before
            && let Some(answer) = &answered.answer
        {
            return answer.clone();
        }
        let number = self.started.fetch_add(1, Ordering::SeqCst) + 1;
        let answer = question().await;
        *answered = BatchAnswer { number, answer: Some(answer.clone()) };
        answer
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
        let questions = Arc::new(ReadIndexBatcher::new());
        let asked = Arc::new(AtomicUsize::new(0));
        let gate = Arc::new(Semaphore::new(0));
        let ask = || {
            let questions = questions.clone();
            let asked = asked.clone();
            let gate = gate.clone();
            tokio::spawn(async move {
                let question = || async {
                    let number = asked.fetch_add(1, Ordering::SeqCst) + 1;
                    gate.acquire().await.unwrap().forget();
                    number
                };
                questions.next_answer(question).await
            })
        };
        let first = ask();
        while asked.load(Ordering::SeqCst) == 0 {
            tokio::task::yield_now().await;
        }
        let others: Vec<_> = (0..50).map(|_| ask()).collect();
        tokio::task::yield_now().await;
        gate.add_permits(2);
        assert_eq!(first.await.unwrap(), 1);
        for other in others {
            assert_eq!(other.await.unwrap(), 2);
        }
        assert_eq!(asked.load(Ordering::SeqCst), 2);
    }

    #[tokio::test]
    async fn cancelled_caller_does_not_block_next_request() {
        let questions = ReadIndexBatcher::new();
        let never = tokio::time::timeout(std::time::Duration::ZERO, questions.next_answer(std::future::pending));
        assert!(never.await.is_err());
        assert_eq!(questions.next_answer(|| async { 7 }).await, 7);
    }
}
