//! Handlers for the CA roots. With `auto_encrypt`, the roots verify the HTTPS ports of client agents. Without it, they
//! contain a placeholder because some clients wait for a root.

use std::sync::LazyLock;
use std::time::{SystemTime, UNIX_EPOCH};

use axum::response::{IntoResponse, Response};
use http::HeaderValue;
use http::header::CONTENT_TYPE;
use tokio::time::{Instant, sleep_until, timeout_at};
use tribune_api::mesh::{CaRoot, CaRoots};
use tribune_api::timestamp::format_rfc3339;
use tribune_api::{ApiError, json};
use tribune_core::Timestamp;
use tribune_net::AgentCa;
use tribune_net::ca::AuthorityError;

use crate::agent_operations::AgentCaWatch;
use crate::error::Error;
use crate::extract::{Authorized, Query};
use crate::read::blocking::INDEX;
use crate::read::datacenter_read::DatacenterRead;
use crate::response::JsonBody;
use crate::routes::agent::AgentContext;
use crate::server_context::ServerContext;

/// The error while the CA is unknown.
pub const AGENT_CA_PENDING: &str =
    "the auto_encrypt CA is not available yet: it requires a quorum of servers with auto_encrypt.allow_tls";

/// How long a request waits for the CA of servers that have just started.
const PENDING_WAIT: std::time::Duration = std::time::Duration::from_secs(3);

/// The placeholder of this process. It never signs a certificate.
static PLACEHOLDER: LazyLock<Result<AgentCa, AuthorityError>> =
    LazyLock::new(|| AgentCa::generate(uuid::Uuid::new_v4().to_string()));

pub(crate) async fn get_agent_roots(context: Authorized<AgentContext>, query: Query) -> Result<Response, Error> {
    let until = Instant::now() + context.jitter.add_to(query.parse_wait(context.config.waits)?);
    let mut ca = context.operations.agent_ca();
    if is_blocking(&query, &mut ca).await? {
        wait_for_change(&mut ca, until).await;
    }
    roots_response(&query, &mut ca).await
}

pub(crate) async fn get_roots(context: Authorized<ServerContext>, read: DatacenterRead) -> Result<Response, Error> {
    let mut ca = context.server.agent_ca();
    if is_blocking(&read.query, &mut ca).await? {
        let until = Instant::now() + read.options.wait;
        read.dc
            .replica
            .read_after_wait(read.dc.required_consistency(&read.options), until, wait_for_change(&mut ca, until))
            .await?;
    }
    roots_response(&read.query, &mut ca).await
}

async fn is_blocking(query: &Query, ca: &mut Option<AgentCaWatch>) -> Result<bool, Error> {
    let Some(known) = query.parse_number("index")? else { return Ok(false) };
    Ok(current_roots(ca).await?.0 == known)
}

async fn wait_for_change(ca: &mut Option<AgentCaWatch>, until: Instant) {
    match ca {
        Some(ca) => drop(timeout_at(until, ca.changed()).await),
        None => sleep_until(until).await,
    }
}

async fn roots_response(query: &Query, ca: &mut Option<AgentCaWatch>) -> Result<Response, Error> {
    let (index, roots) = current_roots(ca).await?;
    if query.parse_switch("pem")? {
        let content_type = HeaderValue::from_static("application/pem-certificate-chain");
        return Ok(
            ([(INDEX, HeaderValue::from(index)), (CONTENT_TYPE, content_type)], roots.into_pem()).into_response()
        );
    }
    let body = JsonBody::from(json::to_vec(&roots, query.layout)?);
    Ok(([(INDEX, HeaderValue::from(index))], body).into_response())
}

/// Returns the roots and their index, which derives from the CA and so is the same on all servers.
async fn current_roots(ca: &mut Option<AgentCaWatch>) -> Result<(u64, CaRoots), ApiError> {
    let failed = |error| ApiError::server_error("failed to generate the CA root").with_detail(error);
    let ca = match ca {
        Some(ca) => {
            let _timed_out = timeout_at(Instant::now() + PENDING_WAIT, ca.wait_for(Option::is_some)).await.is_err();
            ca.borrow_and_update().clone().ok_or_else(|| ApiError::server_error(AGENT_CA_PENDING))?
        }
        None => PLACEHOLDER.clone().map_err(failed)?,
    };
    let seconds = |time: SystemTime| time.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
    let validity = ca.validity().map_err(failed)?.map(seconds);
    let generation = ca.version.generation;
    let id = if generation == 0 { ca.id.clone() } else { format!("{}-{generation}", ca.id) };
    let root = CaRoot::new(&id, ca.certificate, validity.map(|time| format_rfc3339(Timestamp(time * 1000))));
    Ok((validity[0] + u64::from(generation), CaRoots::new(&format!("{}.consul", ca.id), root)))
}
