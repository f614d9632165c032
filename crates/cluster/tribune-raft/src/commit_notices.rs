//! Lets the next append carry the commit index while writes follow each other closely.
//!
//! openraft announces each commit in an append without entries, a *commit notice*. With one client that waits for each
//! write, that doubles the calls to every follower, and the next entry queues behind the notice. A notice is therefore
//! held back briefly, and dropped if an append follows, because that has the same commit index or a later one.
//!
//! No acknowledgement depends on a notice: a follower that has forwarded a write learns of the commit from the reply.
//! One is sent at once after an isolated write, and whenever a follower waits for it to serve a read, so only stale
//! reads and watchers at a follower can see the last write of a burst later.

use std::time::Duration;

use futures::{Stream, StreamExt as _};
use openraft::raft::AppendEntriesRequest;
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until};

use crate::types::TypeConfig;

/// The bounds of the gap between two writes of a burst, which is also the time for which a notice is held back. The
/// upper one covers a client's round trip between availability zones.
const BURST_GAP_MIN: Duration = Duration::from_micros(500);
const BURST_GAP_MAX: Duration = Duration::from_millis(5);

type Append = AppendEntriesRequest<TypeConfig>;

/// The commit index for which followers are waiting. Clones share it.
#[derive(Debug, Clone, Default)]
pub(crate) struct CommitNotices(watch::Sender<u64>);

/// The appends for one follower.
struct PendingAppends<S> {
    appends: S,
    awaited: watch::Receiver<u64>,
    /// The commit index in the last append that was passed on.
    announced: u64,
    /// Whether the last entries came soon after the previous call.
    is_burst: bool,
    /// When the last append was passed on. The next one is requested when its call has ended.
    sent_at: Instant,
}

impl CommitNotices {
    /// Stops holding back the notices for this index, because a follower must apply it before it responds to a client.
    pub(crate) fn release(&self, index: u64) {
        self.0.send_if_modified(|awaited| {
            let is_later = index > *awaited;
            *awaited = index.max(*awaited);
            is_later
        });
    }

    /// Returns `appends` without the notices that the following append replaces.
    pub(crate) fn merge<S>(&self, appends: S) -> impl Stream<Item = Append> + use<S>
    where
        S: Stream<Item = Append> + Unpin,
    {
        let pending = PendingAppends {
            appends: appends.fuse(),
            awaited: self.0.subscribe(),
            announced: 0,
            is_burst: false,
            sent_at: Instant::now(),
        };
        futures::stream::unfold(pending, |mut pending| async {
            let append = pending.next_append().await?;
            pending.announced = append.leader_commit.map_or(0, |commit| commit.index);
            pending.sent_at = Instant::now();
            Some((append, pending))
        })
    }
}

impl<S: Stream<Item = Append> + Unpin> PendingAppends<S> {
    async fn next_append(&mut self) -> Option<Append> {
        // A client that is as far away as the follower sends its next write within the time of a call. A longer wait
        // would only delay the watchers at that follower.
        let gap = (2 * self.sent_at.elapsed()).clamp(BURST_GAP_MIN, BURST_GAP_MAX);
        let burst_ends = Instant::now() + gap;
        let mut append = self.appends.next().await?;
        let announced = self.announced;
        while append.entries.is_empty() && self.is_burst {
            tokio::select! {
                biased;
                next = self.appends.next() => match next {
                    Some(next) => append = next,
                    None => break,
                },
                _ = self.awaited.wait_for(|awaited| *awaited > announced) => break,
                () = sleep_until(burst_ends) => break,
            }
        }
        self.is_burst = !append.entries.is_empty() && Instant::now() < burst_ends;
        Some(append)
    }
}

#[cfg(test)]
mod tests {
    use std::pin::Pin;

    use futures::FutureExt as _;
    use futures::channel::mpsc::{UnboundedSender, unbounded};
    use openraft::EntryPayload;
    use tokio::time::sleep;

