//! Handlers for the writes below `/v1/tribune/datacenters/`: adding, removing, draining and promoting a datacenter.
//!
//! With ACLs, the primary decides on removals, admissions and restrictions, and the links spread them from its log.

mod primary;
mod restrictions;

use std::time::Duration;

use axum::Router;
use http::Method;
use tribune_api::federation::{AddDatacenterOutcomeBody, invitation_steps};
use tribune_api::{ApiError, json};
use tribune_core::acl::{Access, AclChange, AclKey, DatacenterAdmission, Resource};
use tribune_core::federation::{ALL_DATACENTERS, ClusterId, FederationChange, FederationStatus};
use tribune_core::{Command, DatacenterName, State, Timestamp};

use crate::error::Error;
use crate::extract::{Authorized, Guarded, PathTail, Query};
use crate::forwarded_call::ForwardedCall;
use crate::response::JsonBody;
use crate::routing::{delete, put};
use crate::server_context::ServerContext;

/// Time for which another cluster may take over an admitted name: enough to start its servers.
const TAKEOVER_PERIOD: Duration = Duration::from_secs(3600);

/// Maximum wait for a primary that has just been admitted. It is below the timeout of a call to the leader.
const PRIMARY_WAIT_MAX: Duration = Duration::from_secs(7);

/// Pause between attempts to reach that primary.
const PRIMARY_RETRY_PAUSE: Duration = Duration::from_millis(200);

/// Maximum wait for the replacement of the local ACL data, which follows the wait for the primary.
const REPLACEMENT_WAIT_MAX: Duration = Duration::from_secs(2);

/// Allows the primary to replace local ACL data of another origin. That may be the only copy, so it is never implied.
const REPLACE_ACLS: &str = "replace-acls";

pub(crate) fn routes() -> Router<Guarded<ServerContext>> {
    Router::new()
        .route("/v1/tribune/datacenters/{name}", delete(remove_datacenter))
        .route("/v1/tribune/datacenters/{name}/add", put(add_datacenter))
        .route("/v1/tribune/datacenters/{name}/drain", put(change_drain).merge(delete(change_drain)))
        .route("/v1/tribune/datacenters/{name}/primary", put(primary::set_primary))
        .merge(restrictions::routes())
}

/// Parses the datacenter name in a path.
pub(super) fn parse_datacenter(PathTail(name): &PathTail) -> Result<DatacenterName, ApiError> {
    let invalid = |reason: &str| ApiError::bad_request(format!("invalid datacenter name {name:?}: {reason}"));
    match name.to_lowercase() {
        name if name == ALL_DATACENTERS => Err(invalid("it is reserved")),
        name => DatacenterName::new(name).map_err(|error| invalid(&error.to_string())),
    }
}

async fn add_datacenter(
    context: Authorized<ServerContext>,
    name: PathTail,
    query: Query,
    mut call: ForwardedCall,
) -> Result<JsonBody, Error> {
    let datacenter = context.parse_other_datacenter(&name)?;
    let is_forced = query.has_flag(REPLACE_ACLS);
    // Which cluster it accepts as its primary is each datacenter's own decision.
    if !is_forced && datacenter != context.primary_datacenter() {
        context.forward_decision(call.clone()).await?;
    }
    let is_running = context.check_owner(&datacenter).await?;
    let state = context.dc.replica.confirmed_state().await?;
    let replaces_acls = is_forced && context.replicates_from(&state, &datacenter);
    let grants_acls = context.admission_grants_acls(&state, &datacenter);
    // Nobody shares the built-in CA, and the CA of another datacenter goes with its admission.
    let has_builtin_ca = state.acl().hosts().any(|host| host.is_server);
    let lacks_ca = has_builtin_ca && state.acl().admission(&datacenter).is_none();
    let opens_name = needs_takeover(&state, &datacenter, is_running, grants_acls);
    drop(state);

    if grants_acls || replaces_acls {
        context.authority.require(Resource::Acl, "", Access::Write)?;
    }
    if grants_acls && lacks_ca {
        let steps = invitation_steps(&datacenter, &context.dc.config.name);
        let text = format!("the CA of {datacenter} is not trusted, so it needs an invitation: {steps}");
        return Err(ApiError::new(409, text).into());
    }
    if replaces_acls {
        // Only the leader replicates, and so learns the origin of the primary.
        call.show_token(&context.authority);
        context.try_forward_unless_leader(&query, call).await?;
    } else if is_forced {
        return Err(bad_request(format!("{REPLACE_ACLS} applies only to the primary datacenter, with ACLs enabled")));
    }

    if opens_name {
        let until = Timestamp::from(tribune_clock::now()).saturating_add(TAKEOVER_PERIOD);
        context.change_federation(FederationChange::Admit { datacenter: datacenter.clone(), until }).await?;
    }
    if replaces_acls {
        context.adopt_acl_origin(&datacenter).await?;
    } else if grants_acls {
        let admission = DatacenterAdmission::new(datacenter, None);
        let change = AclChange::Admit { primary: context.dc.config.name.clone(), admission };
        context.apply(Command::Acl(Box::new(change))).await?;
    }

    let primary = context.dc.authorizer.default_policy().map(|_| context.primary_datacenter().to_string());
    let primary = primary.unwrap_or_default();
    let outcome = AddDatacenterOutcomeBody { takeover_allowed: opens_name, acls_shared: grants_acls, primary };
    Ok(json::to_vec(&outcome, query.layout)?.into())
}

