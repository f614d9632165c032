//! Decides when an enrolled host fetches the leader's keyring again. It performs no I/O; `sync.rs` does.
//!
//! ```text
//!             ── a rotation ends ──▶
//!   Settled                           JustRotated
//!     │  ▲    ◀── the grace ends ───     │  ▲
//!     ▼  │                               ▼  │       down: a fetch fails
//!     ╰──┴────────── Retrying ───────────┴──╯       up: a fetch succeeds
//! ```

use std::time::Duration;

use tokio::time::Instant;
use tribune_core::Backoff;

/// Minimum time between two fetches, because any member can send an announcement.
pub(super) const FETCH_PAUSE_MIN: Duration = Duration::from_millis(250);

/// Limit of the backoff between fetches that change nothing, such as those that a host with an old key causes.
const FETCH_PAUSE_MAX: Duration = Duration::from_secs(10);

/// How long messages that no key decrypts are attributed to the expelled host, once a rotation has ended. That host
/// still has the old key, and keeps sending to all members until it has marked them as failed.
const EXPELLED_HOST_GRACE: Duration = Duration::from_secs(15);

/// What one host remembers of its fetches. The two deadlines outlast a change of the phase.
pub(super) struct KeyringFollower {
    backoff: Backoff,
    /// The number of consecutive fetches that have failed.
    failures: u32,
    heeds_mismatch_from: Instant,
    retries_early_from: Instant,
}

/// What makes a host fetch again, besides an announcement.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum KeyringPhase {
    /// Any sign that the keys or the servers are out of date.
    Settled,
    /// The same, except for messages with an unknown key.
    JustRotated,
    /// The end of the pause, or a message with an unknown key from `early_from` on.
    Retrying { early_from: Instant },
}

/// Why a host fetches again.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum KeyringFetchCause {
    /// A member has announced a change.
    Announced,
    /// A member uses another key while fetches fail.
    UnknownKey,
    /// The pause has ended, and the last fetch has failed or is out of date.
    Due,
}

impl KeyringFollower {
    pub(super) fn new(now: Instant) -> Self {
        Self {
            backoff: Backoff::new(FETCH_PAUSE_MIN, FETCH_PAUSE_MAX),
            failures: 0,
            heeds_mismatch_from: now,
            retries_early_from: now,
        }
    }

    pub(super) fn phase(&self, now: Instant) -> KeyringPhase {
        if self.failures > 0 {
            KeyringPhase::Retrying { early_from: self.retries_early_from }
        } else if now < self.heeds_mismatch_from {
            KeyringPhase::JustRotated
        } else {
            KeyringPhase::Settled
        }
    }

    pub(super) fn note_success(&mut self) {
        self.failures = 0;
    }

    /// Notes a failed fetch, and returns how many have failed in a row.
    pub(super) fn note_failure(&mut self) -> u32 {
        self.failures = self.failures.saturating_add(1);
        self.failures
    }

    /// Notes that the host's keyring has changed to one with `key_count` keys.
    pub(super) fn note_new_keyring(&mut self, key_count: usize, now: Instant) {
        self.backoff.reset();
        let has_rotation_ended = key_count == 1;
        self.heeds_mismatch_from = if has_rotation_ended { now + EXPELLED_HOST_GRACE } else { now };
    }

    /// Returns the time before the next fetch can be [due](KeyringFetchCause::Due).
    pub(super) fn next_pause(&mut self) -> Duration {
        self.backoff.next_delay()
    }

    /// Notes why the next fetch starts.
    pub(super) fn note_cause(&mut self, cause: KeyringFetchCause, now: Instant) {
        match cause {
            KeyringFetchCause::Announced => self.backoff.reset(),
            // Anybody can send such a message, so only one in each longest pause counts.
            KeyringFetchCause::UnknownKey => self.retries_early_from = now + FETCH_PAUSE_MAX,
            KeyringFetchCause::Due => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_end_of_a_rotation_starts_the_grace() {
        let start = Instant::now();
        let cases = [(1, 14, KeyringPhase::JustRotated), (1, 15, KeyringPhase::Settled), (2, 0, KeyringPhase::Settled)];
        for (key_count, seconds, expected) in cases {
            let mut follower = KeyringFollower::new(start);
            follower.note_new_keyring(key_count, start);
            assert_eq!(follower.phase(start + Duration::from_secs(seconds)), expected, "{key_count} {seconds}");
        }
    }

    #[test]
    fn the_grace_outlasts_failures_but_not_the_next_rotation() {
        let now = Instant::now();
        let mut follower = KeyringFollower::new(now);
        follower.note_new_keyring(1, now);
        assert_eq!([follower.note_failure(), follower.note_failure()], [1, 2]);
        assert_eq!(follower.phase(now), KeyringPhase::Retrying { early_from: now });
        follower.note_success();
        assert_eq!(follower.phase(now), KeyringPhase::JustRotated);
        follower.note_new_keyring(2, now);
        assert_eq!(follower.phase(now), KeyringPhase::Settled);
    }

    #[test]
    fn an_early_retry_delays_the_next_one() {
        let now = Instant::now();
        let mut follower = KeyringFollower::new(now);
        follower.note_failure();
        follower.note_cause(KeyringFetchCause::UnknownKey, now);
        assert_eq!(follower.phase(now), KeyringPhase::Retrying { early_from: now + FETCH_PAUSE_MAX });
    }

    #[test]
    fn only_an_announcement_or_a_new_keyring_resets_the_pause() {
        let now = Instant::now();
        let mut follower = KeyringFollower::new(now);
        let cases = [
            (KeyringFetchCause::Due, 250),
            (KeyringFetchCause::Due, 500),
            (KeyringFetchCause::UnknownKey, 1000),
            (KeyringFetchCause::Announced, 250),
            (KeyringFetchCause::Due, 500),
        ];
        for (cause, pause_ms) in cases {
            follower.note_success();
            follower.note_cause(cause, now);
            assert_eq!(follower.next_pause(), Duration::from_millis(pause_ms), "{cause:?}");
        }
        follower.note_new_keyring(2, now);
        assert_eq!(follower.next_pause(), FETCH_PAUSE_MIN);
    }
}
