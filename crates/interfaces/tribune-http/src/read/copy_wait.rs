//! The decisions of a read that is served from this server's copy of another datacenter: whether to respond, forward,
//! fail or wait. Evaluating the copy and the waiting itself are in `remote_copy.rs`.
//!
//! ```text
//! Starting ── the copy is behind the client ──> CatchingUp
//!     │                                             │ the copy reaches the client's index
//!     └── the copy is at the client's index ──> Watching
//! ```

use std::time::Duration;

use tokio::time::Instant;
use tribune_core::Index;
use tribune_core::federation::IndexOffset;

/// Maximum wait of a client whose index is ahead of the copy. The copy lags by a second at most, so after this time the
/// index must be from before a rebuild or a loss of rights, and the client needs the current response.
const CATCH_UP_MAX: Duration = Duration::from_secs(5);

/// Interval at which a query checks stale data that will become too old for it during its wait.
const EXPIRY_CHECK_INTERVAL: Duration = Duration::from_secs(1);

const TOO_OLD: &str = "the copy is older than the request accepts";
const MAY_LACK_SERVICE: &str = "the client may have seen a service that the stale copy lacks";

/// The progress of one read. `C` is the content of a response, whose change ends the wait.
pub(super) struct CopyWait<C> {
    request: CopyRequest,
    phase: CopyWaitPhase<C>,
}

/// The terms of a read, which are fixed when it starts.
#[derive(Debug, Clone, Copy)]
pub(super) struct CopyRequest {
    /// The index that the client has.
    pub(super) known: Index,
    /// Whether this is a `?cached` read, which is not forwarded if the copy is too old.
    pub(super) wants_cached: bool,
    /// The wait without jitter. A forwarded read gets the rest of it, and adds its own jitter.
    pub(super) requested_wait: Duration,
    /// The wait with jitter.
    pub(super) wait: Duration,
    /// The offset of the caller at the start. It changes with the caller's rights.
    pub(super) first_offset: IndexOffset,
    pub(super) started: Instant,
}

enum CopyWaitPhase<C> {
    /// The read has not waited yet.
    Starting,
    /// The read has waited, and the copy has always been behind the client's index.
    CatchingUp,
    /// The copy has been at the client's index, so this is the content that the client has.
    Watching(C),
}

/// The result of one evaluation of the copy.
pub(super) struct CopyObservation<C> {
    pub(super) content: C,
    pub(super) age: CopyAgeVerdict,
    /// Whether the copy has no such service.
    pub(super) is_absent: bool,
    /// The offset of the caller for which the copy was evaluated.
    pub(super) offset: IndexOffset,
}

/// The age of the copy, relative to the limit of the request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum CopyAgeVerdict {
    /// Confirmed by its source.
    Current,
    /// Unconfirmed, but acceptable for a whole wait.
    Stale,
    /// Unconfirmed and acceptable now, but not after a whole wait.
    Expiring,
    TooOld,
}

/// What a read does after an evaluation of the copy.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum CopyStep {
    /// Respond from the copy, with this index.
    Respond(Index),
    /// Hand the read back to the front end for this reason.
    Forward(&'static str),
    /// Report the datacenter as unreachable.
    Fail,
    /// Evaluate the copy again when it changes, or at this time.
    WaitUntil(Instant),
}

impl<C: PartialEq> CopyWait<C> {
    pub(super) fn new(request: CopyRequest) -> Self {
        Self { request, phase: CopyWaitPhase::Starting }
    }

    /// Decides on the next step. `issue_index` returns the index of the response. It is called only for a copy of an
    /// acceptable age, because issuing a content index changes the cache entry.
    pub(super) fn next(
        &mut self,
        copy: CopyObservation<C>,
        issue_index: impl FnOnce() -> Index,
        now: Instant,
    ) -> CopyStep {
        let CopyRequest { known, wants_cached, wait, started, .. } = self.request;
        if copy.age == CopyAgeVerdict::TooOld {
            return if wants_cached { CopyStep::Fail } else { CopyStep::Forward(TOO_OLD) };
        }

        let index = issue_index();
        let is_behind = index < known;
        if is_behind && copy.is_absent && copy.age != CopyAgeVerdict::Current {
            return CopyStep::Forward(MAY_LACK_SERVICE);
        }

        let is_new = match &self.phase {
            // The index can advance without a change to the response.
            CopyWaitPhase::Watching(seen) => *seen != copy.content,
            CopyWaitPhase::Starting | CopyWaitPhase::CatchingUp => index > known,
        };
        let until = started + if is_behind { wait.min(CATCH_UP_MAX) } else { wait };
        if is_new || self.has_new_rights(copy.offset) || now >= until {
            return CopyStep::Respond(index);
        }

        if index == known {
            self.phase = CopyWaitPhase::Watching(copy.content);
        } else if matches!(self.phase, CopyWaitPhase::Starting) {
            self.phase = CopyWaitPhase::CatchingUp;
        }
        if copy.age == CopyAgeVerdict::Expiring {
            // The mirror does not know the request's limit, so it reports no change when the copy exceeds it.
            return CopyStep::WaitUntil(until.min(now + EXPIRY_CHECK_INTERVAL));
        }
        CopyStep::WaitUntil(until)
    }

    /// Returns how long the read may wait if it is forwarded now, or `None` if it keeps its whole wait.
    pub(super) fn wait_left(&self, offset: IndexOffset, now: Instant) -> Option<Duration> {
        if self.has_new_rights(offset) {
            return Some(Duration::ZERO);
        }
        match self.phase {
            CopyWaitPhase::Starting => None,
            CopyWaitPhase::CatchingUp | CopyWaitPhase::Watching(_) => {
                let elapsed = now.saturating_duration_since(self.request.started);
                Some(self.request.requested_wait.saturating_sub(elapsed))
            }
        }
    }

