//! Decoding of `Locality`, whose zone is stored as metadata. The region is ignored, because the datacenter serves that
//! purpose.

use std::collections::BTreeMap;

use serde_json::Value;
use tribune_core::locality::LOCALITY_ZONE_KEY;

use crate::decode::{DecodeError, ObjectDecoder};

impl ObjectDecoder {
    /// Takes the metadata in the field `key`, and adds the zone of the object's `Locality`.
    pub(crate) fn take_meta_with_zone(&mut self, key: &'static str) -> Result<BTreeMap<String, String>, DecodeError> {
        let mut meta = self.take_text_map(&[key])?;
        let zone = |value: Value| {
            // A block in a configuration file is a list.
            let value = if let Value::Array(mut blocks) = value { blocks.pop().unwrap_or_default() } else { value };
            ObjectDecoder::new(value)?.take_text(&["Zone"])
        };
        if let Some(zone) = self.take_nested(&["Locality"], zone)?.filter(|zone| !zone.is_empty()) {
            meta.insert(LOCALITY_ZONE_KEY.to_owned(), zone);
        }
        Ok(meta)
    }
}
