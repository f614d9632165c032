//! Handlers for `/v1/tribune/kv-replication`: the prefixes that other datacenters may copy, and the copies of theirs.

use std::time::{Duration, SystemTime};

use axum::Router;
use axum::response::Response;
use tokio::time::timeout;
use tracing::debug;
use tribune_api::kv_replication::{KvFreezeReason, KvGrantBody, KvReplicationBody};
use tribune_api::{ApiError, json};
use tribune_core::acl::{Access, Resource};
use tribune_core::kv_replication::{
    KV_COPY_BYTES_DEFAULT, KvCopyFailure, KvCopyPosition, KvGrant, KvOrigin, KvReplicationChange, KvSubscription,
};
use tribune_core::{
    Authority, Command, CommandOutcome, DatacenterName, Index, KvChange, KvKey, State, Transaction, TxnOp,
};

use super::federation::parse_datacenter;
use crate::error::Error;
use crate::extract::{Authorized, Guarded, PathTail, Query};
use crate::forwarded_call::ForwardedCall;
use crate::read::list_filter::ListFilter;
use crate::response::JsonBody;
use crate::routing::{delete, get, put};
use crate::server_context::ServerContext;

/// Maximum wait for the leader's list, after which this server responds without the lag. `tribune status` waits longer.
const LEADER_WAIT_MAX: Duration = Duration::from_secs(2);

/// Maximum wait for the source of a new copy. It is below the timeout of an agent that has forwarded the request.
const SOURCE_WAIT_MAX: Duration = Duration::from_secs(8);

/// Maximum number of keys in one of the transactions that delete session keys, which keeps a log entry below 1 MiB.
const DELETIONS_MAX: usize = 128;

/// How often such a transaction is proposed. It is refused if an application has just written one of its keys.
const DELETION_ATTEMPTS_MAX: usize = 5;

pub(crate) fn routes() -> Router<Guarded<ServerContext>> {
    Router::new()
        .route("/v1/tribune/kv-replication", get(list_prefixes))
        .route("/v1/tribune/kv-replication/allowed", put(allow_copy).merge(delete(revoke_copy)))
        .route("/v1/tribune/kv-replication/copies", put(add_copy).merge(delete(remove_copy)))
}

async fn list_prefixes(
    context: Authorized<ServerContext>,
    query: Query,
    call: ForwardedCall,
) -> Result<Response, Error> {
    match timeout(LEADER_WAIT_MAX, context.try_forward_unless_leader(&query, call)).await {
        Ok(Ok(())) => {}
        Ok(Err(Error::Forwarded(response))) if !response.status().is_server_error() => {
            return Err(Error::Forwarded(response));
        }
        _ => debug!("listing the replicated prefixes without their lag because no leader has responded"),
    }

    let state = context.dc.replica.state();
    let caller = context.dc.current_authority(&state, &context.authority).await?;
    let acls = ListFilter::new(&caller);
    let is_operator = caller.allows(Resource::Operator, "", Access::Read);
    let describe = |grant: &KvGrant| KvGrantBody { prefix: grant.prefix.to_string(), to: grant.to.to_string() };
    let mut body = KvReplicationBody {
        allowed: state.kv_grants().map(describe).collect(),
        copies: context.server.list_kv_copies(),
    };
    body.allowed.retain(|grant| is_operator || acls.may_read(Resource::Key, &grant.prefix));
    body.copies.retain(|copy| is_operator || acls.may_read(Resource::Key, &copy.prefix));
    Ok(acls.respond(JsonBody::from(json::to_vec(&body, query.layout)?)))
}

async fn allow_copy(context: Authorized<ServerContext>, query: Query) -> Result<JsonBody, Error> {
    let prefix = parse_prefix(&query)?;
    context.authority.require_read_below(prefix.as_str())?;
    context.authority.require(Resource::Operator, "", Access::Write)?;
    let to = parse_peer(&context, &query, "to")?;
    // A grant for a misspelled name would go to whoever takes that name later.
    if !context.server.federation_status(false).await.datacenters.iter().any(|known| known.entry.name == to) {
        let text = format!("there is no datacenter {to}; `tribune federation` lists the known ones");
        return Err(ApiError::bad_request(text).into());
    }
    let change = KvReplicationChange::Allow(KvGrant { prefix, to }, KvOrigin(rand::random()));
    apply(&context, change, &query).await
}

async fn revoke_copy(context: Authorized<ServerContext>, query: Query) -> Result<JsonBody, Error> {
    let grant = KvGrant { prefix: parse_prefix(&query)?, to: parse_peer(&context, &query, "to")? };
    apply(&context, KvReplicationChange::Revoke(grant), &query).await
}

