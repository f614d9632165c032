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

    /// Returns `None` if the pages are invalid, more than `wanted`, or larger than a response may be.
    pub(crate) fn unpack(&self, is_compressed: bool, wanted: usize) -> Option<EncodedPages> {
        let mut plain = &self.0[..];
        let mut decompressed = Vec::new();
        if is_compressed {
            DeflateDecoder::new(plain).take(RESPONSE_BYTES_MAX as u64).read_to_end(&mut decompressed).ok()?;
            plain = &decompressed;
        }
        // A missing page takes one byte here, but 32 in memory.
        let count = rmp::decode::read_array_len(&mut &*plain).ok()?;
        if count as usize > wanted {
            return None;
        }
        decode_message(plain).ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pages_are_limited_in_number_and_size() {
        for (bytes, fits) in [(1 << 20, true), (RESPONSE_BYTES_MAX, false)] {
            let pages = vec![None, Some(Bytes::from(vec![0; bytes]))];
            let packed = SlicePages::new(&pages, true).unwrap();
            assert!(packed.0.len() < bytes / 50);
            assert_eq!(packed.unpack(true, 1), None);
            assert_eq!(packed.unpack(true, 2) == Some(pages), fits);
        }
    }
}
