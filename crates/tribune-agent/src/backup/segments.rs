//! Authenticated encryption of a stream of any length, with the STREAM construction (Hoang, Reyhanitabar, Rogaway and
//! Vizár, 2015).
//!
//! Each segment is sealed on its own. Its nonce has its number and whether it is the last, so segments cannot be
//! reordered or cut off. Only the last is shorter than [`SEGMENT_BYTES`], and it may be empty. A key must seal one
//! stream only.

use std::io::{self, Read, Write};

use aws_lc_rs::aead::{Aad, LessSafeKey, MAX_TAG_LEN, NONCE_LEN, Nonce};

/// Size of a segment before its tag is added.
const SEGMENT_BYTES: usize = 64 << 10;

/// The error for content that its key does not authenticate.
pub(super) const DAMAGED: &str = "the backup is damaged or incomplete; copy it again, or use an earlier one";

/// A writer that encrypts. What it has written cannot be read until [`Self::finish`] has been called.
pub struct SegmentWriter<W> {
    output: W,
    key: LessSafeKey,
    number: u64,
    segment: Vec<u8>,
}

impl<W: Write> SegmentWriter<W> {
    pub(super) fn new(output: W, key: LessSafeKey) -> Self {
        Self { output, key, number: 0, segment: Vec::new() }
    }

    /// Writes the last segment.
    pub fn finish(mut self) -> io::Result<()> {
        self.seal()?;
        self.output.flush()
    }

    fn seal(&mut self) -> io::Result<()> {
        let nonce = nonce(self.number, self.segment.len() < SEGMENT_BYTES);
        self.number += 1;
        let sealed = self.key.seal_in_place_append_tag(nonce, Aad::empty(), &mut self.segment);
        sealed.map_err(|_| io::Error::other("failed to encrypt the backup"))?;
        let written = self.output.write_all(&self.segment);
        self.segment.clear();
        written
    }
}

impl<W: Write> Write for SegmentWriter<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let taken = bytes.len().min(SEGMENT_BYTES - self.segment.len());
        self.segment.extend_from_slice(&bytes[..taken]);
        if self.segment.len() == SEGMENT_BYTES {
            self.seal()?;
        }
        Ok(taken)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.output.flush()
    }
}

/// An iterator over the decrypted segments of a stream. It ends only after the authentic last one.
pub(super) struct DecryptedSegments<R> {
    input: R,
    key: LessSafeKey,
    /// `None` after the last segment.
    number: Option<u64>,
}

impl<R: Read> DecryptedSegments<R> {
    pub(super) fn new(input: R, key: LessSafeKey) -> Self {
        Self { input, key, number: Some(0) }
    }

    fn open(&mut self, number: u64) -> io::Result<Vec<u8>> {
        let sealed_bytes = SEGMENT_BYTES + MAX_TAG_LEN;
        let mut segment = Vec::with_capacity(sealed_bytes);
        self.input.by_ref().take(sealed_bytes as u64).read_to_end(&mut segment)?;
        let is_last = segment.len() < sealed_bytes;
        let opened = self.key.open_in_place(nonce(number, is_last), Aad::empty(), &mut segment);
        let length = opened.map_err(|_| io::Error::other(DAMAGED))?.len();
        segment.truncate(length);
        self.number = (!is_last).then_some(number + 1);
        Ok(segment)
    }
}

impl<R: Read> Iterator for DecryptedSegments<R> {
    type Item = io::Result<Vec<u8>>;

    fn next(&mut self) -> Option<Self::Item> {
        Some(self.open(self.number?))
    }
}

fn nonce(number: u64, is_last: bool) -> Nonce {
    let mut bytes = [0; NONCE_LEN];
    bytes[..size_of::<u64>()].copy_from_slice(&number.to_be_bytes());
    bytes[NONCE_LEN - 1] = u8::from(is_last);
    Nonce::assume_unique_for_key(bytes)
}

#[cfg(test)]
mod tests {
    use aws_lc_rs::aead::{AES_256_GCM, UnboundKey};

    use super::*;

    fn key() -> LessSafeKey {
        LessSafeKey::new(UnboundKey::new(&AES_256_GCM, &[7; 32]).unwrap())
    }

    fn encrypt(content: &[u8]) -> Vec<u8> {
        let mut sealed = Vec::new();
        let mut writer = SegmentWriter::new(&mut sealed, key());
        writer.write_all(content).unwrap();
        writer.finish().unwrap();
        sealed
    }

    fn decrypt(sealed: &[u8]) -> io::Result<Vec<u8>> {
        Ok(DecryptedSegments::new(sealed, key()).collect::<io::Result<Vec<_>>>()?.concat())
    }

    #[test]
    fn content_of_any_length_round_trips() {
        for length in [0, 1, SEGMENT_BYTES - 1, SEGMENT_BYTES, SEGMENT_BYTES + 1, 3 * SEGMENT_BYTES] {
            let content: Vec<u8> = (0..length).map(|position| (position % 251) as u8).collect();
            assert_eq!(decrypt(&encrypt(&content)).unwrap(), content);
        }
    }

    #[test]
    fn segments_cannot_be_dropped_reordered_or_added() {
        let sealed = encrypt(&vec![0; 2 * SEGMENT_BYTES]);
        let segments: Vec<&[u8]> = sealed.chunks(SEGMENT_BYTES + MAX_TAG_LEN).collect();
        for order in [&[][..], &[0], &[0, 1], &[0, 2], &[1, 0, 2], &[0, 1, 2, 2]] {
            let changed: Vec<&[u8]> = order.iter().map(|number: &usize| segments[*number]).collect();
            assert!(decrypt(&changed.concat()).is_err(), "{order:?}");
        }
    }
}
