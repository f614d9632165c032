//! Splits a Consul state into records while it is being decompressed, so that only one is in memory at a time.

use std::io::Read;

use super::RecordError;
use super::msgpack::{self, MsgpackError};
use super::value::ConsulValue;
use crate::read::invalid_archive;
use crate::{ArchiveError, RECORD_BYTES_MAX, STATE_FILE};

/// Minimum number of bytes to read at a time.
const READ_BYTES: usize = 256 << 10;

/// One record of a Consul state.
pub(super) struct ConsulRecord<'a> {
    pub(super) record_type: u8,
    pub(super) value: &'a ConsulValue<'a>,
    /// The type byte and the encoded value.
    pub(super) encoded: &'a [u8],
}

/// Passes each record of `state` to `visit`. Errors give the position of the record.
pub(super) fn read_records(
    state: &mut dyn Read,
    visit: &mut dyn FnMut(ConsulRecord<'_>) -> Result<(), RecordError>,
) -> Result<(), ArchiveError> {
    let mut buffer = Vec::new();
    let mut start = 0;
    let mut position = 0_usize;
    loop {
        let failure = |reason: &dyn std::fmt::Display| {
            invalid_archive(format!("invalid record at byte {position} of {STATE_FILE}: {reason}"))
        };
        let pending = &buffer[start..];

        // The header has no type byte.
        let type_bytes = usize::from(position > 0);
        match msgpack::decode(pending.get(type_bytes..).unwrap_or_default()) {
            Ok((value, length)) => {
                let encoded = &pending[..type_bytes + length];
                if position > 0 {
                    let record = ConsulRecord { record_type: encoded[0], value: &value, encoded };
                    visit(record).map_err(|error| failure(&error))?;
                }
                start += encoded.len();
                position += encoded.len();
                continue;
            }
            Err(MsgpackError::Invalid(reason)) => return Err(failure(&reason)),
            Err(MsgpackError::Incomplete) if pending.len() >= RECORD_BYTES_MAX => {
                return Err(failure(&format_args!("it is larger than {RECORD_BYTES_MAX} bytes")));
            }
            Err(MsgpackError::Incomplete) => {}
        }

        buffer.drain(..std::mem::take(&mut start));
        // Doubling keeps the cost of decoding a large record again linear in its size.
        let read_bytes = buffer.len().max(READ_BYTES) as u64;
        match state.take(read_bytes).read_to_end(&mut buffer) {
            Ok(0) if buffer.is_empty() => return Ok(()),
            Ok(0) => return Err(failure(&"unexpected EOF")),
            Ok(_) => {}
            Err(error) => {
                let end = position + buffer.len();
                return Err(invalid_archive(format!("cannot decompress byte {end} of {STATE_FILE}: {error}")));
            }
        }
    }
}
