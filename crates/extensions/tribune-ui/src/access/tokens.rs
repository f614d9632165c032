//! The token pages. A secret is shown once, in the response to the form that creates it, and never again.

use axum::response::Response;
use http::{Method, StatusCode};
use jiff::Timestamp;
use maud::{Markup, html};
use ring::rand::{SystemRandom, generate};
use serde_json::json;
use tribune_api::QueryParameters;
use tribune_api::acl::{ExpandedTokenEntry, TokenEntry};

use super::{NEW, PAGE_LINES, field, form_buttons, list_page, object_actions, object_form, object_page, object_path};
use super::{description_field, grants, read, read_object, require_unchanged, respond, wants_form};
use crate::api::{ApiFailure, ApiTarget};
use crate::components::{Condition, Pages, copyable, filter_field, panel};
use crate::duration_text::{duration_text, elapsed};
use crate::history;
use crate::layout::Content;
use crate::page_request::{PageRequest, see_other};
use crate::submitted_form::SubmittedForm;

/// The lifetimes on offer for a new token.
const LIFETIMES: [(&str, &str); 5] =
    [("", "Never"), ("1h", "In 1 hour"), ("24h", "In 1 day"), ("168h", "In 7 days"), ("2160h", "In 90 days")];

/// Returns the description, or the accessor ID if there is none.
pub(super) fn display_name(token: &TokenEntry) -> &str {
    if token.description.is_empty() { &token.accessor_id } else { &token.description }
}

fn expiry(token: &TokenEntry, now: Timestamp) -> Markup {
    let end: Option<Timestamp> = token.expiration_time.as_deref().and_then(|time| time.parse().ok());
    html! {
        @if let Some(end) = end { span title=(end) { "in " (duration_text(elapsed(now, end))) } }
        @else { span.muted { "never" } }
    }
}

fn scope(token: &TokenEntry) -> &'static str {
    if token.local { "This datacenter" } else { "Global" }
}

fn details(expanded: &ExpandedTokenEntry, request: &PageRequest) -> Markup {
    let token = &expanded.token;
    let details = html! {
        div.padded { dl.pairs {
            dt { "Accessor ID" } dd { code { (token.accessor_id) } }
            dt { "Scope" } dd { (scope(token)) }
            dt { "Expires" } dd { (expiry(token, request.now)) }
            dt { "Permissions from" } dd { (grants::list(&token.grants, request)) }
        } }
    };

    let rules: Vec<_> =
        expanded.expanded_policies.iter().filter_map(|policy| policy.rules.as_deref()).map(str::trim).collect();

    html! {
        section.panel { (details) }
        @if !rules.is_empty() { (panel("Effective rules", html! {}, html! { pre.value { (rules.join("\n\n")) } })) }
    }
}

/// Renders the tokens that match an API filter, such as `policy=ID`.
pub(super) async fn users(request: &PageRequest, filter: &str, id: &str) -> Result<Markup, ApiFailure> {
    let tokens: Vec<TokenEntry> = read(request, ApiTarget::new("/v1/acl/tokens").parameter(filter, id)).await?;
    let body = html! { @if tokens.is_empty() { p.note { "No token links to it directly." } } @else { (table(request, tokens)) } };
    Ok(panel("Tokens", html! {}, body))
}

pub(super) async fn list(request: PageRequest) -> Response {
    let content = async {
        let mut tokens: Vec<TokenEntry> = match read(&request, ApiTarget::new("/v1/acl/tokens")).await {
            Err(failure) if failure.status == StatusCode::FORBIDDEN => return Ok(own_token(&request).await),
            tokens => tokens?,
        };
        let search_term = request.query.get("filter").unwrap_or_default().to_lowercase();
        tokens.retain(|it| {
            it.description.to_lowercase().contains(&search_term) || it.accessor_id.starts_with(&search_term)
        });
        let body = html! {
            form.filters { (filter_field(&request, "Filter by description or accessor", &[])) }
            section.panel { (table(&request, tokens)) }
        };
        Ok(list_page(&request, "tokens", Some("Create token"), body).await)
    };
    respond(&request, content.await).await
}

fn table(request: &PageRequest, mut tokens: Vec<TokenEntry>) -> Markup {
    tokens.sort_by_cached_key(|token| display_name(token).to_lowercase());
    let pages = Pages::of(request, tokens.len(), PAGE_LINES);
    html! {
        table.list.stacked {
            thead { tr { th { "Token" } th.wide { "Accessor" } th { "Permissions from" } th.wide { "Scope" } th.wide { "Expires" } } }
            tbody { @for token in &tokens[pages.range()] {
                tr data-key={ "token " (token.accessor_id) } {
                    td { a.row-link href=(request.link(&["access", "tokens", &token.accessor_id])) { (display_name(token)) } }
                    td.wide { code.muted title=(token.accessor_id) { (token.accessor_id.chars().take(8).collect::<String>()) } }
                    td.fill { (grants::list(&token.grants, request)) }
                    td.wide.one-piece { (scope(token)) }
                    td.wide.one-piece { (expiry(token, request.now)) }
                }
            } }
        }
        (pages.links(request))
    }
}

