//! ACL pages: tokens and policies, explanations of access decisions, and previews of policy changes.

mod rights;

use std::collections::BTreeMap;

use axum::response::Response;
use bytes::Bytes;
use http::StatusCode;
use jiff::Timestamp;
use maud::{Markup, html};
use serde::Deserialize;
use serde_json::json;

use self::rights::TokenGrants;
use crate::api::{ApiFailure, ApiTarget, escape};
use crate::components::{Pages, copyable, counted};
use crate::duration_text::{duration_text, elapsed};
use crate::layout::{Content, Tab};
use crate::page_request::{PageRequest, see_other};

/// Number of rows per page.
const PAGE_LINES: usize = 100;
/// Resource types offered by the permission check form.
const RESOURCES: [&str; 10] =
    ["service", "key", "node", "session", "event", "query", "agent", "operator", "keyring", "acl"];

/// A reference to a policy or role.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
struct Link {
    #[serde(rename = "ID")]
    id: String,
    #[serde(rename = "Name")]
    name: String,
}

/// A token without its secret.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct ListedToken {
    #[serde(rename = "AccessorID")]
    accessor_id: String,
    description: String,
    #[serde(flatten)]
    grants: TokenGrants,
    local: bool,
    expiration_time: Option<Timestamp>,
}

impl ListedToken {
    /// Returns the description, or the accessor ID if there is none.
    fn name(&self) -> &str {
        if self.description.is_empty() { &self.accessor_id } else { &self.description }
    }
}

/// A policy. List responses omit `rules`.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct ListedPolicy {
    #[serde(rename = "ID")]
    id: String,
    name: String,
    description: String,
    rules: String,
}

pub(crate) async fn show(visit: PageRequest) -> Response {
    let content = match visit.query.get_non_empty("token") {
        Some(accessor) => rights::content(&visit, accessor).await,
        None => content(&visit).await,
    };
    visit.respond(content).await
}

async fn content(visit: &PageRequest) -> Result<Content, ApiFailure> {
    let tokens = match visit.api.get::<Vec<ListedToken>>(ApiTarget::new("/v1/acl/tokens")).await {
        Ok(answer) => answer.value,
        Err(failure) if failure.text.contains("ACL support disabled") => return Ok(switched_off()),
        Err(failure) if failure.status == StatusCode::FORBIDDEN => return Ok(own_rights_only(visit).await),
        Err(failure) => return Err(failure),
    };
    let (policies, roles) = tokio::join!(
        visit.api.get_or_default::<Vec<ListedPolicy>>(ApiTarget::new("/v1/acl/policies")),
        rights::load_roles(&visit.api)
    );
    let pages = Pages::of(visit, tokens.len(), PAGE_LINES);
    let body = html! {
        div.heading {
            h1 { "Access" }
            p.muted { (counted(tokens.len(), "token", "tokens")) ", " (counted(policies.len(), "policy", "policies")) }
        }
        (question(visit, &tokens))
        section {
            h2 { "Tokens" }
            table.list {
                thead { tr { th { "Token" } th.wide { "Accessor" } th { "Permissions from" } th.wide { "Expires" } } }
                tbody { @for token in &tokens[pages.range()] { (token_line(visit, token, &roles)) } }
            }
            (pages.links(visit))
        }
        section {
            h2 { "Policies" }
            table.list.stacked { tbody { @for policy in &policies {
                tr data-key={ "policy " (policy.id) } {
                    td.one-piece { a.row-link href=(visit.link(&["access", &policy.id])) { (policy.name) } }
                    td.rest { (policy.description) }
                }
            } } }
        }
    };
    Ok(Content::new(Tab::Access, "Access", body))
}

fn switched_off() -> Content {
    let body = html! {
        section.empty {
            h1 { "ACLs are disabled" }
            p { "Anyone who can reach this agent can read and change everything. Enable ACLs in the configuration \
                 of every server:" }
            (copyable("acl { enabled = true default_policy = \"deny\" }"))
            p { "Then create the initial tokens and assign the agent tokens:" }
            (copyable("tribune acl setup"))
        }
    };
    Content::new(Tab::Access, "Access", body)
}

