//! The sources of a token's permissions: policies, roles, and service and node identities.

use std::collections::BTreeMap;

use maud::{Markup, html};
use serde::Deserialize;

use super::{Link, ListedPolicy, ListedToken};
use crate::api::{ApiFailure, ApiSession, ApiTarget};
use crate::components::copyable;
use crate::layout::{Content, Tab};
use crate::page_request::PageRequest;

/// The grants attached to a token or role.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(super) struct TokenGrants {
    policies: Vec<Link>,
    roles: Vec<Link>,
    service_identities: Vec<GrantedService>,
    node_identities: Vec<GrantedNode>,
    templated_policies: Vec<GrantedTemplate>,
}

/// A service identity, which allows registering the service and discovering all others.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct GrantedService {
    service_name: String,
    datacenters: Vec<String>,
}

/// A node identity, which allows acting as the node's agent.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct GrantedNode {
    node_name: String,
    datacenter: String,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct GrantedTemplate {
    template_name: String,
    template_variables: TemplateVariables,
    datacenters: Vec<String>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct TemplateVariables {
    name: String,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct ListedRole {
    name: String,
    #[serde(flatten)]
    grants: TokenGrants,
}

/// A token with all of its effective policies.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct ExpandedToken {
    #[serde(flatten)]
    token: ListedToken,
    expanded_policies: Vec<ListedPolicy>,
}

/// Returns the roles that the user can read, keyed by name.
pub(super) async fn load_roles(api: &ApiSession) -> BTreeMap<String, TokenGrants> {
    let roles: Vec<ListedRole> = api.get_or_default(ApiTarget::new("/v1/acl/roles")).await;
    roles.into_iter().map(|role| (role.name, role.grants)).collect()
}

impl TokenGrants {
    /// Renders one line per grant. A role also lists its own grants.
    pub(super) fn list(&self, visit: &PageRequest, roles: &BTreeMap<String, Self>) -> Markup {
        html! {
            ul.plain {
                @for policy in &self.policies { li { a href=(visit.link(&["access", &policy.id])) { (policy.name) } } }
                @for role in &self.roles {
                    li {
                        "role " (role.name)
                        @if let Some(grants) = roles.get(&role.name) { ": " span.muted { (grants.words().join(", ")) } }
                    }
                }
                @for identity in self.identities() { li { (identity) } }
            }
            @if self.words().is_empty() { span.muted { "default policy only" } }
        }
    }

    fn words(&self) -> Vec<String> {
        let policies = self.policies.iter().map(|policy| policy.name.clone());
        policies.chain(self.roles.iter().map(|role| format!("role {}", role.name))).chain(self.identities()).collect()
    }

    /// Describes the service identities, node identities and templated policies.
    fn identities(&self) -> Vec<String> {
        let within = |datacenters: &[String]| match datacenters {
            [] => String::new(),
            some => format!(" in {}", some.join(", ")),
        };
        let services =
            self.service_identities.iter().map(|it| format!("service {}{}", it.service_name, within(&it.datacenters)));
        let nodes = self.node_identities.iter().map(|it| format!("node {} in {}", it.node_name, it.datacenter));
        let templated = self.templated_policies.iter().map(|it| {
            let name = &it.template_variables.name;
            let subject = if name.is_empty() { String::new() } else { format!(" for {name}") };
            format!("{}{subject}{}", it.template_name, within(&it.datacenters))
        });
        services.chain(nodes).chain(templated).collect()
    }
}

/// Renders the page for one token with all of its rules.
pub(super) async fn content(visit: &PageRequest, accessor: &str) -> Result<Content, ApiFailure> {
    let path = ApiTarget::new("/v1/acl/token").segment(accessor).parameter("expanded", "true");
    let (token, roles) = tokio::join!(visit.api.get::<ExpandedToken>(path), load_roles(&visit.api));
    let token = token?.value;
    let body = html! {
        nav.path aria-label="Breadcrumb" { a rel="up" href=(visit.link(&["access"])) { "Access" } }
        div.heading { h1 { (token.token.name()) } p.muted { "Accessor " code { (token.token.accessor_id) } } }
        section { h2 { "Permission sources" } (token.token.grants.list(visit, &roles)) }
        (rules(&token))
    };
    Ok(Content::new(Tab::Access, token.token.name(), body))
}

/// Renders the permissions of the user's own token, for users who cannot list tokens.
pub(super) async fn of_reader(visit: &PageRequest) -> Markup {
    let path = ApiTarget::new("/v1/acl/token/self").parameter("expanded", "true");
    let Ok(own) = visit.api.get::<ExpandedToken>(path).await else { return html! {} };
    html! {
        section { h2 { "Your permission sources" } (own.value.token.grants.list(visit, &BTreeMap::new())) }
        (rules(&own.value))
    }
}

fn rules(token: &ExpandedToken) -> Markup {
    let texts: Vec<_> = token.expanded_policies.iter().map(|policy| policy.rules.trim()).collect();
    html! { @if !texts.is_empty() { section { h2 { "Effective rules" } (copyable(&texts.join("\n\n"))) } } }
}
