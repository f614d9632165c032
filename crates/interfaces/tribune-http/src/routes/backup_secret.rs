//! Handlers for `/v1/tribune/backup-secret`, through which all servers of a datacenter change their secret at once.

use axum::Router;
use bytes::Bytes;
use tribune_api::backup_secret::BackupSecret;
use tribune_api::{ApiError, json};
use tribune_core::Command;

use crate::error::Error;
use crate::extract::{Authorized, Guarded};
use crate::read::datacenter_read::DatacenterRead;
use crate::response::JsonBody;
use crate::routes::snapshot::require_snapshot_access;
use crate::routing::{get, put};
use crate::server_context::ServerContext;

pub(crate) fn routes() -> Router<Guarded<ServerContext>> {
    Router::new().route("/v1/tribune/backup-secret", get(get_secret).merge(put(set_secret)))
}

async fn get_secret(read: DatacenterRead) -> Result<JsonBody, Error> {
    let state = read.read_state().await?;
    // A backup has the secrets of global tokens wherever a snapshot does.
    require_snapshot_access(&read.context, &state)?;
    Ok(json::to_vec(&state.backup_secret(), read.query.layout)?.into())
}

async fn set_secret(context: Authorized<ServerContext>, body: Bytes) -> Result<(), Error> {
    require_snapshot_access(&context, &context.dc.replica.state())?;
    let secret = BackupSecret::parse(&String::from_utf8_lossy(&body));
    let secret = secret.map_err(|error| ApiError::bad_request(error.to_string()))?;
    context.apply(Command::SetBackupSecret(secret.0)).await
}