    use super::*;
    use crate::types::{Entry, Vote, log_id};

    /// The appends of a leader, and what it sends of them.
    struct Replication {
        notices: CommitNotices,
        appends: UnboundedSender<Append>,
        sent: Pin<Box<dyn Stream<Item = Append>>>,
    }

    impl Replication {
        /// Starts with entry 1 sent as a part of a burst.
        fn in_burst() -> Self {
            let notices = CommitNotices::default();
            let (appends, generated) = unbounded();
            let mut replication = Self { sent: Box::pin(notices.merge(generated)), notices, appends };
            replication.generate(Some(1), 0);
            assert_eq!(replication.sent_at_once(), Some((1, 0)));
            replication
        }

        fn generate(&self, entry: Option<u64>, commit: u64) {
            let entry = entry.map(|index| Entry { log_id: log_id(1, index), payload: EntryPayload::Blank });
            let entries = entry.into_iter().collect();
            let append =
                Append { vote: Vote::new(1, 1), prev_log_id: None, entries, leader_commit: Some(log_id(1, commit)) };
            self.appends.unbounded_send(append).unwrap();
        }

        /// Returns the number of entries and the commit index of the next call, unless it is held back.
        fn sent_at_once(&mut self) -> Option<(usize, u64)> {
            let append = self.sent.next().now_or_never()??;
            Some((append.entries.len(), append.leader_commit?.index))
        }
    }

    #[tokio::test(start_paused = true)]
    async fn the_next_append_of_a_burst_replaces_the_notice() {
        let mut replication = Replication::in_burst();
        replication.generate(None, 1);
        assert_eq!(replication.sent_at_once(), None);
        replication.generate(Some(2), 1);
        assert_eq!(replication.sent_at_once(), Some((1, 1)));
        assert_eq!(replication.sent_at_once(), None);
    }

    #[tokio::test(start_paused = true)]
    async fn the_last_notice_of_a_burst_is_sent_after_the_gap() {
        let mut replication = Replication::in_burst();
        replication.generate(None, 1);
        assert_eq!(replication.sent_at_once(), None);
        sleep(2 * BURST_GAP_MAX).await;
        assert_eq!(replication.sent_at_once(), Some((0, 1)));
    }

    #[tokio::test(start_paused = true)]
    async fn a_notice_is_held_back_for_twice_the_time_of_the_last_call() {
        for (call_ms, held_ms) in [(0, 1), (2, 4), (50, 5)] {
            let mut replication = Replication::in_burst();
            sleep(Duration::from_millis(call_ms)).await;
            let started = Instant::now();
            replication.generate(None, 1);
            replication.sent.next().await.unwrap();
            assert_eq!(started.elapsed(), Duration::from_millis(held_ms));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn the_notice_of_an_isolated_write_is_not_held_back() {
        let mut replication = Replication::in_burst();
        assert_eq!(replication.sent_at_once(), None);
        sleep(2 * BURST_GAP_MAX).await;
        replication.generate(Some(2), 1);
        assert_eq!(replication.sent_at_once(), Some((1, 1)));
        replication.generate(None, 2);
        assert_eq!(replication.sent_at_once(), Some((0, 2)));
    }

    #[tokio::test(start_paused = true)]
    async fn a_notice_is_sent_as_soon_as_a_follower_waits_for_it() {
        let mut replication = Replication::in_burst();
        replication.generate(None, 1);
        assert_eq!(replication.sent_at_once(), None);
        replication.notices.release(1);
        assert_eq!(replication.sent_at_once(), Some((0, 1)));
    }

    #[tokio::test(start_paused = true)]
    async fn a_notice_is_not_lost_when_replication_ends() {
        let mut replication = Replication::in_burst();
        replication.generate(None, 1);
        replication.appends.close_channel();
        assert_eq!(replication.sent_at_once(), Some((0, 1)));
        assert!(replication.sent.next().await.is_none());
    }
}