/// Returns whether adding `datacenter` has to let another cluster take over its name.
fn needs_takeover(state: &State, datacenter: &DatacenterName, is_running: bool, grants_acls: bool) -> bool {
    match state.federation().datacenter(datacenter) {
        Some(entry) if entry.is_removed => true,
        Some(entry) if entry.is_member() => !is_running,
        // The first cluster gets a free name anyway, and a second one must not take it from that.
        Some(_) | None => !grants_acls,
    }
}

async fn remove_datacenter(
    context: Authorized<ServerContext>,
    name: PathTail,
    query: Query,
    call: ForwardedCall,
) -> Result<JsonBody, Error> {
    let datacenter = context.parse_other_datacenter(&name)?;
    let state = context.dc.replica.confirmed_state().await?;
    if context.replicates_from(&state, &datacenter) {
        return Err(bad_request(format!(
            "{datacenter} is the primary datacenter: first promote another one with `tribune federation primary NAME`"
        )));
    }

    context.forward_decision(call).await?;
    if state.federation().datacenter(&datacenter).is_none() {
        return Err(ApiError::not_found(format!("datacenter {datacenter} is not known")).into());
    }

    context.change_federation(FederationChange::Remove(datacenter.clone())).await?;
    if context.is_primary() && state.acl().admission(&datacenter).is_some() {
        // This follows from the removal, so it needs no permission of its own.
        let withdrawal = Command::Acl(Box::new(AclChange::Remove(vec![AclKey::Admission(datacenter)])));
        context.propose_unrestricted(withdrawal).await?;
    }
    Ok(json::to_vec(&true, query.layout)?.into())
}

/// Drains a datacenter for `PUT`, and ends its drain for `DELETE`.
async fn change_drain(
    context: Authorized<ServerContext>,
    name: PathTail,
    query: Query,
    mut call: ForwardedCall,
) -> Result<JsonBody, Error> {
    let datacenter = parse_datacenter(&name)?;
    let is_drained = call.method == Method::PUT;
    // A drain is the datacenter's own statement, so its ACLs decide.
    call.show_token(&context.authority);
    context.forward_unless_local(datacenter.as_str(), call).await?;

    context.change_federation(FederationChange::Drain { datacenter: datacenter.clone(), is_drained }).await?;
    if context.dc.replica.confirmed_state().await?.federation().is_drained(&datacenter) != is_drained {
        let text = "a conflicting change took precedence over this one: check the result with `tribune federation`";
        return Err(ApiError::new(409, text).into());
    }
    Ok(json::to_vec(&true, query.layout)?.into())
}

impl Authorized<ServerContext> {
    fn parse_other_datacenter(&self, name: &PathTail) -> Result<DatacenterName, Error> {
        match parse_datacenter(name)? {
            own if own == self.dc.config.name => {
                Err(bad_request(format!("{own} is the local datacenter: run this in another one")))
            }
            other => Ok(other),
        }
    }

