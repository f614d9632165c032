//! Token reads in a secondary datacenter, which stores only hashes of global secrets.
//!
//! The response is built from the local state, so blocking queries and local tokens work as usual. The hidden secrets
//! in it are then requested from the primary with the caller's token, and the primary decides whether to show them.
//! They stay hidden if it cannot be reached.

use std::collections::HashMap;

use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use http::header::CONTENT_LENGTH;
use serde_json::Value;
use tribune_api::acl::HIDDEN;
use tribune_api::json;
use tribune_core::acl::{Access, Resource};

use crate::error::Error;
use crate::forwarded_call::ForwardedCall;
use crate::read::cacheable_query::CacheableQuery;
use crate::read::datacenter_read::{DatacenterRead, RenderJson};
use crate::response::JsonBody;

const ACCESSOR_FIELD: &str = "AccessorID";
const SECRET_FIELD: &str = "SecretID";

/// Returns whether the caller may be entitled to secrets that only the primary datacenter has, and wants to wait
/// for them.
pub(super) fn needs_primary_secrets(read: &DatacenterRead) -> bool {
    !read.query.has_flag("no-wait")
        && !read.context.is_primary()
        && read.context.authority.allows(Resource::Acl, "", Access::Write)
}

/// Responds with a token or a list of tokens, with the secrets that the primary returns for `call`. An empty rendering
/// stays empty.
pub(super) async fn respond_with_primary_secrets(
    read: &DatacenterRead,
    query: CacheableQuery,
    render: impl RenderJson,
    call: ForwardedCall,
) -> Result<Response, Error> {
    let mut rendered = Bytes::new();
    let respond = |bytes: Bytes| {
        rendered = bytes.clone();
        JsonBody::from(bytes).into_response()
    };
    let mut response = read.respond_with(query, render, respond).await?;
    let Ok(mut body) = serde_json::from_slice::<Value>(&rendered) else { return Ok(response) };
    if !tokens_in(&mut body).iter().any(lacks_global_secret) {
        return Ok(response);
    }

    let Some(mut secrets) = fetch_secrets(read, call).await else { return Ok(response) };
    for token in tokens_in(&mut body).iter_mut().filter(|token| lacks_global_secret(token)) {
        if let Some(secret) = token[ACCESSOR_FIELD].as_str().and_then(|accessor| secrets.remove(accessor)) {
            token[SECRET_FIELD] = secret;
        }
    }
    *response.body_mut() = json::to_vec(&body, read.query.layout)?.into();
    response.headers_mut().remove(CONTENT_LENGTH);
    Ok(response)
}

/// Returns the secrets in the primary's response by accessor, or `None` if it fails or rejects the call.
async fn fetch_secrets(read: &DatacenterRead, call: ForwardedCall) -> Option<HashMap<String, Value>> {
    let Err(Error::Forwarded(response)) = read.context.forward_read_unless_primary(call).await else { return None };
    if !response.status().is_success() {
        return None;
    }
    let mut body: Value = serde_json::from_slice(response.body()).ok()?;
    let secret_of =
        |token: &Value| Some((token[ACCESSOR_FIELD].as_str()?.to_owned(), token.get(SECRET_FIELD)?.clone()));
    Some(tokens_in(&mut body).iter().filter_map(secret_of).collect())
}

/// A local token that is stored as a hash is hidden too, but the primary does not have it.
fn lacks_global_secret(token: &Value) -> bool {
    token[SECRET_FIELD] == HIDDEN && token["Local"].as_bool() != Some(true)
}

fn tokens_in(body: &mut Value) -> &mut [Value] {
    match body {
        Value::Array(tokens) => tokens,
        token => std::slice::from_mut(token),
    }
}
