//! Handlers for `/v1/snapshot`: saves the datacenter's whole state as an archive, and restores one of Tribune or
//! Consul.

mod origin;
mod transfer;

use std::time::UNIX_EPOCH;

use axum::Router;
use axum::body::Body;
use axum::response::{IntoResponse, Response};
use http::header::CONTENT_TYPE;
use tribune_api::ApiError;
use tribune_api::acl::{NewTokenIds, management_token};
use tribune_core::acl::{Access, AclChange, DefaultPolicy, Resource, TokenSecret};
use tribune_core::state::SnapshotRecord;
use tribune_core::{Authority, Command, CommandOutcome, DatacenterName, ReadConsistency, State};
use tribune_raft::StateBackup;
use tribune_snapshot::consul::ConsulOrigin;
use tribune_snapshot::{ArchiveContents, ArchiveMeta, ArchiveServer};

use super::restore_in_federation::keep_standing_in_federation;
use crate::error::Error;
use crate::extract::{Authorized, Guarded, Query};
use crate::middleware::body_limit::drain_refused_body;
use crate::read::datacenter_read::DatacenterRead;
use crate::response::ARCHIVE;
use crate::routing::{get, put};
use crate::server_context::ServerContext;

pub(crate) fn routes() -> Router<Guarded<ServerContext>> {
    Router::new().route("/v1/snapshot", get(save_snapshot).merge(put(restore_snapshot)))
}

async fn save_snapshot(read: DatacenterRead) -> Result<Response, Error> {
    let replica = &read.dc.replica;
    let saved = match read.options.consistency {
        ReadConsistency::Stale => {
            let state = replica.read(ReadConsistency::Stale).await?;
            let cluster = replica.cluster();
            StateBackup { index: state.index(), state, term: cluster.term, servers: cluster.servers }
        }
        ReadConsistency::Default | ReadConsistency::Consistent => replica.admin().save_state().await?,
    };
    require_snapshot_access(&read.context, &saved.state)?;

    let since = tribune_clock::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    let millis = u64::try_from(since.as_millis()).unwrap_or(u64::MAX);
    let servers = saved.servers.iter().map(|it| ArchiveServer {
        suffrage: u8::from(!it.voter),
        id: it.server.id.clone(),
        address: it.server.address.to_string(),
    });
    let datacenter = Some(read.dc.name().to_owned());
    let meta = ArchiveMeta::new(saved.term, saved.index.0, millis, servers.collect());
    let meta = ArchiveMeta { datacenter, cluster_ids: origin::cluster_ids(&read.context), ..meta };
    let state = saved.state;
    let index = saved.index;
    let archive = transfer::send_archive(read.options.client.with_pool(&read.dc.archive_pool), move |output| {
        // An archive is not encrypted, and must not open the backups that may be stored next to it.
        let records = || state.records().filter(|record| !matches!(record, SnapshotRecord::BackupSecret(_)));
        tribune_snapshot::write_archive(output, meta, since.as_secs(), records)
    });
    let archive = archive.await?;
    let mut response = ([(CONTENT_TYPE, ARCHIVE)], archive).into_response();
    read.dc.insert_read_headers(response.headers_mut(), index, &read.options);
    Ok(response)
}

/// Refuses a local token of a secondary datacenter if the state has the secrets of global ones. Normally it has only
/// their hashes, so the datacenter can back itself up without a global token.
pub(super) fn require_snapshot_access(context: &Authorized<ServerContext>, state: &State) -> Result<(), ApiError> {
    if context.may_see_shared_secrets() {
        return Ok(());
    }
    if state.acl().objects().any(|object| object.value.has_global_secret()) {
        let text =
            "Permission denied: a snapshot contains the secrets of global tokens, so a local token is not sufficient";
        return Err(ApiError::new(403, text));
    }
    // The backup job of an invited datacenter cannot be given another token, so a query must not stop it.
    let is_invited = state.acl().admissions().any(|admission| !admission.authorities.is_empty());
    if !is_invited && let Some(service) = query_with_global_token(state) {
        let text = format!(
            "Permission denied: a prepared query for the service {service:?} stores a token that is global, deleted or \
             unknown here, which a snapshot would reveal; give that query a local token, or save the snapshot with a \
             global one"
        );
        return Err(ApiError::new(403, text));
    }
    Ok(())
}

/// Returns the service of a prepared query whose token may be global. An unknown one may not be replicated yet.
fn query_with_global_token(state: &State) -> Option<&str> {
    let is_local = |secret: &str| state.acl().token_by_secret(&TokenSecret::new(secret)).is_some_and(|it| it.is_local);
    let mut queries = state.prepared_queries().map(|stored| &stored.value);
    let found = queries.find(|query| !query.token.is_empty() && !is_local(query.token.as_str()))?;
    Some(found.service.service.as_str())
}

