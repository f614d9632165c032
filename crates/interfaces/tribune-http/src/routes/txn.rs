//! Handler for `/v1/txn`: atomic transactions.

use std::sync::Arc;
use std::time::Instant;

use axum::Router;
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use http::StatusCode;
use tribune_api::prepared_query::QueryMeta;
use tribune_api::txn::{TxnFailure, TxnResponseJson, transaction_failures};
use tribune_api::{ApiError, Layout, convert, json};
use tribune_core::{
    Authority, Command, CommandOutcome, CommandRefusal, Index, State, Transaction, TxnError, TxnResult,
};

use crate::error::Error;
use crate::extract::{Authorized, Guarded, Query};
use crate::read::blocking::INDEX;
use crate::read::datacenter_read::DatacenterRead;
use crate::read::list_filter::ListFilter;
use crate::response::JsonBody;
use crate::routing::put;
use crate::server_context::ServerContext;

pub(crate) fn routes() -> Router<Guarded<ServerContext>> {
    Router::new().route("/v1/txn", put(run_transaction))
}

async fn run_transaction(
    context: Authorized<ServerContext>,
    query: Query,
    read: Result<DatacenterRead, Error>,
    body: Bytes,
) -> Result<Response, Error> {
    match convert::decode_transaction(&body, context.origin.settings.value_bytes_max)? {
        Err(invalid) => {
            let state = context.dc.replica.state();
            let failures = invalid.all_failures(|others| preview_failures(&state, others, &context.authority));
            Ok(render_failures(&failures, context.dc.name(), None, query.layout)?.into_response())
        }
        Ok(transaction) => {
            let failures = find_denials(&context, &transaction, read.as_ref().ok()).await?;
            if !failures.is_empty() {
                return Ok(render_failures(&failures, context.dc.name(), None, query.layout)?.into_response());
            }
            if transaction.is_read_only() {
                return read_transaction(read?, transaction).await;
            }

            let is_large = transaction.reads_trees();
            let acls = ListFilter::new(&context.authority);
            let (transaction, positions) = readable_part(transaction, &acls);
            let outcome = context.propose(Command::Transaction(Box::new(transaction))).await?;
            let outcome = show_outcome(outcome, &positions, &acls);
            let datacenter = context.dc.config.name.clone();
            let layout = query.layout;
            let write = move || render_outcome(outcome, datacenter.as_str(), None, layout);
            if !is_large {
                return Ok(acls.respond(write()?));
            }

            // A committed write must not get a 429, however many large responses this client has in progress.
            let written = tokio::task::spawn_blocking(write).await;
            let gone = |_| ApiError::server_error("the transaction was processed, but the server is shutting down");
            Ok(acls.respond(written.map_err(gone)??))
        }
    }
}

/// Returns the operations that ACLs deny. That can depend on the catalog, so a denial is rechecked: against a confirmed
/// state for a write, and at the requested consistency for a read.
async fn find_denials(
    context: &Authorized<ServerContext>,
    transaction: &Transaction,
    read: Option<&DatacenterRead>,
) -> Result<Vec<TxnFailure>, Error> {
    let state = context.dc.replica.state();
    let denials = denied_operations(&state, transaction, &context.authority);
    if denials.is_empty() {
        return Ok(denials);
    }

    let current = match read {
        Some(read) if transaction.is_read_only() => read.read_state().await?,
        _ => context.dc.replica.confirmed_state().await?,
    };
    Ok(if Arc::ptr_eq(&state, &current) {
        denials
    } else {
        denied_operations(&current, transaction, &context.authority)
    })
}

/// Returns the operations that ACLs deny at `state`.
fn denied_operations(state: &State, transaction: &Transaction, authority: &Authority) -> Vec<TxnFailure> {
    let refused = state.refused_operations(authority, transaction);
    refused.iter().map(|(at, denied)| TxnFailure::denied(*at, denied)).collect()
}

/// Returns the failures that the valid operations of an already rejected transaction would have, as far as the caller
/// may see them.
fn preview_failures(state: &State, transaction: Transaction, authority: &Authority) -> Vec<TxnFailure> {
    let denied = denied_operations(state, &transaction, authority);
    if !denied.is_empty() {
        return denied;
    }
    let (transaction, positions) = transaction.readable_part(authority);
    match show_outcome(state.read_transaction(&transaction, authority), &positions, &ListFilter::new(authority)) {
        CommandOutcome::Refused(refusal) => transaction_failures(&refusal).unwrap_or_default(),
        _ => Vec::new(),
    }
}

