//! The real failures that explain why a reader of `db` gets the standby. Any other move is a wrong answer.

use std::time::{Duration, Instant};

use super::readers::Reader;
use super::workload::LOCAL_READERS;

/// The silence after which dc1 may lose its rank: ten seconds, less the time of a call that was already under way.
const SILENCE_MIN: Duration = Duration::from_secs(9);

/// What has happened since all readers last had the primary.
#[derive(Default)]
pub(super) struct MoveReasons {
    /// The host of the primary has stopped, or could not tell the servers about its health.
    pub(super) has_primary_failed: bool,
    /// The readers of dc1 were cut off from that host.
    pub(super) is_site_split: bool,
    /// When dc1 first stopped responding to another site.
    silent_since: Option<Instant>,
}

impl MoveReasons {
    /// Call this before dc1 stops responding, for however short a time.
    pub(super) fn note_silence(&mut self) {
        self.silent_since.get_or_insert_with(Instant::now);
    }

    /// Returns whether a reader may have got the standby at this time.
    pub(super) fn explain(&self, reader: Reader, received: Instant) -> bool {
        if self.has_primary_failed {
            return true;
        }
        if reader.host == LOCAL_READERS {
            return self.is_site_split;
        }
        self.silent_since.is_some_and(|since| received >= since + SILENCE_MIN)
    }
}
