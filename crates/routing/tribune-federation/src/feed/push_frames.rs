//! The body of a feed response: any number of pushes, and then the last message as it is.
//!
//! A push is a message in a MessagePack `bin 16`, with which no message begins. The pushes of one response form one
//! deflate stream, so each costs little more than what distinguishes it from those before. A response that does not
//! stay open is one without pushes.

use std::io::Write;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use flate2::write::DeflateEncoder;
use flate2::{Compression, Decompress, FlushDecompress};

/// Maximum size of a push before compression. It is small enough to decompress those of any datacenter.
const PUSH_BYTES_MAX: usize = 48 << 10;

/// Maximum bytes on the wire for the pushes of one response. The source cannot tell how many of them still wait for a
/// thin line, so they take no longer there than the smallest page. It also limits the work that a hostile one causes.
const PUSHED_BYTES_MAX: usize = 32 << 10;

/// What a push takes on the wire besides its data: a packet and its acknowledgment, a TLS record and an HTTP/2 frame.
const PUSH_OVERHEAD_BYTES: usize = 140;

/// The part of the earlier pushes that the next one may refer to.
const HISTORY_BYTES: usize = 4 << 10;

const PUSH_MARKER: u8 = 0xc5;
const HEADER_BYTES: usize = 3;

/// Encodes the pushes of one response.
#[derive(Debug, Default)]
pub(crate) struct PushEncoder {
    history: Vec<u8>,
    wire_bytes: usize,
}

/// Splits the body of one response into its pushes.
#[derive(Debug, Default)]
pub(crate) struct PushDecoder {
    received: BytesMut,
    inflater: Option<Decompress>,
    wire_bytes: usize,
}

/// What the received part of a body begins with.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum FeedBodyPart {
    /// Too little to tell.
    Incomplete,
    /// The message of a push.
    Push(Vec<u8>),
    /// The start of the last message, which the rest of the body completes.
    Last(Bytes),
    /// A push that no honest source can have sent.
    Invalid,
}

impl PushEncoder {
    /// Returns a message as a push, or `None` if it has to be the last one because of a limit.
    pub(crate) fn encode(&mut self, message: &[u8]) -> Option<Bytes> {
        if message.len() > PUSH_BYTES_MAX {
            return None;
        }
        let compressed = compress_after(&self.history, message).ok()?;
        self.wire_bytes += PUSH_OVERHEAD_BYTES + compressed.len();
        if self.wire_bytes > PUSHED_BYTES_MAX {
            return None;
        }
        let seen = [self.history.as_slice(), message].concat();
        self.history = seen[seen.len().saturating_sub(HISTORY_BYTES)..].to_vec();

        let mut push = BytesMut::with_capacity(HEADER_BYTES + compressed.len());
        push.put_u8(PUSH_MARKER);
        push.put_u16(u16::try_from(compressed.len()).ok()?);
        push.put_slice(&compressed);
        Some(push.freeze())
    }
}

impl PushDecoder {
    /// Adds the next bytes of the body.
    pub(crate) fn extend(&mut self, bytes: &[u8]) {
        self.received.extend_from_slice(bytes);
    }

    pub(crate) fn has_pushes(&self) -> bool {
        self.wire_bytes > 0
    }

    /// Takes the next part from the bytes so far.
    pub(crate) fn next_part(&mut self) -> FeedBodyPart {
        let length = match self.received[..] {
            [PUSH_MARKER, high, low, ..] => usize::from(u16::from_be_bytes([high, low])),
            [] | [PUSH_MARKER, ..] => return FeedBodyPart::Incomplete,
            _ => return FeedBodyPart::Last(self.received.split().freeze()),
        };
        let wire_bytes = self.wire_bytes + PUSH_OVERHEAD_BYTES + length;
        if wire_bytes > PUSHED_BYTES_MAX {
            return FeedBodyPart::Invalid;
        }
        if self.received.len() < HEADER_BYTES + length {
            return FeedBodyPart::Incomplete;
        }
        self.wire_bytes = wire_bytes;
        self.received.advance(HEADER_BYTES);
        let compressed = self.received.split_to(length);
        let inflater = self.inflater.get_or_insert_with(|| Decompress::new(false));
        inflate(inflater, &compressed).map_or(FeedBodyPart::Invalid, FeedBodyPart::Push)
    }
}

