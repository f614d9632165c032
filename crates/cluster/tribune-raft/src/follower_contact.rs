//! Tracks when each follower last responded to a heartbeat, which tells a slow follower from a dead one.
//!
//! Unlike openraft's metrics, it records the arrival of a response and includes servers that are recovering their log.
//! No lease may depend on it.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use crate::config::RESPONSE_TIME_MAX;

/// The time of each follower's last response, for at least [`RESPONSE_TIME_MAX`].
#[derive(Debug, Default)]
pub(crate) struct FollowerContacts(Mutex<BTreeMap<u64, Instant>>);

impl FollowerContacts {
    pub(crate) fn record_response(&self, follower: u64) {
        let mut contacts = self.0.lock();
        if contacts.insert(follower, Instant::now()).is_none() {
            contacts.retain(|_, at| at.elapsed() < RESPONSE_TIME_MAX);
        }
    }

    /// Returns the time since a follower's last response.
    pub(crate) fn silence(&self, follower: u64) -> Duration {
        self.0.lock().get(&follower).map_or(Duration::MAX, Instant::elapsed)
    }

    /// Waits until [`RESPONSE_TIME_MAX`] has passed without a response.
    pub(crate) async fn wait_until_silent(&self, follower: u64) {
        let mut left = RESPONSE_TIME_MAX;
        while !left.is_zero() {
            sleep(left).await;
            left = RESPONSE_TIME_MAX.saturating_sub(self.silence(follower));
        }
    }
}
