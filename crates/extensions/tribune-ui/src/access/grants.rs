//! The sources of a token's or role's permissions: policies, roles, identities and templated policies.

use maud::{Html, html};
use tribune_api::QueryParameters;
use tribune_api::acl::{
    AclLink, GrantsEntry, NodeIdentityBody, ServiceIdentityBody, TemplatedPolicyEntry, TemplatedPolicyVariables,
};

use super::read;
use crate::api::{ApiFailure, ApiTarget};
use crate::page_request::PageRequest;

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

/// Reads the fields that [`form_fields`] renders. A node identity without a datacenter is in the page's.
pub(super) fn from_form(request: &PageRequest, fields: &QueryParameters) -> GrantsEntry {
    let links = |kind: &str| {
        let chosen = fields.pairs().filter(|(name, id)| *name == checkbox_name(kind, id));
        chosen.map(|(_, id)| AclLink { id: id.to_owned(), name: String::new() }).collect()
    };
    let node = |(node_name, datacenters): (String, Vec<String>)| NodeIdentityBody {
        node_name,
        datacenter: if datacenters.is_empty() { request.api.datacenter.clone() } else { datacenters.join(",") },
    };

    let template = |(text, datacenters): (String, _)| {
        let (template, name) = text.split_once('=').map_or((&*text, None), |(template, name)| (template, Some(name)));
        let template_variables = name.map(|name| TemplatedPolicyVariables { name: name.to_owned() });
        TemplatedPolicyEntry { template_name: template.to_owned(), template_variables, datacenters }
    };

    let service = |(service_name, datacenters)| ServiceIdentityBody { service_name, datacenters };
    GrantsEntry {
        policies: links("policy"),
        roles: links("role"),
        service_identities: parse_scoped(fields, "services").map(service).collect(),
        node_identities: parse_scoped(fields, "nodes").map(node).collect(),
        templated_policies: parse_scoped(fields, "templates").map(template).collect(),
    }
}

/// Renders the inputs. This cannot fail, because the page may hold the only copy of an edit.
pub(super) async fn form_fields(grants: &GrantsEntry, request: &PageRequest, with_roles: bool) -> Html {
    let policies = read(request, ApiTarget::new("/v1/acl/policies")).await;
    let roles = if with_roles { read(request, ApiTarget::new("/v1/acl/roles")).await } else { Ok(Vec::new()) };
    html! {
        @if let Err(failure) = policies.as_ref().and(roles.as_ref()) {
            p.muted { "Only the chosen policies " @if with_roles { "and roles " } "are listed, by ID: " (failure.text) }
        }
        (inputs(grants, &choices(policies, &grants.policies), &choices(roles, &grants.roles)))
    }
}

/// Adds the chosen links that are not listed, because the next submission would drop one without a checkbox.
fn choices(listed: Result<Vec<AclLink>, ApiFailure>, chosen: &[AclLink]) -> Vec<AclLink> {
    let mut choices = listed.unwrap_or_default();
    for link in chosen {
        if choices.iter().all(|choice| choice.id != link.id) {
            choices.push(AclLink { id: link.id.clone(), name: link.id.clone() });
        }
    }
    choices
}

/// Returns one sorted line for each grant, for a diff. A policy or role that is not among `named` is given by its ID.
pub(super) fn lines(grants: &GrantsEntry, named: &[AclLink]) -> Vec<String> {
    let mut lines = Vec::new();
    for (kind, links) in [("policy", &grants.policies), ("role", &grants.roles)] {
        for link in links {
            let name = named.iter().find(|it| it.id == link.id).map_or(&link.id, |it| &it.name);
            lines.push(format!("{kind}: {name}\n"));
        }
    }
    for (kind, words) in ["service", "node", "template"].iter().zip(identities(grants)) {
        lines.extend(words.iter().map(|word| format!("{kind}: {word}\n")));
    }
    lines.sort();
    lines.dedup();
    lines
}

/// Returns a name of its own for each policy and role. After Back, a browser restores checkboxes of the same name by
/// their position, and so would choose another one if the list has changed.
fn checkbox_name(kind: &str, id: &str) -> String {
    format!("{kind}-{id}")
}

/// Renders the inputs, with a checkbox for each of `policies` and `roles`.
fn inputs(grants: &GrantsEntry, policies: &[AclLink], roles: &[AclLink]) -> Html {
    let boxes = |legend: &str, kind: &str, all: &[AclLink], chosen: &[AclLink]| {
        html! { @if !all.is_empty() { fieldset { legend { (legend) } div.boxes { @for link in all {
            label { input type="checkbox" name=(checkbox_name(kind, &link.id)) value=(link.id) checked[chosen.iter().any(|it| it.id == link.id)]; (link.name) }
        } } } } }
    };

    let [services, nodes, templates] = identities(grants).map(|words| words.join(" "));
    html! {
        (boxes("Policies", "policy", policies, &grants.policies))
        (boxes("Roles", "role", roles, &grants.roles))
        label { "Service identities" input name="services" value=(services) placeholder="web api:dc1,dc2" spellcheck="false"; }
        label { "Node identities" input name="nodes" value=(nodes) placeholder="node-1 node-2:dc2" spellcheck="false"; }
        label { "Templated policies" input name="templates" value=(templates) placeholder="builtin/dns builtin/service=web:dc1" spellcheck="false"; }
    }
}

/// Returns the service identities, node identities and templated policies in the form's syntax.
fn identities(grants: &GrantsEntry) -> [Vec<String>; 3] {
    let template = |it: &TemplatedPolicyEntry| match it.template_variables.as_ref().filter(|it| !it.name.is_empty()) {
        Some(variables) => scoped(&format!("{}={}", it.template_name, variables.name), &it.datacenters),
        None => scoped(&it.template_name, &it.datacenters),
    };
    [
        grants.service_identities.iter().map(|it| scoped(&it.service_name, &it.datacenters)).collect(),
        grants.node_identities.iter().map(|it| format!("{}:{}", it.node_name, it.datacenter)).collect(),
        grants.templated_policies.iter().map(template).collect(),
    ]
}

/// Renders each grant with its kind.
pub(super) fn list(grants: &GrantsEntry, request: &PageRequest) -> Html {
    let links = grants
        .policies
        .iter()
        .map(|it| ("policy", "policies", it))
        .chain(grants.roles.iter().map(|it| ("role", "roles", it)));
    let identities = identities(grants);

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