async fn own_rights_only(visit: &PageRequest) -> Content {
    let body = html! {
        div.heading { h1 { "Access" } p.muted { "Your token does not have permission to list other tokens." } }
        (question(visit, &[]))
        (rights::of_reader(visit).await)
        p { a.button href=(visit.login_link()) { "Log in with another token" } }
    };
    Content::new(Tab::Access, "Access", body)
}

fn token_line(visit: &PageRequest, token: &ListedToken, roles: &BTreeMap<String, TokenGrants>) -> Markup {
    let link = format!("{}?token={}", visit.link(&["access"]), escape(&token.accessor_id));
    html! {
        tr data-key={ "token " (token.accessor_id) } {
            td {
                a.row-link href=(link) {
                    // The accessor ID has its own column, which is hidden on phones, so show a prefix.
                    @if token.description.is_empty() { (token.accessor_id.chars().take(8).collect::<String>()) "…" }
                    @else { (token.description) }
                }
                @if token.local { " " span.tag.one-piece { "this datacenter only" } }
            }
            td.wide.one-piece { code { (token.accessor_id) } }
            td { (token.grants.list(visit, roles)) }
            td.wide { @if let Some(end) = token.expiration_time { span title=(end) { "in " (duration_text(elapsed(visit.now, end))) } } }
        }
    }
}

/// Renders the form that checks whether a token has a permission.
fn question(visit: &PageRequest, tokens: &[ListedToken]) -> Markup {
    html! {
        section {
            h2 { "Check a permission" }
            form.question method="post" action=(visit.link(&["access-why"])) {
                (visit.form_token.field())
                "Can " select name="token" aria-label="Token" {
                    option value="" { "my token" }
                    @for token in tokens {
                        option value=(token.accessor_id) { (token.name()) }
                    }
                }
                " " select name="access" aria-label="Access" { @for access in ["read", "write", "list"] { option { (access) } } }
                " " select name="resource" aria-label="Resource" { @for resource in RESOURCES { option { (resource) } } }
                " " input name="name" placeholder="name" aria-label="Name" spellcheck="false";
                " " button { "Check" }
            }
        }
    }
}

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
    role: Option<Link>,
    policy: Option<Link>,
    templated_policy: Option<String>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct Remedy {
    replace: Option<String>,
    add: String,
}

pub(crate) async fn explain(visit: PageRequest, body: Bytes) -> Response {
    let content = async {
        let fields = visit.form_token.accept(&body)?;
        let field = |name| fields.get(name).unwrap_or_default().to_owned();
        let (resource, access, name) = (field("resource"), field("access"), field("name"));
        let mut asked = json!({"Resource": resource, "Access": access, "Segment": name});
        if let Some(token) = fields.get_non_empty("token") {
            asked["AccessorID"] = json!(token);
        }
        let path = ApiTarget::new("/v1/tribune/acl/explain");
        let (_, answer) = visit.api.send(http::Method::POST, path, asked.to_string().into()).await?;
        let why: Explanation = serde_json::from_slice(&answer).unwrap_or_default();
        let asked = format!("{resource}:{access} {name}");
        Ok(Content::new(Tab::Access, "Permission check", explanation(&visit, &asked, &why)))
    };
    let content = content.await;
    visit.respond(content).await
}