/// Returns the deflate blocks of `message` for a reader that has just read `history`.
///
/// A compressor takes some hundred kilobytes, and a hub has thousands of open responses. So none is kept, and a new one
/// is shown the history first.
fn compress_after(history: &[u8], message: &[u8]) -> std::io::Result<Vec<u8>> {
    let mut encoder = DeflateEncoder::new(Vec::new(), Compression::default());
    encoder.write_all(history)?;
    encoder.flush()?;
    encoder.get_mut().clear();
    encoder.write_all(message)?;
    encoder.flush()?;
    Ok(std::mem::take(encoder.get_mut()))
}

/// Returns `None` if the data is invalid, or has more than a push may.
fn inflate(inflater: &mut Decompress, mut compressed: &[u8]) -> Option<Vec<u8>> {
    // The inflater writes only to the spare capacity.
    let mut message = Vec::with_capacity(PUSH_BYTES_MAX + 1);
    loop {
        let read_before = inflater.total_in();
        let length_before = message.len();
        inflater.decompress_vec(compressed, &mut message, FlushDecompress::Sync).ok()?;
        if message.len() > PUSH_BYTES_MAX {
            return None;
        }
        let read = usize::try_from(inflater.total_in() - read_before).ok()?;
        compressed = compressed.get(read..)?;
        if read == 0 && message.len() == length_before {
            return compressed.is_empty().then_some(message);
        }
    }
}

#[cfg(test)]
mod tests {
    use tribune_rpc::calls::encode_message;

    use super::*;
    use crate::feed::FeedResponse;

    fn push_of(compressed: &[u8]) -> Vec<u8> {
        [&[PUSH_MARKER][..], &u16::try_from(compressed.len()).unwrap().to_be_bytes(), compressed].concat()
    }

    #[test]
    fn pushes_and_the_last_message_arrive_however_the_body_is_split() {
        // Together they are many times as long as the window of the inflater.
        let message = |number: usize| format!("change {number}, ").repeat(1 + number * 37 % 900).into_bytes();
        for last in [FeedResponse::Behind, FeedResponse::Denied { may_keep_copy: true }] {
            let last = encode_message(&last).unwrap();
            let mut encoder = PushEncoder::default();
            let mut body: Vec<u8> = (0..100).flat_map(|number| encoder.encode(&message(number)).unwrap()).collect();
            body.push(last[0]);

            for chunk_bytes in [1, 2, 100, body.len()] {
                let mut decoder = PushDecoder::default();
                let mut parts = Vec::new();
                for chunk in body.chunks(chunk_bytes) {
                    decoder.extend(chunk);
                    let ready = std::iter::repeat_with(|| decoder.next_part());
                    parts.extend(ready.take_while(|part| *part != FeedBodyPart::Incomplete));
                }
                assert_eq!(parts.pop(), Some(FeedBodyPart::Last(last.slice(..1))));
                assert!(parts.into_iter().eq((0..100).map(|number| FeedBodyPart::Push(message(number)))));
            }
        }
    }

    #[test]
    fn both_ends_limit_the_number_of_pushes() {
        let mut encoder = PushEncoder::default();
        let mut decoder = PushDecoder::default();
        let mut count = 0;
        while let Some(push) = encoder.encode(b"change") {
            decoder.extend(&push);
            assert_eq!(decoder.next_part(), FeedBodyPart::Push(b"change".to_vec()));
            count += 1;
        }
        assert!((200..=PUSHED_BYTES_MAX / PUSH_OVERHEAD_BYTES).contains(&count), "{count}");
        decoder.extend(&push_of(&compress_after(b"", b"one more change").unwrap()));
        assert_eq!(decoder.next_part(), FeedBodyPart::Invalid);
    }

    #[test]
    fn both_ends_limit_the_size_of_a_push() {
        for (bytes, fits) in [(PUSH_BYTES_MAX, true), (PUSH_BYTES_MAX + 1, false), (16 << 20, false)] {
            let message = vec![0; bytes];
            assert_eq!(PushEncoder::default().encode(&message).is_some(), fits);
            let mut decoder = PushDecoder::default();
            decoder.extend(&push_of(&compress_after(b"", &message).unwrap()));
            assert_eq!(decoder.next_part() == FeedBodyPart::Push(message), fits);
        }
    }

    #[test]
    fn a_corrupt_push_is_invalid() {
        let mut decoder = PushDecoder::default();
        decoder.extend(&push_of(&[0xff; 20]));
        assert_eq!(decoder.next_part(), FeedBodyPart::Invalid);
    }
}
