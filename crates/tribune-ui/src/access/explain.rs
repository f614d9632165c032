//! The page that explains whether a token has a permission, and which rule decides.

use axum::response::Response;
use http::Method;
use maud::{Markup, html};
use serde::Deserialize;
use serde_json::json;

use super::grants::ObjectLink;
use super::tokens::ListedToken;
use super::{list_page, read, respond};
use crate::api::{ApiFailure, ApiTarget};
use crate::components::{Condition, copyable};
use crate::page_request::PageRequest;

/// Resource types offered by the form.
const RESOURCES: [&str; 10] =
    ["service", "key", "node", "session", "event", "query", "agent", "operator", "keyring", "acl"];

/// The explanation of an access decision.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct Explanation {
    allowed: bool,
    rule: String,
    default_policy: String,
    granted_by: Vec<GrantedBy>,
    change: Remedy,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct GrantedBy {
    role: Option<ObjectLink>,
    policy: Option<ObjectLink>,
    templated_policy: Option<String>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct Remedy {
    replace: Option<String>,
    add: String,
}

pub(super) async fn show(visit: PageRequest) -> Response {
    let content = async {
        let tokens: Vec<ListedToken> = read(&visit, ApiTarget::new("/v1/acl/tokens")).await.unwrap_or_default();
        let answer = if visit.query.has_flag("resource") {
            explanation(&visit).await?
        } else {
            html! {}
        };
        Ok(list_page(&visit, "check", None, html! { (explain_form(&visit, &tokens)) (answer) }).await)
    };
    respond(&visit, content.await).await
}

fn explain_form(visit: &PageRequest, tokens: &[ListedToken]) -> Markup {
    let option = |name, value: &str, label: &str| html! { option value=(value) selected[visit.query.get(name) == Some(value)] { (label) } };
    html! {
        form.panel.padded.question {
            "Can " select name="accessor" aria-label="Token" {
                (option("accessor", "", "my token"))
                @for token in tokens { (option("accessor", &token.accessor_id, token.name())) }
            }
            select name="access" aria-label="Access" { @for access in ["read", "write", "list"] { (option("access", access, access)) } }
            select name="resource" aria-label="Resource" { @for resource in RESOURCES { (option("resource", resource, resource)) } }
            input name="name" value=[visit.query.get("name")] placeholder="name" aria-label="Name" spellcheck="false";
            button.primary { "Check" }
        }
    }
}

async fn explanation(visit: &PageRequest) -> Result<Markup, ApiFailure> {
    let get = |name| visit.query.get(name).unwrap_or_default();
    let mut request = json!({"Resource": get("resource"), "Access": get("access"), "Segment": get("name")});
    if !get("accessor").is_empty() {
        request["AccessorID"] = json!(get("accessor"));
    }
    let why: Explanation =
        visit.api.send_json(Method::POST, ApiTarget::new("/v1/tribune/acl/explain"), &request).await?;
    let source = |by: &GrantedBy| {
        let policy = by.policy.as_ref().map(|link| link.name.clone()).or_else(|| by.templated_policy.clone());
        let role = by.role.as_ref().map(|role| format!(", through role {}", role.name));
        format!("{}{}", policy.unwrap_or_default(), role.unwrap_or_default())
    };
    Ok(html! {
        section.panel.padded role="status" {
            h2 { @if why.allowed { (Condition::Passing.sign()) "Allowed" } @else { (Condition::Critical.sign()) "Denied" } }
            @if why.rule.is_empty() {
                p { "No rule matches, so the default policy applies: " strong { (why.default_policy) } "." }
            } @else {
                p { "Matching rule:" }
                (copyable(&why.rule))
                @for by in &why.granted_by { p.muted { "From policy " (source(by)) "." } }
            }
            p { "To reverse this decision, " @if why.change.replace.is_some() { "change the rule to" } @else { "add the rule" } ":" }
            (copyable(&why.change.add))
        }
    })
}