    /// Forwards a decision about other datacenters to the primary, because they take it from nobody else. It is made
    /// here if ACLs are disabled, or while the primary runs Consul.
    async fn forward_decision(&self, mut call: ForwardedCall) -> Result<(), Error> {
        if self.dc.authorizer.default_policy().is_none() || self.keeps_admissions() {
            return Ok(());
        }
        let primary = self.primary_datacenter();
        if !self.may_see_shared_secrets() {
            let text = format!(
                "Permission denied: the primary datacenter decides this: use a global token, or run it in {primary}"
            );
            return Err(ApiError::new(403, text).into());
        }
        call.show_token(&self.authority);
        self.forward_unless_local(primary.as_str(), call).await
    }

    async fn change_federation(&self, change: FederationChange) -> Result<(), Error> {
        self.apply(Command::Federation(Box::new(change))).await
    }

    /// Returns whether the cluster that owns a name is running. Refuses to hand that name to another cluster that is
    /// waiting for it.
    async fn check_owner(&self, name: &DatacenterName) -> Result<bool, ApiError> {
        let is_running = |status: &FederationStatus| {
            status.datacenters.iter().any(|it| it.entry.name == *name && it.state.is_reachable())
        };
        if !is_running(&self.server.federation_status(false).await) {
            return Ok(false);
        }

        // This call probes the link, because the owner may have just stopped.
        let status = self.server.federation_status(true).await;
        if is_running(&status) && status.conflicts.iter().any(|conflict| conflict.datacenter == *name) {
            let text = format!(
                "{name} is still running, and another cluster would take its name: stop its servers first, or rename \
                 the other cluster"
            );
            return Err(ApiError::new(409, text));
        }
        Ok(is_running(&status))
    }

    /// Returns whether admitting `other` here lets it replicate ACLs and receive tokens. The primary always may.
    fn admission_grants_acls(&self, state: &State, other: &DatacenterName) -> bool {
        self.dc.authorizer.default_policy().is_some() && self.keeps_admissions() && !self.replicates_from(state, other)
    }

    fn replicates_from(&self, state: &State, other: &DatacenterName) -> bool {
        self.dc.authorizer.default_policy().is_some()
            && state.federation().primary(&self.dc.config.primary_datacenter) == other
    }

    /// Records the ACL origin of the primary as the local one, which lets replication overwrite the local data.
    async fn adopt_acl_origin(&self, primary: &DatacenterName) -> Result<(), Error> {
        let origin = self.fetch_acl_origin(primary).await?;
        let state = self.dc.replica.confirmed_state().await?;
        if state.federation().acl_origin() == Some(&origin) {
            return Ok(());
        }
        self.dc.current_authority(&state, &self.authority).await?.require(Resource::Acl, "", Access::Write)?;
        if !self.replicates_from(&state, primary) {
            return Err(ApiError::server_error("the primary changed meanwhile: retry").into());
        }
        self.change_federation(FederationChange::SetAclOrigin(origin)).await?;
        // Replication continues in the background if this takes longer.
        let _ = tokio::time::timeout(REPLACEMENT_WAIT_MAX, self.server.sync_acl_replica()).await;
        Ok(())
    }

    /// Returns the ACL origin that the primary reports now. Its link may need a moment after the admission.
    async fn fetch_acl_origin(&self, primary: &DatacenterName) -> Result<ClusterId, ApiError> {
        let status = || self.server.acl_replication().filter(|status| status.source == *primary);
        let fetch = async {
            loop {
                if self.server.sync_acl_replica().await
                    && let Some(origin) = status().and_then(|status| status.source_origin)
                {
                    return origin;
                }
                tokio::time::sleep(PRIMARY_RETRY_PAUSE).await;
            }
        };

        tokio::time::timeout(PRIMARY_WAIT_MAX, fetch).await.map_err(|_| {
            let status = status();
            let reason =
                status.as_ref().and_then(|it| it.current_error()).unwrap_or("it did not identify its ACL data");
            ApiError::server_error(format!(
                "{primary} was added, but the local ACL data is unchanged; repeat this command once {primary} is \
                 reachable and has added {}: {reason}",
                self.dc.name()
            ))
        })
    }
}

fn bad_request(text: String) -> Error {
    ApiError::bad_request(text).into()
}
