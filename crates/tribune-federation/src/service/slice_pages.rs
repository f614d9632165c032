//! The pages of slices in a feed response, in their encoded and compressed form.

use std::io::{Read, Write};

use bytes::Bytes;
use flate2::Compression;
use flate2::read::DeflateDecoder;
use flate2::write::DeflateEncoder;
use serde::{Deserialize, Serialize};
use tribune_rpc::calls::{RESPONSE_BYTES_MAX, decode_message, encode_message};
use tribune_rpc::forward::error::ForwardError;

/// One encoded page for each of the first wanted slices, or `None` for one that is too large.
pub(crate) type EncodedPages = Vec<Option<Bytes>>;

/// The wire form of [`EncodedPages`]. It is empty if there are none.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct SlicePages(Bytes);

impl SlicePages {
    pub(crate) fn new(pages: &EncodedPages, is_compressed: bool) -> Result<Self, ForwardError> {
        if pages.is_empty() {
            return Ok(Self::default());
        }
        let plain = encode_message(pages)?;
        if !is_compressed {
            return Ok(Self(plain));
        }
        let mut encoder = DeflateEncoder::new(Vec::new(), Compression::fast());
        let compressed = encoder.write_all(&plain).and_then(|()| encoder.finish());
        compressed.map(|bytes| Self(bytes.into())).map_err(|_| ForwardError::Unreachable)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns `None` if the pages are invalid, or larger than a response may be.
    pub(crate) fn unpack(&self, is_compressed: bool) -> Option<EncodedPages> {
        if !is_compressed {
            return decode_message(&self.0).ok();
        }
        let mut plain = Vec::new();
        DeflateDecoder::new(&self.0[..]).take(RESPONSE_BYTES_MAX as u64).read_to_end(&mut plain).ok()?;
        decode_message(&plain).ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn decompression_stops_at_the_size_of_a_response() {
        for (bytes, fits) in [(1 << 20, true), (RESPONSE_BYTES_MAX, false)] {
            let pages = vec![None, Some(Bytes::from(vec![0; bytes]))];
            let packed = SlicePages::new(&pages, true).unwrap();
            assert!(packed.0.len() < bytes / 50);
            assert_eq!(packed.unpack(true) == Some(pages), fits);
        }
    }
}
