//! The envelope of every response of the `/v2` API: `{"code", "message", "data"}`.

use serde::Serialize;

use super::{HttpResponse, json_response};
use crate::error::Error;

#[derive(Serialize)]
struct V2Envelope<T> {
    code: u32,
    message: &'static str,
    data: T,
}

/// Returns a successful response.
pub(super) fn v2_response(data: &impl Serialize) -> Result<HttpResponse, Error> {
    json_response(&V2Envelope { code: 0, message: "success", data })
}

/// Returns the response for an error, with the code and message of its kind in Nacos. The caller sets the status.
pub(super) fn v2_error_response(error: &Error) -> Result<HttpResponse, Error> {
    let (code, message) = match error {
        Error::Denied(_) => (10001, "access denied"),
        Error::Invalid(_) => (20002, "parameter validate error"),
        Error::NotFound(_) | Error::Unsupported(_) => (20004, "resource not found"),
        Error::Conflict(_) => (20005, "resource conflict"),
        Error::NoStream | Error::Failed(_) => (30000, "server error"),
    };
    json_response(&V2Envelope { code, message, data: error.to_string() })
}
