//! The page that explains whether a token has a permission, and which rule decides.

use axum::response::Response;
use http::Method;
use maud::{Html, html};
use serde_json::json;
use tribune_api::acl::{AclExplanation, AclRuleSource, TokenEntry};

use super::tokens::display_name;
use super::{list_page, read, respond};
use crate::api::{ApiFailure, ApiTarget};
use crate::components::{Condition, copyable};
use crate::page_request::PageRequest;

/// Resource types offered by the form.
const RESOURCES: [&str; 10] =
    ["service", "key", "node", "session", "event", "query", "agent", "operator", "keyring", "acl"];

pub(super) async fn show(request: PageRequest) -> Response {
    let content = async {
        let tokens: Vec<TokenEntry> = read(&request, ApiTarget::new("/v1/acl/tokens")).await.unwrap_or_default();
        let result = if request.query.get("resource").is_some() {
            explanation(&request).await?
        } else {
            html! {}
        };
        Ok(list_page(&request, "check", None, html! { (explain_form(&request, &tokens)) (result) }).await)
    };
    respond(&request, content.await).await
}

fn explain_form(request: &PageRequest, tokens: &[TokenEntry]) -> Html {
    let option = |name, value: &str, label: &str| html! { option value=(value) selected[request.query.get(name) == Some(value)] { (label) } };
    html! {
        form.panel.padded.question {
            "Can " select name="accessor" aria-label="Token" {
                (option("accessor", "", "my token"))
                @for token in tokens { (option("accessor", &token.accessor_id, display_name(token))) }
            }
            select name="access" aria-label="Access" { @for access in ["read", "write", "list"] { (option("access", access, access)) } }
            select name="resource" aria-label="Resource" { @for resource in RESOURCES { (option("resource", resource, resource)) } }
            input name="name" value=[request.query.get("name")] placeholder="name" aria-label="Name" spellcheck="false";
            button.primary { "Check" }
        }
    }
}

async fn explanation(request: &PageRequest) -> Result<Html, ApiFailure> {
    let get = |name| request.query.get(name).unwrap_or_default();
    let mut body = json!({"Resource": get("resource"), "Access": get("access"), "Segment": get("name")});
    if !get("accessor").is_empty() {
        body["AccessorID"] = json!(get("accessor"));
    }

    let explanation: AclExplanation =
        request.api.send_json(Method::POST, ApiTarget::new("/v1/tribune/acl/explain"), &body).await?;
    let source = |by: &AclRuleSource| {
        let policy = by.policy.as_ref().map(|link| link.name.clone()).or_else(|| by.templated_policy.clone());
        let role = by.role.as_ref().map(|role| format!(", through role {}", role.name));
        format!("{}{}", policy.unwrap_or_default(), role.unwrap_or_default())
    };

    Ok(html! {
        section.panel.padded role="status" {
            h2 { @if explanation.allowed { (Condition::Passing.sign()) "Allowed" } @else { (Condition::Critical.sign()) "Denied" } }
            @if explanation.rule.is_empty() {
                p { "No rule matches, so the default policy applies: " strong { (explanation.default_policy) } "." }
            } @else {
                p { "Matching rule:" }
                (copyable(&explanation.rule))
                @for by in &explanation.granted_by { p.muted { "From policy " (source(by)) "." } }
            }
            p { "To reverse this decision, " @if explanation.change.replace.is_some() { "change the rule to" } @else { "add the rule" } ":" }
            (copyable(&explanation.change.add))
        }
    })
}