/// Asks the source first, so that a copy that could not start does not make the prefix read-only.
async fn add_copy(mut context: Authorized<ServerContext>, query: Query) -> Result<JsonBody, Error> {
    let prefix = parse_prefix(&query)?;
    context.authority.require_write_below(prefix.as_str())?;
    context.authority.require(Resource::Operator, "", Access::Write)?;
    let source = parse_peer(&context, &query, "from")?;
    let Ok(bytes_max @ (None | Some(1..))) = query.parse_number("max-bytes") else {
        return Err(ApiError::bad_request("max-bytes must be a positive whole number").into());
    };

    let fetched = timeout(SOURCE_WAIT_MAX, context.server.fetch_kv_origin(&source, &prefix)).await;
    let origin = fetched.unwrap_or(Err(KvCopyFailure::Unreachable)).map_err(|failure| {
        let reason = KvFreezeReason::Known(failure);
        let remedy = reason.remedy(source.as_str(), context.dc.name(), prefix.as_str());
        let status = if reason.is_temporary() { 500 } else { 400 };
        ApiError::new(status, format!("cannot copy \"{prefix}\" from {source}: {failure}. {remedy}"))
    })?;

    let state = context.dc.replica.confirmed_state().await?;
    context.authority = context.dc.current_authority(&state, &context.authority).await?;
    let bytes_max = bytes_max.or(state.kv_copy(&prefix).map(|copy| copy.subscription.bytes_max));
    let subscription = KvSubscription { prefix, source, origin, bytes_max: bytes_max.unwrap_or(KV_COPY_BYTES_DEFAULT) };
    let may_replace = query.has_flag("replace");
    let confirmation =
        apply(&context, KvReplicationChange::Add { subscription: subscription.clone(), may_replace }, &query).await?;
    if may_replace {
        give_up_keys(&context, &subscription).await?;
    }
    Ok(confirmation)
}

/// Lets an existing copy take whatever its source has now, even if that was restored or rolled back.
async fn give_up_keys(context: &Authorized<ServerContext>, subscription: &KvSubscription) -> Result<(), Error> {
    let state = context.dc.replica.state();
    let Some(copy) = state.kv_copy(&subscription.prefix).filter(|copy| copy.completed_at.is_some()) else {
        return Ok(());
    };
    let page = copy.page_moving_to(KvCopyPosition::REPLACEABLE);
    let prefix = subscription.prefix.clone();
    let change = KvReplicationChange::Copy { prefix, revision: copy.revision, page, at: SystemTime::now().into() };
    if let CommandOutcome::Refused(refusal) = context.propose(Command::KvReplication(Box::new(change))).await? {
        debug!(?refusal, "not replacing the keys of a copy because it has just followed its source");
    }
    Ok(())
}

/// Takes a prefix over. The sessions of the source do not exist here, so the keys that would end with them end now.
async fn remove_copy(
    mut context: Authorized<ServerContext>,
    query: Query,
    call: ForwardedCall,
) -> Result<JsonBody, Error> {
    let prefix = parse_prefix(&query)?;
    context.authority.require_write_below(prefix.as_str())?;
    // A server that was upgraded a moment ago may not know all session keys yet, but the leader has checked its own.
    context.forward_unless_leader(&query, call).await?;
    let before = context.dc.replica.confirmed_state().await?;
    context.authority = context.dc.current_authority(&before, &context.authority).await?;
    let confirmation = apply(&context, KvReplicationChange::Remove(prefix.clone()), &query).await?;

    let keys: Vec<&KvKey> = before.kv_copy(&prefix).into_iter().flat_map(|copy| &copy.session_keys).collect();
    for (number, part) in keys.chunks(DELETIONS_MAX).enumerate() {
        if let Err(error) = delete_unchanged(&context, &before, part).await {
            let left = keys.len() - number * DELETIONS_MAX;
            let text = format!(
                "the copy was removed, but up to {left} keys that a session of the source held may remain, from \"{}\" \
                 on; delete them with `tribune kv delete`: {}",
                part[0],
                ApiError::from(error)
            );
            return Err(ApiError::server_error(text).into());
        }
    }
    Ok(confirmation)
}

/// Deletes those of the keys that nothing has written since `before`.
async fn delete_unchanged(context: &Authorized<ServerContext>, before: &State, keys: &[&KvKey]) -> Result<(), Error> {
    let mut attempts = 0;
    loop {
        let state = context.dc.replica.state();
        let mut deletions = Vec::new();
        for key in keys {
            if let Some(index) = modify_index(before, key)
                && modify_index(&state, key) == Some(index)
            {
                deletions.push(TxnOp::Kv(KvChange::Delete { key: KvKey::clone(key), only_at: Some(index) }));
            }
        }
        if deletions.is_empty() {
            return Ok(());
        }
        attempts += 1;
        let deleted = context.apply(Command::Transaction(Box::new(Transaction(deletions)))).await;
        if deleted.is_ok() || attempts == DELETION_ATTEMPTS_MAX {
            return deleted;
        }
    }
}

fn modify_index(state: &State, key: &KvKey) -> Option<Index> {
    state.view(&Authority::Unrestricted).kv_entry(key).map(|entry| entry.modified)
}

async fn apply(
    context: &Authorized<ServerContext>,
    change: KvReplicationChange,
    query: &Query,
) -> Result<JsonBody, Error> {
    context.apply_and_confirm(Command::KvReplication(Box::new(change)), query.layout).await
}

fn parse_prefix(query: &Query) -> Result<KvKey, ApiError> {
    KvKey::new(query.get("prefix").unwrap_or_default())
        .map_err(|error| ApiError::bad_request(format!("invalid prefix: {error}")))
}

/// Parses the parameter that names the other datacenter.
fn parse_peer(context: &ServerContext, query: &Query, parameter: &str) -> Result<DatacenterName, ApiError> {
    let missing = || ApiError::bad_request(format!("missing parameter {parameter}, which names the other datacenter"));
    let name = parse_datacenter(&PathTail(query.get_non_empty(parameter).ok_or_else(missing)?.to_owned()))?;
    if name == context.dc.config.name {
        let text =
            format!("{name} is the local datacenter: `allow` runs in the source, and `add` in the one that copies");
        return Err(ApiError::bad_request(text));
    }
    Ok(name)
}
