//! Joins the parts of a page at the datacenter that copies, and chooses their size.
//!
//! Only one part is in flight, and whatever else comes from the source waits for at most that part. Its size follows the
//! time that the last one took beyond the round trip.

use std::time::{Duration, SystemTime};

use tribune_core::Timestamp;
use tribune_core::kv_replication::{KvCopyFailure, KvSourcePage};
use tribune_rpc::calls::{RESPONSE_BYTES_MAX, decode_message};

use super::batch::{KvPagePart, KvPartRequest};

/// The time for which a part should occupy the line.
const PART_TIME: Duration = Duration::from_millis(300);

/// The size of a part on an unknown line, which takes about that long at 1 Mbit/s.
const PART_BYTES_FIRST: usize = 32 << 10;

/// The size of the smallest part, which is still many times that of its request.
const PART_BYTES_MIN: usize = 4 << 10;

/// The size of the largest part, which is that of the largest usual page.
const PART_BYTES_MAX: usize = 2 << 20;

/// The factor by which a part may be larger than the one before.
const GROWTH_MAX: u32 = 4;

/// The transfer of the pages of one prefix. Replace it after a failure.
#[derive(Debug)]
pub struct KvDownload {
    /// Whether a page that completes a state should have its checksum.
    pub wants_checksum: bool,
    /// The batch that is being fetched, and when its first part arrived.
    batch: Option<(u64, Timestamp)>,
    /// The parts of the next page so far.
    received: Vec<u8>,
    part_bytes: usize,
    /// The time of a call without its transfer. Until it is known, the smallest part measures it.
    round_trip: Option<Duration>,
}

/// A page that has arrived in full.
#[derive(Debug)]
pub struct KvReceivedPage {
    /// The page.
    pub sent: KvSourcePage,
    /// When the source had its state, if the transfer took several calls. Otherwise it has that state now.
    pub delayed_since: Option<Timestamp>,
}

impl Default for KvDownload {
    /// A new connection begins with a checksum.
    fn default() -> Self {
        Self { wants_checksum: true, batch: None, received: Vec::new(), part_bytes: PART_BYTES_FIRST, round_trip: None }
    }
}

impl KvDownload {
    pub(super) fn next_request(&self) -> KvPartRequest {
        let bytes_max = if self.round_trip.is_some() { self.part_bytes } else { PART_BYTES_MIN };
        KvPartRequest { batch: self.batch.map(|(id, _)| id), offset: self.received.len(), bytes_max }
    }

    /// Learns from a call that the source has not held.
    pub(super) fn adapt_to_line(&mut self, bytes: usize, elapsed: Duration) {
        // Only a small part can show that the round trip has become longer.
        let round_trip = match self.round_trip {
            Some(known) if bytes > PART_BYTES_MIN => known.min(elapsed),
            _ => elapsed,
        };
        self.round_trip = Some(round_trip);
        let busy = elapsed - round_trip;
        // The short end of a page does not show that the line carries more.
        if bytes < self.part_bytes && busy <= PART_TIME {
            return;
        }
        let factor = PART_TIME.div_duration_f64(busy.max(PART_TIME / GROWTH_MAX));
        self.part_bytes = ((bytes as f64 * factor) as usize).clamp(PART_BYTES_MIN, PART_BYTES_MAX);
    }

    /// Adds a part, and returns the page if that was its last. The source may be hostile.
    pub(super) fn add_part(&mut self, part: &KvPagePart) -> Result<Option<KvReceivedPage>, KvCopyFailure> {
        let delayed_since = self.batch.filter(|(id, _)| *id == part.batch).map(|(_, taken_at)| taken_at);
        if delayed_since.is_none() {
            self.batch = Some((part.batch, SystemTime::now().into()));
            self.received.clear();
        }
        let is_too_long = self.received.len() + part.bytes.len() > RESPONSE_BYTES_MAX;
        let is_too_short = !part.is_last && part.bytes.len() < PART_BYTES_MIN;
        if part.offset != self.received.len() || is_too_long || is_too_short {
            return Err(KvCopyFailure::InvalidPage);
        }
        self.received.extend_from_slice(&part.bytes);
        if !part.is_last {
            return Ok(None);
        }

        let encoded = std::mem::take(&mut self.received);
        let sent: KvSourcePage = decode_message(&encoded).map_err(|_| KvCopyFailure::InvalidPage)?;
        if sent.completes_state {
            self.batch = None;
        }
        // The line may be slower by the time that it is needed again.
        if sent.page.is_heartbeat() {
            self.part_bytes = self.part_bytes.min(PART_BYTES_FIRST);
        }
        Ok(Some(KvReceivedPage { sent, delayed_since }))
    }
}