    /// New rights end the wait of a stale read even with the same body, as they end that of a forwarded one.
    fn has_new_rights(&self, offset: IndexOffset) -> bool {
        !self.request.wants_cached && offset != self.request.first_offset
    }
}

#[cfg(test)]
mod tests {
    use super::CopyAgeVerdict::{Current, Expiring, Stale, TooOld};
    use super::*;

    const SAME_RIGHTS: IndexOffset = IndexOffset(Index(0));
    const NEW_RIGHTS: IndexOffset = IndexOffset(Index(3));

    /// A stale read at index 10 that waits for 60 seconds, or 62 with jitter.
    fn stale_read() -> CopyRequest {
        CopyRequest {
            known: Index(10),
            wants_cached: false,
            requested_wait: Duration::from_secs(60),
            wait: Duration::from_secs(62),
            first_offset: SAME_RIGHTS,
            started: Instant::now(),
        }
    }

    fn present(age: CopyAgeVerdict) -> CopyObservation<&'static str> {
        CopyObservation { content: "a", age, is_absent: false, offset: SAME_RIGHTS }
    }

    fn absent(age: CopyAgeVerdict) -> CopyObservation<&'static str> {
        CopyObservation { is_absent: true, ..present(age) }
    }

    #[test]
    fn first_step_follows_index_age_and_time() {
        let request = stale_read();
        let at = |seconds: u64| request.started + Duration::from_secs(seconds);
        let cases = [
            (present(Current), 11, 0, CopyStep::Respond(Index(11))),
            (present(Current), 10, 0, CopyStep::WaitUntil(at(62))),
            (present(Current), 10, 62, CopyStep::Respond(Index(10))),
            (present(Current), 9, 0, CopyStep::WaitUntil(at(5))),
            (present(Current), 9, 5, CopyStep::Respond(Index(9))),
            (present(Stale), 10, 0, CopyStep::WaitUntil(at(62))),
            (present(Stale), 9, 0, CopyStep::WaitUntil(at(5))),
            (present(Expiring), 10, 7, CopyStep::WaitUntil(at(8))),
            (present(TooOld), 11, 0, CopyStep::Forward(TOO_OLD)),
            (absent(Current), 9, 0, CopyStep::WaitUntil(at(5))),
            (absent(Stale), 9, 0, CopyStep::Forward(MAY_LACK_SERVICE)),
            (absent(Expiring), 9, 0, CopyStep::Forward(MAY_LACK_SERVICE)),
            (absent(Stale), 10, 0, CopyStep::WaitUntil(at(62))),
        ];
        for (number, (copy, index, seconds, expected)) in cases.into_iter().enumerate() {
            assert_eq!(CopyWait::new(request).next(copy, || Index(index), at(seconds)), expected, "case {number}");
        }
    }

    #[test]
    fn cached_read_of_an_old_copy_fails_without_issuing_an_index() {
        let request = CopyRequest { wants_cached: true, ..stale_read() };
        let step = CopyWait::new(request).next(present(TooOld), || unreachable!("issued an index"), request.started);
        assert_eq!(step, CopyStep::Fail);
    }

    #[test]
    fn only_new_content_ends_the_wait_after_catching_up() {
        let request = stale_read();
        let at = |seconds: u64| request.started + Duration::from_secs(seconds);
        let mut wait = CopyWait::new(request);
        let steps = [
            ("old", 9, CopyStep::WaitUntil(at(5))),
            ("a", 10, CopyStep::WaitUntil(at(62))),
            ("a", 11, CopyStep::WaitUntil(at(62))),
            ("a", 12, CopyStep::WaitUntil(at(62))),
            ("b", 10, CopyStep::Respond(Index(10))),
        ];
        for (content, index, expected) in steps {
            let copy = CopyObservation { content, ..present(Current) };
            assert_eq!(wait.next(copy, || Index(index), at(1)), expected, "{content} at {index}");
        }
    }

    #[test]
    fn new_rights_end_only_a_stale_read() {
        let stale = stale_read();
        let cached = CopyRequest { wants_cached: true, ..stale };
        let cases = [
            (stale, CopyStep::Respond(Index(10)), Some(Duration::ZERO)),
            (cached, CopyStep::WaitUntil(stale.started + stale.wait), None),
        ];
        for (request, step, left) in cases {
            let mut wait = CopyWait::new(request);
            assert_eq!(wait.wait_left(NEW_RIGHTS, request.started), left);
            let copy = CopyObservation { offset: NEW_RIGHTS, ..present(Current) };
            assert_eq!(wait.next(copy, || Index(10), request.started), step);
        }
    }

    #[test]
    fn forwarded_read_gets_the_rest_of_its_wait() {
        let request = stale_read();
        let at = |seconds: u64| request.started + Duration::from_secs(seconds);
        for index in [9, 10] {
            let mut wait = CopyWait::new(request);
            assert_eq!(wait.wait_left(SAME_RIGHTS, at(1)), None);
            wait.next(present(Current), || Index(index), at(1));
            assert_eq!(wait.wait_left(SAME_RIGHTS, at(4)), Some(Duration::from_secs(56)));
            assert_eq!(wait.wait_left(SAME_RIGHTS, at(61)), Some(Duration::ZERO));
        }
    }
}
