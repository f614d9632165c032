//! Handlers for `/v1/operator/keyring`: the gossip encryption keys.

use axum::Router;
use bytes::Bytes;
use http::{HeaderMap, HeaderValue};
use tribune_api::headers::SKIPPED_DATACENTERS;
use tribune_api::operator::KeyringRequest;
use tribune_api::{ApiError, json};
use tribune_core::{DatacenterName, parse_bool};

use crate::error::Error;
use crate::extract::{Authorized, Guarded, Query};
use crate::response::JsonBody;
use crate::routing::{delete, get, post, put};
use crate::server_context::ServerContext;
use crate::server_operations::KeyringCommand;

pub(super) fn routes() -> Router<Guarded<ServerContext>> {
    let change = |operation: fn(String) -> KeyringCommand| {
        move |context, query, body| change_keyring(context, query, body, operation)
    };
    let methods = get(list_keys)
        .merge(post(change(KeyringCommand::Install)))
        .merge(put(change(KeyringCommand::Use)))
        .merge(delete(change(KeyringCommand::Remove)));
    Router::new().route("/v1/operator/keyring", methods)
}

async fn list_keys(context: Authorized<ServerContext>, query: Query) -> Result<JsonBody, Error> {
    let omits_wan = is_local_only(&query)?;
    let mut pools = context.server.run_keyring_command(&KeyringCommand::List).await?;
    pools.retain(|pool| !(omits_wan && pool.wan));
    Ok(json::list_to_vec(pools, query.layout)?.into())
}

/// Changes only this datacenter, because each one has its own keys. A response header names the others.
async fn change_keyring(
    context: Authorized<ServerContext>,
    query: Query,
    body: Bytes,
    operation: fn(String) -> KeyringCommand,
) -> Result<HeaderMap, Error> {
    let key = KeyringRequest::from_body(&body)?.key;
    if is_local_only(&query)? {
        let text = "Invalid use of local-only: local-only can only be set for list requests";
        return Err(ApiError::bad_request(text).into());
    }

    context.server.run_keyring_command(&operation(key)).await?;
    let others = context.other_datacenters();
    let mut names: Vec<&str> = others.iter().map(DatacenterName::as_str).collect();
    names.sort_unstable();
    let mut headers = HeaderMap::new();
    if let Some(names) = HeaderValue::from_str(&names.join(",")).ok().filter(|names| !names.is_empty()) {
        headers.insert(SKIPPED_DATACENTERS, names);
    }
    Ok(headers)
}

/// Parses `?local-only` and validates `?relay-factor`, which has no effect because no member relays responses.
fn is_local_only(query: &Query) -> Result<bool, ApiError> {
    if let Some(text) = query.get_non_empty("relay-factor") {
        check_relay_factor(text)?;
    }
    match query.get_non_empty("local-only") {
        None => Ok(false),
        Some(text) => parse_bool(text).ok_or_else(|| {
            ApiError::bad_request(format!(
                "Error parsing local-only: strconv.ParseBool: parsing \"{text}\": invalid syntax"
            ))
        }),
    }
}

fn check_relay_factor(text: &str) -> Result<(), ApiError> {
    let number: i64 = text.parse().map_err(|_| {
        ApiError::bad_request(format!("Error parsing relay factor: strconv.Atoi: parsing \"{text}\": invalid syntax"))
    })?;
    if !(0..=5).contains(&number) {
        let text = "Invalid relay-factor: Relay factor must be in range: [0, 5]";
        return Err(ApiError::bad_request(text));
    }
    Ok(())
}