fn explanation(visit: &PageRequest, asked: &str, why: &Explanation) -> Markup {
    let source = |by: &GrantedBy| {
        let policy = by.policy.as_ref().map(|link| link.name.clone()).or_else(|| by.templated_policy.clone());
        let role = by.role.as_ref().map(|role| format!(", through role {}", role.name));
        format!("{}{}", policy.unwrap_or_default(), role.unwrap_or_default())
    };
    html! {
        nav.path aria-label="Breadcrumb" { a rel="up" href=(visit.link(&["access"])) { "Access" } }
        div.heading { h1 { @if why.allowed { "Allowed" } @else { "Denied" } } p.muted { code { (asked) } } }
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
}

pub(crate) async fn show_policy(visit: PageRequest) -> Response {
    let content = policy_content(&visit).await;
    visit.respond(content).await
}

async fn policy_content(visit: &PageRequest) -> Result<Content, ApiFailure> {
    let policy =
        visit.api.get_current::<ListedPolicy>(ApiTarget::new("/v1/acl/policy").segment(visit.name())).await?.value;
    let body = html! {
        nav.path aria-label="Breadcrumb" { a rel="up" href=(visit.link(&["access"])) { "Access" } }
        div.heading { h1 { (policy.name) } p.muted { (policy.description) } }
        (policy_form(visit, &policy, "Preview changes", false))
    };
    Ok(Content::new(Tab::Access, &policy.name, body))
}

fn policy_form(visit: &PageRequest, policy: &ListedPolicy, action: &str, is_confirmed: bool) -> Markup {
    html! {
        form.edit method="post" action=(visit.link(&["access", &policy.id])) {
            (visit.form_token.field())
            input type="hidden" name="name" value=(policy.name);
            input type="hidden" name="description" value=(policy.description);
            @if is_confirmed { input type="hidden" name="confirmed" value="1"; }
            textarea name="rules" rows="16" spellcheck="false" aria-label="Rules" { "\n" (policy.rules) }
            button.primary { (action) }
            a href=(visit.link(&["access"])) { "Cancel" }
        }
    }
}

/// The permissions that one token would gain and lose.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct TokenRightsChange {
    #[serde(rename = "AccessorID")]
    accessor_id: String,
    description: String,
    gained: Vec<String>,
    lost: Vec<String>,
}

/// Previews the effect of a policy change, and saves the policy once the user has confirmed.
pub(crate) async fn save_policy(visit: PageRequest, body: Bytes) -> Response {
    let done = async {
        let fields = visit.form_token.accept(&body)?;
        let field = |name| fields.get(name).unwrap_or_default().replace("\r\n", "\n");
        let (id, rules) = (visit.name().to_owned(), field("rules"));
        let policy = ListedPolicy { id, name: field("name"), description: field("description"), rules };
        let json =
            json!({"ID": policy.id, "Name": policy.name, "Description": policy.description, "Rules": policy.rules});
        let path = ApiTarget::new("/v1/acl/policy").segment(&policy.id);
        if fields.has_flag("confirmed") {
            visit.api.put(path, json.to_string()).await?;
            return Ok(None);
        }
        let path = path.parameter("dry-run", "");
        let checked = visit.api.put(path.clone().parameter("strict", ""), json.to_string()).await;
        let warnings = checked.err().filter(|failure| failure.status == StatusCode::BAD_REQUEST);
        let answer = visit.api.put(path, json.to_string()).await?;
        let changes: Vec<TokenRightsChange> = serde_json::from_slice(&answer).unwrap_or_default();
        Ok(Some(policy_preview(&visit, &policy, &changes, warnings.as_ref())))
    };
    match done.await {
        Ok(None) => see_other(&visit.link(&["access"])),
        Ok(Some(page)) => visit.respond(Ok(Content::new(Tab::Access, "Policy change preview", page))).await,
        Err(failure) => visit.respond(Err(failure)).await,
    }
}

fn policy_preview(
    visit: &PageRequest,
    policy: &ListedPolicy,
    changes: &[TokenRightsChange],
    warnings: Option<&ApiFailure>,
) -> Markup {
    html! {
        div.heading { h1 { (policy.name) } p.muted { "Not saved yet." } }
        @if let Some(warnings) = warnings { p.notice.warn { strong { "Possible mistake: " } (warnings.text) } }
        @if changes.is_empty() { p { "No token would gain or lose permissions." } } @else {
            table.list {
                thead { tr { th { "Token" } th { "Gains" } th { "Loses" } } }
                tbody { @for change in changes {
                    tr {
                        td { @if change.description.is_empty() { code { (change.accessor_id) } } @else { (change.description) } }
                        td { (change.gained.join(", ")) }
                        td.bad { (change.lost.join(", ")) }
                    }
                } }
            }
        }
        (policy_form(visit, policy, "Save", true))
    }
}
