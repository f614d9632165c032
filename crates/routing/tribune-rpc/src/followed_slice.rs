//! The replica of a slice as a cache holds it: with its size, and verified against its source from time to time.

use std::sync::Arc;
use std::time::Duration;

use serde::Serialize;
use tokio::time::Instant;
use tribune_core::state::{SliceChanges, SliceCursor, SliceError, SlicePosition, SliceReplica};
use tribune_core::{Index, State, Topic};

/// Interval between verifications. It is shorter than an idle blocking call, so each of those verifies.
pub const VERIFY_INTERVAL: Duration = Duration::from_secs(20);

/// Changes count as growth until they amount to this fraction of the slice. Then it is measured again.
const MEASURE_DIVISOR: usize = 4;

/// Size beyond which changes no longer extend a slice: that of a response, plus the error of the estimate.
pub(crate) const FOLLOWED_BYTES_MAX: usize = crate::calls::RESPONSE_BYTES_MAX / 4 * 5;

/// One version of a followed slice. Cloning is O(1). The default has no records and is incomplete.
#[derive(Debug, Clone, Default)]
pub struct FollowedSlice {
    replica: SliceReplica,
    /// The encoded size when it was last measured, and that of the changes since.
    measured_bytes: usize,
    added_bytes: usize,
    verified_at: Option<Instant>,
}

impl FollowedSlice {
    /// Returns the records. Unless the slice [is complete](Self::is_complete), they must not be served.
    pub fn state(&self) -> &Arc<State> {
        self.replica.state()
    }

    /// Returns whether the records are those that the source had in one state.
    pub fn is_complete(&self) -> bool {
        self.replica.is_complete()
    }

    /// Returns the encoded size in bytes, overestimated by at most a quarter.
    pub fn bytes(&self) -> usize {
        self.measured_bytes + self.added_bytes
    }

    /// Returns the position from which to continue.
    pub fn position(&self) -> Option<&SlicePosition> {
        self.replica.position()
    }

    /// Returns whether the slice is being sent whole, instead of as changes to an earlier version.
    pub fn is_starting_over(&self) -> bool {
        let cursor = SliceCursor { position: self.position().cloned(), wants_checksum: false };
        !self.is_complete() && !cursor.predates(Index::MAX)
    }

    /// Returns the cursor for the next request.
    pub fn cursor(&self) -> SliceCursor {
        let is_due = self.verified_at.is_none_or(|at| at.elapsed() >= VERIFY_INTERVAL);
        SliceCursor { position: self.replica.position().cloned(), wants_checksum: is_due }
    }

    /// Makes the next request verify the slice, because its source may have been replaced.
    #[must_use]
    pub fn unverified(self) -> Self {
        Self { verified_at: None, ..self }
    }

    /// Returns the next version, given the response to [`Self::cursor`].
    pub fn apply(&self, topic: &Topic, changes: SliceChanges) -> Result<Self, SliceError> {
        let bytes = encoded_bytes(&changes);
        let mut next = if changes.is_reset() {
            Self { measured_bytes: bytes, verified_at: Some(Instant::now()), ..Self::default() }
        } else {
            Self { added_bytes: self.added_bytes + bytes, ..self.clone() }
        };
        if changes.has_checksum() {
            next.verified_at = Some(Instant::now());
        }

        let applied = self.replica.apply(topic, changes);
        if matches!(applied, Err(SliceError::Diverged)) {
            metrics::counter!("tribune.stream.mismatches").increment(1);
        }
        next.replica = applied?;

        // Measuring encodes the whole slice, which is too slow for every change.
        if next.added_bytes > next.measured_bytes / MEASURE_DIVISOR {
            next.measured_bytes = encoded_bytes(&next.replica.contents(topic));
            next.added_bytes = 0;
        }
        Ok(next)
    }
}

pub(crate) fn encoded_bytes(value: &impl Serialize) -> usize {
    rmp_serde::to_vec_named(value).map_or(0, |bytes| bytes.len())
}
