//! Decoding of the `Locality` of nodes and services.

use serde_json::Value;
use tribune_core::locality::Locality;

use crate::convert::META_VALUE_BYTES_MAX;
use crate::decode::{DecodeError, DecodeReason, ObjectDecoder};

impl ObjectDecoder {
    /// Takes `Locality`. An empty one is `None`.
    pub(crate) fn take_locality(&mut self) -> Result<Option<Locality>, DecodeError> {
        Ok(self.take_nested(&["Locality"], decode_locality)?.flatten())
    }
}

fn decode_locality(value: Value) -> Result<Option<Locality>, DecodeError> {
    let mut object = ObjectDecoder::new(value)?;
    let region = object.take_text(&["Region"])?;
    let zone = object.take_text(&["Zone"])?;
    if region.len().max(zone.len()) > META_VALUE_BYTES_MAX {
        let rule = format!("Invalid Locality: Region and Zone are limited to {META_VALUE_BYTES_MAX} bytes each");
        return Err(DecodeError::from_reason(DecodeReason::Invalid(rule)));
    }
    object.finish(Locality::from_parts(&region, &zone))
}
