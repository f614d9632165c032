//! Handlers for `/v1/tribune/restrictions`: the name patterns of the restricted datacenters.

use axum::Router;
use tribune_api::{ApiError, json};
use tribune_core::acl::{Access, Resource};
use tribune_core::federation::{DatacenterTrust, FederationChange, RESTRICTIONS_MAX, Restrictions, matches_pattern};
use tribune_core::{DatacenterName, State};

use super::bad_request;
use crate::error::Error;
use crate::extract::{Authorized, Guarded, PathTail, Query};
use crate::forwarded_call::ForwardedCall;
use crate::response::JsonBody;
use crate::routing::{delete, get, put};
use crate::server_context::ServerContext;

pub(super) fn routes() -> Router<Guarded<ServerContext>> {
    Router::new()
        .route("/v1/tribune/restrictions", get(list_restrictions))
        .route("/v1/tribune/restrictions/{pattern}", put(restrict).merge(delete(unrestrict)))
}

async fn list_restrictions(context: Authorized<ServerContext>, query: Query) -> Result<JsonBody, Error> {
    let state = context.dc.replica.confirmed_state().await?;
    context.dc.current_authority(&state, &context.authority).await?.require(Resource::Operator, "", Access::Read)?;
    let patterns: Vec<_> = state.federation().restrictions().patterns().collect();
    Ok(json::to_vec(&patterns, query.layout)?.into())
}

async fn restrict(
    context: Authorized<ServerContext>,
    pattern: PathTail,
    query: Query,
    call: ForwardedCall,
) -> Result<JsonBody, Error> {
    let pattern = parse_pattern(&pattern)?;
    let state = context.dc.replica.confirmed_state().await?;
    context.check_not_restricted(&state)?;
    context.forward_decision(call).await?;
    let primary = context.configured_acl_primary().map(|configured| state.federation().primary(configured));
    for (name, role) in [(Some(&context.dc.config.name), "local"), (primary, "primary")] {
        if let Some(name) = name.filter(|name| matches_pattern(&pattern, name.as_str())) {
            return Err(bad_request(format!("{pattern} matches the {role} datacenter {name}")));
        }
    }

    context.set_restriction(&pattern, true).await?;
    Ok(json::to_vec(&true, query.layout)?.into())
}

async fn unrestrict(
    context: Authorized<ServerContext>,
    pattern: PathTail,
    query: Query,
    call: ForwardedCall,
) -> Result<JsonBody, Error> {
    let pattern = parse_pattern(&pattern)?;
    let state = context.dc.replica.confirmed_state().await?;
    // A trusted datacenter receives global tokens.
    context.dc.current_authority(&state, &context.authority).await?.require(Resource::Acl, "", Access::Write)?;
    if context.configured_acl_primary().is_some() && !context.may_see_shared_secrets() {
        let text = "Permission denied: lifting a restriction affects all datacenters, so it requires a global token";
        return Err(ApiError::new(403, text).into());
    }

    context.check_not_restricted(&state)?;
    context.forward_decision(call).await?;
    let restrictions = state.federation().restrictions();
    if !restrictions.contains(&pattern) {
        let known: Vec<_> = restrictions.patterns().collect();
        return Err(ApiError::not_found(format!("{pattern} is not one of the restricted patterns {known:?}")).into());
    }

    context.set_restriction(&pattern, false).await?;
    Ok(json::to_vec(&true, query.layout)?.into())
}

impl Authorized<ServerContext> {
    /// Refuses a decision that the other datacenters would ignore.
    pub(super) fn check_not_restricted(&self, state: &State) -> Result<(), Error> {
        let own = &self.dc.config.name;
        if state.trust(own, self.configured_acl_primary()) == DatacenterTrust::Restricted {
            return Err(bad_request(format!("{own} is restricted: run this in a trusted datacenter")));
        }
        Ok(())
    }

    fn configured_acl_primary(&self) -> Option<&DatacenterName> {
        self.dc.authorizer.default_policy().map(|_| &self.dc.config.primary_datacenter)
    }

    async fn set_restriction(&self, pattern: &str, is_restricted: bool) -> Result<(), Error> {
        self.change_federation(FederationChange::Restrict { pattern: pattern.into(), is_restricted }).await?;
        let state = self.dc.replica.confirmed_state().await?;
        if state.federation().restrictions().contains(pattern) != is_restricted {
            let text = format!(
                "a conflicting change took precedence over this one, or the federation has reached its limit of \
                 {RESTRICTIONS_MAX} patterns, which includes lifted ones"
            );
            return Err(ApiError::new(409, text).into());
        }
        Ok(())
    }
}

fn parse_pattern(PathTail(text): &PathTail) -> Result<String, Error> {
    Some(text.to_ascii_lowercase())
        .filter(|pattern| Restrictions::is_valid_pattern(pattern))
        .ok_or_else(|| bad_request(format!("invalid pattern {text:?}: it must be a name of a-z, 0-9, _, - and *")))
}
