//! Handler for `PUT /v1/tribune/datacenters/<name>/primary`: promotes this datacenter, or makes it follow another.
//!
//! The primary defines who may do what here, so only a token that is valid here can change it. The request affects no
//! other datacenter, which is why a local token is enough.
//!
//! This is the only way in which a datacenter changes its primary. No link carries a promotion.

use std::sync::Arc;

use tracing::{debug, info};
use tribune_api::{ApiError, json};
use tribune_core::acl::{Access, Resource};
use tribune_core::federation::{DatacenterTrust, FederationChange};
use tribune_core::{DatacenterName, State};

use super::{bad_request, parse_datacenter};
use crate::error::Error;
use crate::extract::{Authorized, PathTail, Query};
use crate::response::JsonBody;
use crate::server_context::ServerContext;

pub(super) async fn set_primary(
    context: Authorized<ServerContext>,
    name: PathTail,
    query: Query,
) -> Result<JsonBody, Error> {
    let primary = parse_datacenter(&name)?;
    let own = &context.dc.config.name;
    let configured = &context.dc.config.primary_datacenter;
    let mut state = context.state_that_allows_primary(&primary).await?;
    let previous = state.federation().primary(configured).clone();

    if previous != primary && !query.has_flag("force") {
        let objections = context.server.find_objections_to_primary(&primary).await?.join(", ");
        if !objections.is_empty() {
            debug!(%primary, %objections, "refusing to change the primary datacenter without force");
            let text = if primary == *own {
                format!(
                    "{objections}; promoting {own} would undo those changes and could revive deleted tokens: promote \
                     the newest datacenter instead, or use -force (?force)"
                )
            } else {
                format!("{objections}; to make {own} follow {primary} anyway, use -force (?force)")
            };
            return Err(ApiError::new(409, text).into());
        }
        state = context.state_that_allows_primary(&primary).await?;
        let current = state.federation().primary(configured);
        if *current != previous && *current != primary {
            let text = format!("another request has made {current} the primary meanwhile: check `tribune federation`");
            return Err(ApiError::new(409, text).into());
        }
    }

    let is_promoted = primary == *own && previous != *own;
    let promotion = state.federation().next_promotion(primary.clone(), is_promoted);
    context.apply(FederationChange::Promote(promotion).into()).await?;
    info!(%primary, %previous, "an operator has set the primary datacenter");
    Ok(json::to_vec(&true, query.layout)?.into())
}

impl Authorized<ServerContext> {
    /// Returns the confirmed state if it lets the caller choose `primary`. Force overrides none of these checks.
    async fn state_that_allows_primary(&self, primary: &DatacenterName) -> Result<Arc<State>, Error> {
        let state = self.dc.replica.confirmed_state().await?;
        self.dc.current_authority(&state, &self.authority).await?.require(Resource::Acl, "", Access::Write)?;
        if self.dc.authorizer.default_policy().is_none() {
            return Err(bad_request("ACLs are disabled: set primary_datacenter on all servers instead".to_owned()));
        }

        if *primary != self.dc.config.name {
            // Any cluster with a valid certificate could take a free name, and with it the ACLs.
            if state.federation().datacenter(primary).is_none_or(|entry| !entry.is_member()) {
                return Err(bad_request(format!(
                    "{primary} is not a member: check the name with `tribune federation`"
                )));
            }
        } else if state.trust(primary, Some(&self.dc.config.primary_datacenter)) == DatacenterTrust::Restricted {
            return Err(bad_request(format!("{primary} is restricted: promote a trusted datacenter")));
        } else if !self.could_manage_global_acls(&state) {
            return Err(bad_request(format!(
                "{primary} has no global management token: promote a datacenter that has replicated the ACLs"
            )));
        }
        Ok(state)
    }

    /// Returns whether this datacenter has the global ACLs and somebody to manage them, who may be root on a server.
    fn could_manage_global_acls(&self, state: &State) -> bool {
        let has_acls = self.is_primary() || state.federation().acl_version().is_some();
        (has_acls && state.acl().hosts().any(|host| host.is_server))
            || state.acl().management_tokens(tribune_clock::now().into()).any(|token| token.value.is_global())
    }
}
