//! Deleting, copying and renaming a key. Each is a check-and-set, so that it never discards a change that the user has
//! not seen.

use axum::response::Response;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use http::{Method, StatusCode};
use serde_json::json;
use tribune_api::acl::is_permission_denied;

use super::find;
use crate::api::{ApiFailure, ApiTarget};
use crate::submitted_form::SubmittedForm;

pub(crate) async fn delete(SubmittedForm { request, fields, .. }: SubmittedForm) -> Response {
    let name = request.name();
    let done = async {
        let path = ApiTarget::new("/v1/kv").segment(name).parameter("cas", fields.get("index").unwrap_or_default());
        if request.api.call(Method::DELETE, path, Bytes::new()).await?.text() != "true" {
            return Err(modified_concurrently());
        }
        Ok(request.link_below("kv", &name[..name.rfind('/').map_or(0, |at| at + 1)]))
    };
    request.redirect(done.await).await
}

/// Copies the value to another key. A rename also deletes the original.
pub(crate) async fn copy(SubmittedForm { request, fields, .. }: SubmittedForm) -> Response {
    let name = request.name();
    let done = async {
        let to = fields.get("to").unwrap_or_default().trim().trim_start_matches('/');
        // A transaction accepts such names, but `/v1/kv` would redirect them to another key.
        if to.split('/').any(|part| ["", ".", ".."].contains(&part)) {
            let text = format!("{to:?} is not a valid name: no part between slashes may be empty, \".\" or \"..\"");
            return Err(ApiFailure::new(StatusCode::BAD_REQUEST, text));
        }

        let entry = find(&request, name).await?.ok_or_else(modified_concurrently)?;
        // Index 0 only creates the key, so a typo cannot overwrite an existing one.
        let mut operations = vec![json!({"KV": {"Verb": "cas", "Key": to, "Index": 0,
            "Value": STANDARD.encode(&entry.value), "Flags": entry.flags}})];
        if fields.get("do") == Some("rename") {
            operations.push(json!({"KV": {"Verb": "delete-cas", "Key": name, "Index": entry.modify_index}}));
        }

        match request.api.put(ApiTarget::new("/v1/txn"), json!(operations).to_string()).await {
            Err(failure) if failure.status == StatusCode::CONFLICT && !is_permission_denied(&failure.text) => Err(
                ApiFailure::new(failure.status, format!("{to} already exists, or {name} was modified concurrently")),
            ),
            written => written.map(|_| request.link_below("kv", to)),
        }
    };
    request.redirect(done.await).await
}

fn modified_concurrently() -> ApiFailure {
    ApiFailure::new(StatusCode::CONFLICT, "the key was modified concurrently: reload it and try again")
}