/// Executes a read-only transaction against the state, at the requested consistency.
async fn read_transaction(read: DatacenterRead, transaction: Transaction) -> Result<Response, Error> {
    let started = Instant::now();
    let (state, authority) = read.read_authorized().await?;
    let contact = read.dc.leader_contact(&read.options);
    let behind = contact.staleness().as_millis();
    let last_contact = u64::try_from(behind).unwrap_or(u64::MAX);
    let meta = QueryMeta { last_contact, known_leader: contact.known_leader, ..QueryMeta::default() };
    let is_large = transaction.reads_trees();
    let datacenter = read.dc.config.name.clone();
    let layout = read.query.layout;
    let acls = ListFilter::new(&authority);
    let in_pool = acls.clone();
    let write = move || {
        let (transaction, positions) = readable_part(transaction, &in_pool);
        let outcome = show_outcome(state.read_transaction(&transaction, &authority), &positions, &in_pool);
        render_outcome(outcome, datacenter.as_str(), Some(meta), layout)
    };
    let written = if is_large { read.options.client.run_in_pool(write).await? } else { write() };
    metrics::histogram!("txn.read").record(started.elapsed().as_secs_f64() * 1e3);

    let mut response = acls.respond(written?);
    read.insert_read_headers(&mut response, Index(0));

    // Several reads have no common index to block on.
    response.headers_mut().remove(INDEX);
    Ok(response)
}

/// Returns the operations whose results the caller may see, and their indexes in the request.
fn readable_part(transaction: Transaction, acls: &ListFilter) -> (Transaction, Vec<usize>) {
    let total = transaction.0.len();
    let (readable, positions) = transaction.readable_part(&acls.caller);
    acls.shows(positions.len() == total);
    (readable, positions)
}

/// Filters the outcome by the caller's permissions. `positions` maps operations to their indexes in the request.
fn show_outcome(outcome: CommandOutcome, positions: &[usize], acls: &ListFilter) -> CommandOutcome {
    match outcome {
        CommandOutcome::Transacted { changed, mut results } => {
            results.retain(|result| acls.shows(result.is_visible_to(&acls.caller)));
            for result in &mut results {
                if let TxnResult::Check { node, check, .. } = result
                    && !acls.caller.may_read_secrets_of(node)
                {
                    check.value = check.value.without_secrets().into_owned();
                }
            }
            CommandOutcome::Transacted { changed, results }
        }
        CommandOutcome::Refused(CommandRefusal::Transaction(errors)) => {
            let with_original_index =
                |error: TxnError| TxnError { op: positions.get(error.op).copied().unwrap_or(error.op), ..error };
            CommandOutcome::Refused(CommandRefusal::Transaction(errors.into_iter().map(with_original_index).collect()))
        }
        other => other,
    }
}

fn render_outcome(
    outcome: CommandOutcome,
    datacenter: &str,
    read: Option<QueryMeta>,
    layout: Layout,
) -> Result<(StatusCode, JsonBody), ApiError> {
    let results = match outcome {
        CommandOutcome::Transacted { results, .. } => results,
        CommandOutcome::Applied | CommandOutcome::Unchanged => Vec::new(),
        CommandOutcome::Refused(refusal) => match transaction_failures(&refusal) {
            Some(failures) => return render_failures(&failures, datacenter, read, layout),
            None => return Err(refusal.into()),
        },
    };
    let body = json::to_vec(&TxnResponseJson::new(Ok(&results), datacenter, read), layout)?;
    Ok((StatusCode::OK, body.into()))
}

fn render_failures(
    failures: &[TxnFailure],
    datacenter: &str,
    read: Option<QueryMeta>,
    layout: Layout,
) -> Result<(StatusCode, JsonBody), ApiError> {
    let body = json::to_vec(&TxnResponseJson::new(Err(failures), datacenter, read), layout)?;
    Ok((StatusCode::CONFLICT, body.into()))
}