/// Shows the user's own token, for users who cannot list tokens.
async fn own_token(request: &PageRequest) -> Content {
    let own =
        read::<ExpandedTokenEntry>(request, ApiTarget::new("/v1/acl/token/self").parameter("expanded", "true")).await;
    let body = html! {
        p.notice { "Listing tokens requires acl:read. " a href=(request.login_link()) { "Log in with another token" } }
        @if let Ok(own) = own { (details(&own, request)) }
    };
    list_page(request, "tokens", None, body).await
}

async fn load(request: &PageRequest) -> Result<ExpandedTokenEntry, ApiFailure> {
    if request.name() != NEW {
        let path = object_path(request, "token").parameter("expanded", "true");
        return read_object(request, path, |expanded: &ExpandedTokenEntry| !expanded.token.local).await;
    }
    // The form carries the accessor ID, so that submitting it twice does not create two tokens.
    let unavailable = |_| ApiFailure::new(StatusCode::INTERNAL_SERVER_ERROR, "failed to generate an ID: try again");
    let hex = format!("{:032x}", u128::from_le_bytes(generate(&SystemRandom::new()).map_err(unavailable)?.expose()));
    let accessor_id = [&hex[..8], &hex[8..12], &hex[12..16], &hex[16..20], &hex[20..]].join("-");
    let token = TokenEntry { accessor_id, ..TokenEntry::default() };
    Ok(ExpandedTokenEntry { token, ..ExpandedTokenEntry::default() })
}

pub(super) async fn show(request: PageRequest) -> Response {
    let content = async {
        let expanded = load(&request).await?;
        let token = &expanded.token;
        if wants_form(&request).await? {
            return form(&request, token, "", None).await;
        }

        let filter = [("author", token.accessor_id.as_str())];
        let changes = history::recent(&request.api, &filter).await;
        let actions = object_actions(
            &request,
            "tokens",
            !token.local,
            "Every client that uses this token loses its access at once.",
        )
        .await;

        let body = html! {
            div.columns {
                div { (details(&expanded, &request)) }
                aside { (history::titled_section(&request, "Changes made with this token", &changes, &filter)) }
            }
        };
        Ok(object_page(&request, "tokens", display_name(token), actions, body))
    };
    respond(&request, content.await).await
}

async fn form(
    request: &PageRequest,
    token: &TokenEntry,
    lifetime: &str,
    error: Option<&ApiFailure>,
) -> Result<Content, ApiFailure> {
    let is_new = request.name() == NEW;
    let fields = html! {
        input type="hidden" name="accessor" value=(token.accessor_id);
        label { "Description" input name="description" value=(token.description) required[is_new] autofocus placeholder="Who or what uses it; shown in the audit trail"; }
        (grants::form_fields(&token.grants, request, true).await?)
        @if is_new {
            label { "Expires" select name="lifetime" { @for (value, label) in LIFETIMES { option value=(value) selected[value == lifetime] { (label) } } } }
            label { input type="checkbox" name="local" checked[token.local]; "Valid only in " (request.api.datacenter) }
        }
        (form_buttons(request, "tokens", if is_new { "Create token" } else { "Save" }))
    };
    let title = if is_new { "Create a token".to_owned() } else { format!("Edit {}", display_name(token)) };
    Ok(object_page(request, "tokens", &title, html! {}, object_form(request, "tokens", &token.hash, error, fields)))
}

pub(super) async fn save(SubmittedForm { request, fields, .. }: SubmittedForm) -> Response {
    let done = async {
        let current = load(&request).await?.token;
        let is_new = request.name() == NEW;
        let token = TokenEntry {
            accessor_id: if is_new { field(&fields, "accessor") } else { current.accessor_id },
            description: description_field(&fields, &current.description),
            grants: grants::from_form(&request, &fields),
            local: current.local || is_new && fields.has_flag("local"),
            hash: current.hash,
            ..TokenEntry::default()
        };
        match write(&request, &fields, &token).await {
            Ok(created) => Ok(is_new.then(|| secret_page(&request, &token, &created.secret_id.unwrap_or_default()))),
            Err(failure) => form(&request, &token, &field(&fields, "lifetime"), Some(&failure)).await.map(Some),
        }
    };
    match done.await.transpose() {
        None => see_other(&request.link(&["access", "tokens", request.name()])),
        Some(content) => respond(&request, content).await,
    }
}

async fn write(request: &PageRequest, fields: &QueryParameters, token: &TokenEntry) -> Result<TokenEntry, ApiFailure> {
    require_unchanged(fields, &token.hash)?;
    let mut body = json!(token);
    if let Some(lifetime) = fields.get_non_empty("lifetime") {
        body["ExpirationTTL"] = json!(lifetime);
    }
    request.api.send_json(Method::PUT, object_path(request, "token"), &body).await
}

fn secret_page(request: &PageRequest, token: &TokenEntry, secret: &str) -> Content {
    let body = html! {
        div.panel.form {
            p.notice.warn { (Condition::Warning.sign()) strong { "Copy the secret now. " } "The web UI will not show it again." }
            div #secret { (copyable(secret)) }
            p.muted { "Clients send it in the " code { "X-Consul-Token" } " header. The command line reads " code { "CONSUL_HTTP_TOKEN" } "." }
            div.buttons { a.button.primary href=(request.link(&["access", "tokens", &token.accessor_id])) { "Done" } }
        }
    };
    object_page(request, "tokens", &format!("Created {}", display_name(token)), html! {}, body)
}