async fn restore_snapshot(context: Authorized<ServerContext>, query: Query, mut body: Body) -> Result<(), Error> {
    if let Err(error) = check_restore_request(&context, &query) {
        drain_refused_body(&mut body).await;
        return Err(error.into());
    }
    let (contents, _turn) = transfer::receive_archive(body, &context.dc.restore_permit).await?;
    let ArchiveContents { meta, mut records, consul } = contents;

    // Reauthorize: the archive has taken time to arrive, and the leader does not check a restore's token.
    let state = context.dc.replica.confirmed_state().await?;
    if !matches!(context.authority, Authority::Bearer(_)) {
        context.dc.current_authority(&state, &context.authority).await?.require(Resource::Acl, "", Access::Write)?;
    }

    if !query.has_flag("force") {
        // All reasons are reported together, because one flag overrides them all.
        let has_acls = context.dc.authorizer.default_policy().is_some();
        let losses = consul.iter().flat_map(|origin| import_losses(origin, &records, has_acls));
        let mismatch = origin::origin_mismatch(&context, &state, &meta, &records);
        let reasons: Vec<_> = mismatch.into_iter().chain(losses).collect();
        if !reasons.is_empty() {
            let text = format!("nothing was restored: {}; use -force to restore anyway", reasons.join("; "));
            return Err(ApiError::bad_request(text).into());
        }
    }
    if let Authority::Bearer(secret) = &context.authority {
        bootstrap_from_archive(&context, secret, &records).await?;
    }

    state.keep_setup_in(&mut records, context.dc.authorizer.default_policy() == Some(DefaultPolicy::Allow));
    if consul.is_some() {
        state.complete_import(&mut records);
    }
    if *primary_after_restore(&records, &state, &context.dc.config.primary_datacenter) != context.dc.config.name {
        hash_global_secrets(&mut records);
    }
    // It would otherwise stay in memory beside the new state and the running one.
    drop(state);
    // The steps above take long for a large state, and more locks may have been acquired since.
    let latest = context.dc.replica.confirmed_state().await?;
    latest.delay_freed_locks(&mut records);
    keep_standing_in_federation(&context, &latest, &mut records).await;
    drop(latest);
    context.dc.replica.admin().restore_state_by(Some(context.author()), records).await?;
    Ok(())
}

/// Refuses a restore whose archive is not worth reading.
fn check_restore_request(context: &Authorized<ServerContext>, query: &Query) -> Result<(), ApiError> {
    if matches!(context.authority, Authority::Bearer(_)) {
        check_first_restore(context)?;
    }
    if query.has_flag("stale") {
        return Err(ApiError::server_error("stale not allowed for restore"));
    }
    Ok(())
}

/// Checks that this datacenter may take its first tokens from an archive.
fn check_first_restore(context: &ServerContext) -> Result<(), ApiError> {
    if context.server.awaits_setup() {
        return Err(not_bootstrapped("this server is about to create the management token of `tribune init`"));
    }
    if context.is_primary() || context.server.consul_datacenters().contains(&context.primary_datacenter()) {
        return Ok(());
    }
    Err(not_bootstrapped("a secondary datacenter gets its first tokens from the primary"))
}

fn not_bootstrapped(reason: &str) -> ApiError {
    ApiError::new(403, format!("Permission denied: ACLs are not bootstrapped, and {reason}"))
}

/// Describes the data that restoring an archive of Consul would drop or expose.
fn import_losses(origin: &ConsulOrigin, records: &[SnapshotRecord], has_acls: bool) -> Vec<String> {
    let mut reasons: Vec<_> =
        origin.report.rejected().map(|row| format!("{} would be lost, as {}", row.kind, row.explanation())).collect();
    if !has_acls && State::with_acl_of(records).acl().has_tokens() {
        reasons.push("ACLs protect this data in Consul, but acl.enabled is not set here".to_owned());
    }
    reasons
}

/// Lets a management token of the archive restore it into a datacenter without tokens, on the terms of
/// `/v1/acl/bootstrap`. The token is created by a bootstrap, of which the log accepts only the first.
async fn bootstrap_from_archive(
    context: &Authorized<ServerContext>,
    secret: &TokenSecret,
    records: &[SnapshotRecord],
) -> Result<(), Error> {
    check_first_restore(context)?;
    let archived = State::with_acl_of(records);
    let now = tribune_clock::now().into();
    let accessor = archived.acl().management_accessor(secret, now).cloned();
    let accessor = accessor.ok_or_else(|| not_bootstrapped("the token is not a management token of the archive"))?;
    let token = management_token(NewTokenIds { accessor, secret: secret.clone() }, "Token of the first restore", now);
    match context.propose_unrestricted(Command::Acl(Box::new(AclChange::Bootstrap { token, reset: None }))).await? {
        CommandOutcome::Refused(refusal) => Err(ApiError::from(refusal).into()),
        _ => Ok(()),
    }
}

/// Returns the primary datacenter according to the running promotion, or else the archived one.
fn primary_after_restore<'a>(
    records: &'a [SnapshotRecord],
    running: &'a State,
    configured: &'a DatacenterName,
) -> &'a DatacenterName {
    let archived = records.iter().find_map(|record| match record {
        SnapshotRecord::Promotion(promotion) => Some(&**promotion),
        _ => None,
    });
    running.federation().promotion().or(archived).map_or(configured, |promotion| &promotion.datacenter)
}

/// Hashes the global secrets in an archive to keep them out of a secondary datacenter's log.
fn hash_global_secrets(records: &mut [SnapshotRecord]) {
    for record in records {
        if let SnapshotRecord::Acl(object) = record {
            object.value = object.value.with_hashed_secret().into_owned();
        }
    }
}
