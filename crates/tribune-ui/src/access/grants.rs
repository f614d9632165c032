//! The sources of a token's or role's permissions: policies, roles, identities and templated policies.

use maud::{Markup, html};
use serde::{Deserialize, Serialize};
use tribune_api::QueryParameters;

use super::read;
use crate::api::{ApiFailure, ApiTarget};
use crate::page_request::PageRequest;

/// A reference to a policy or role.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct ObjectLink {
    #[serde(rename = "ID")]
    pub(super) id: String,
    #[serde(rename = "Name", skip_serializing)]
    pub(super) name: String,
}

/// The grants attached to a token or role.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(super) struct TokenGrants {
    pub(super) policies: Vec<ObjectLink>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(super) roles: Vec<ObjectLink>,
    service_identities: Vec<GrantedService>,
    node_identities: Vec<GrantedNode>,
    templated_policies: Vec<GrantedTemplate>,
}

/// A service identity, which allows registering the service and discovering all others.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct GrantedService {
    service_name: String,
    datacenters: Vec<String>,
}

/// A node identity, which allows acting as the node's agent.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct GrantedNode {
    node_name: String,
    datacenter: String,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct GrantedTemplate {
    template_name: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    template_variables: Option<TemplateVariables>,
    datacenters: Vec<String>,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
struct TemplateVariables {
    name: String,
}

/// Formats a name with its datacenters as the command line does: `web` or `web:dc1,dc2`.
fn scoped(name: &str, datacenters: &[String]) -> String {
    if datacenters.is_empty() { name.to_owned() } else { format!("{name}:{}", datacenters.join(",")) }
}

/// Parses a field with words of the form that [`scoped`] writes.
fn parse_scoped<'a>(fields: &'a QueryParameters, name: &str) -> impl Iterator<Item = (String, Vec<String>)> + 'a {
    fields.get(name).unwrap_or_default().split_whitespace().map(|word| {
        let (name, datacenters) = word.split_once(':').unwrap_or((word, ""));
        (name.to_owned(), datacenters.split(',').filter(|it| !it.is_empty()).map(str::to_owned).collect())
    })
}

impl TokenGrants {
    /// Reads the fields that [`Self::form_fields`] renders. A node identity without a datacenter is in the page's.
    pub(super) fn from_form(request: &PageRequest, fields: &QueryParameters) -> Self {
        let links =
            |name| fields.get_all(name).map(|id| ObjectLink { id: id.to_owned(), name: String::new() }).collect();
        let node = |(node_name, datacenters): (String, Vec<String>)| GrantedNode {
            node_name,
            datacenter: if datacenters.is_empty() { request.api.datacenter.clone() } else { datacenters.join(",") },
        };
        let template = |(text, datacenters): (String, _)| {
            let (template, name) =
                text.split_once('=').map_or((&*text, None), |(template, name)| (template, Some(name)));
            let template_variables = name.map(|name| TemplateVariables { name: name.to_owned() });
            GrantedTemplate { template_name: template.to_owned(), template_variables, datacenters }
        };
        let service = |(service_name, datacenters)| GrantedService { service_name, datacenters };
        Self {
            policies: links("policy"),
            roles: links("role"),
            service_identities: parse_scoped(fields, "services").map(service).collect(),
            node_identities: parse_scoped(fields, "nodes").map(node).collect(),
            templated_policies: parse_scoped(fields, "templates").map(template).collect(),
        }
    }

    /// Renders the inputs. Fails if the choices cannot be listed, because saving would then drop the links.
    pub(super) async fn form_fields(&self, request: &PageRequest, with_roles: bool) -> Result<Markup, ApiFailure> {
        let policies: Vec<ObjectLink> = read(request, ApiTarget::new("/v1/acl/policies")).await?;
        let roles: Vec<ObjectLink> =
            if with_roles { read(request, ApiTarget::new("/v1/acl/roles")).await? } else { Vec::new() };
        let boxes = |legend: &str, name: &str, all: &[ObjectLink], chosen: &[ObjectLink]| {
            html! { @if !all.is_empty() { fieldset { legend { (legend) } div.boxes { @for link in all {
                label { input type="checkbox" name=(name) value=(link.id) checked[chosen.iter().any(|it| it.id == link.id)]; (link.name) }
            } } } } }
        };
        let [services, nodes, templates] = self.identities().map(|words| words.join(" "));
        Ok(html! {
            (boxes("Policies", "policy", &policies, &self.policies))
            (boxes("Roles", "role", &roles, &self.roles))
            label { "Service identities" input name="services" value=(services) placeholder="web api:dc1,dc2" spellcheck="false"; }
            label { "Node identities" input name="nodes" value=(nodes) placeholder="node-1 node-2:dc2" spellcheck="false"; }
            label { "Templated policies" input name="templates" value=(templates) placeholder="builtin/dns builtin/service=web:dc1" spellcheck="false"; }
        })
    }

    /// Returns the service identities, node identities and templated policies in the form's syntax.
    fn identities(&self) -> [Vec<String>; 3] {
        let template = |it: &GrantedTemplate| match it.template_variables.as_ref().filter(|it| !it.name.is_empty()) {
            Some(variables) => scoped(&format!("{}={}", it.template_name, variables.name), &it.datacenters),
            None => scoped(&it.template_name, &it.datacenters),
        };
        [
            self.service_identities.iter().map(|it| scoped(&it.service_name, &it.datacenters)).collect(),
            self.node_identities.iter().map(|it| format!("{}:{}", it.node_name, it.datacenter)).collect(),
            self.templated_policies.iter().map(template).collect(),
        ]
    }

    /// Renders each grant with its kind.
    pub(super) fn list(&self, request: &PageRequest) -> Markup {
        let links = self
            .policies
            .iter()
            .map(|it| ("policy", "policies", it))
            .chain(self.roles.iter().map(|it| ("role", "roles", it)));
        let identities = self.identities();
        html! {
            span.tags {
                @for (kind, section, link) in links.clone() {
                    a.tag href=(request.link(&["access", section, &link.id])) { (kind) " " strong { (link.name) } }
                }
                @for (kind, words) in ["service", "node", "template"].iter().zip(&identities) {
                    @for word in words { span.tag { (kind) " " strong { (word) } } }
                }
            }
            @if links.count() == 0 && identities.iter().all(Vec::is_empty) { span.muted { "default policy only" } }
        }
    }
}
