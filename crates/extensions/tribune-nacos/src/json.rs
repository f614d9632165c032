//! Decodes JSON from clients, with a limit on the memory that the result can take.

use serde::de::DeserializeOwned;

use crate::error::Error;

/// Maximum number of commas, and therefore of list items and fields. An item of three bytes can take over a hundred in
/// memory, so the size of a request does not limit that well. This allows 128 per instance in a full batch.
const COMMAS_MAX: usize = 128 * 1024;

/// Decodes a value that has lists or maps. `subject` names it in errors.
pub(crate) fn decode_bounded<T: DeserializeOwned>(subject: &str, json: &[u8]) -> Result<T, Error> {
    if json.len() > COMMAS_MAX && json.iter().filter(|byte| **byte == b',').count() > COMMAS_MAX {
        return Err(Error::Invalid(format!("{subject} has more than {COMMAS_MAX} values")));
    }
    decode_flat(subject, json)
}

/// Decodes a value that has neither lists nor maps. Any in the input are skipped.
pub(crate) fn decode_flat<T: DeserializeOwned>(subject: &str, json: &[u8]) -> Result<T, Error> {
    serde_json::from_slice(json)
        .map_err(|error| Error::Invalid(format!("{subject} is not valid: {:.200}", error.to_string())))
}
