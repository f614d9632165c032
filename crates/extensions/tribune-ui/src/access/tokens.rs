//! The token pages. A secret is shown once, in the response to the form that creates it, and never again.

use aws_lc_rs::digest::{SHA256, digest};
use aws_lc_rs::rand::{SystemRandom, generate};
use axum::response::Response;
use http::{Method, StatusCode};
use jiff::Timestamp;
use maud::{Html, html};
use serde_json::json;
use tracing::debug;
use tribune_api::QueryParameters;
use tribune_api::acl::{AclLink, ExpandedTokenEntry, GrantsEntry, HIDDEN, OriginBody, TokenEntry, TokenUsageBody};
use tribune_api::duration_text::DurationPrecision::TwoUnits;
use tribune_api::duration_text::format_duration;

use super::{NEW, PAGE_LINES, field, form_buttons, list_page, object_actions, object_form, object_page, object_path};
use super::{
    actions_with_deletion, description_field, grants, read, read_object, require_unchanged, respond, wants_form,
};
use crate::api::{ApiFailure, ApiTarget};
use crate::components::{Condition, Pages, cancel_button, copyable, elapsed, filter_field, panel};
use crate::difference::difference;
use crate::layout::Content;
use crate::page_request::{PageRequest, see_other};
use crate::session::FORM_FIELD;
use crate::submitted_form::SubmittedForm;
use crate::{editor, history};

/// The lifetimes on offer for a new token.
const LIFETIMES: [(&str, &str); 5] =
    [("", "Never"), ("1h", "In 1 hour"), ("24h", "In 1 day"), ("168h", "In 7 days"), ("2160h", "In 90 days")];

/// Returns the description, or the accessor ID if there is none.
pub(super) fn display_name(token: &TokenEntry) -> &str {
    if token.description.is_empty() { &token.accessor_id } else { &token.description }
}

fn expiry(token: &TokenEntry, now: Timestamp) -> Html {
    let end: Option<Timestamp> = token.expiration_time.as_deref().and_then(|time| time.parse().ok());
    html! {
        @if let Some(end) = end { span title=(end) { "in " (format_duration(elapsed(now, end), TwoUnits)) } }
        @else { span.muted { "never" } }
    }
}

fn scope(token: &TokenEntry) -> &'static str {
    if token.local { "This datacenter" } else { "Global" }
}

/// Adds the origins and the last uses, which stay unknown if the servers do not tell them. Returns why uses may be
/// missing.
async fn annotate(request: &PageRequest, tokens: &mut [TokenEntry]) -> Html {
    let usage: TokenUsageBody = read(request, ApiTarget::new("/v1/tribune/acl/usage")).await.unwrap_or_default();
    for token in tokens {
        usage.annotate(token);
    }
    html! { @if !usage.gaps.is_empty() { p.note { "Later uses may be missing: " (usage.gaps.join("; ")) "." } } }
}

fn details(expanded: &ExpandedTokenEntry, request: &PageRequest) -> Html {
    let token = &expanded.token;
    let details = html! {
        div.padded { dl.pairs {
            dt { "Accessor ID" } dd { code { (token.accessor_id) } }
            dt { "Scope" } dd { (scope(token)) }
            dt { "Expires" } dd { (expiry(token, request.now)) }
            dt { "Made by" } dd { (OriginBody::describe(token.origin.as_ref())) }
            dt { "Last used" } dd { (token.describe_last_use()) }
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
pub(super) async fn users(request: &PageRequest, filter: &str, id: &str) -> Result<Html, ApiFailure> {
    let mut tokens: Vec<TokenEntry> = read(request, ApiTarget::new("/v1/acl/tokens").parameter(filter, id)).await?;
    let gaps = annotate(request, &mut tokens).await;
    let body = html! { @if tokens.is_empty() { p.note { "No token links to it directly." } } @else { (table(request, tokens)) (gaps) } };
    Ok(panel("Tokens", html! {}, body))
}

pub(super) async fn list(request: PageRequest) -> Response {
    let content = async {
        let mut tokens: Vec<TokenEntry> = match read(&request, ApiTarget::new("/v1/acl/tokens")).await {
            Err(failure) if failure.status == StatusCode::FORBIDDEN => return Ok(own_token(&request).await),
            tokens => tokens?,
        };
        let gaps = annotate(&request, &mut tokens).await;
        let search_term = request.query.get("filter").unwrap_or_default().to_lowercase();
        tokens.retain(|it| {
            it.description.to_lowercase().contains(&search_term)
                || it.accessor_id.starts_with(&search_term)
                || it.origin.as_ref().is_some_and(|origin| origin.to_string().to_lowercase().contains(&search_term))
        });
        let body = html! {
            form.filters { (filter_field(&request, "Description, accessor or maker", &[])) }
            section.panel { (table(&request, tokens)) (gaps) }
        };
        Ok(list_page(&request, "tokens", Some("Create token"), body).await)
    };
    respond(&request, content.await).await
}

fn table(request: &PageRequest, mut tokens: Vec<TokenEntry>) -> Html {
    tokens.sort_by_cached_key(|token| display_name(token).to_lowercase());
    let pages = Pages::of(request, tokens.len(), PAGE_LINES);
    html! {
        table.list.stacked.tokens {
            thead { tr { th { "Token" } th.wide { "Accessor" } th { "Permissions from" } th { "Made by" } th { "Last used" } th.wide { "Scope" } th.wide { "Expires" } } }
            tbody { @for token in &tokens[pages.range()] {
                tr data-key={ "token " (token.accessor_id) } {
                    td { a.row-link href=(request.link(&["access", "tokens", &token.accessor_id])) { (display_name(token)) } }
                    td.wide { code.muted title=(token.accessor_id) { (token.accessor_id.chars().take(8).collect::<String>()) } }
                    td.fill { (grants::list(&token.grants, request)) }
                    td data-label="Made by" { (OriginBody::describe(token.origin.as_ref())) }
                    td data-label="Last used" { (token.describe_last_use()) }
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
    Ok(ExpandedTokenEntry::default())
}

/// Returns the random value that tells one form for a new token from another.
fn new_nonce() -> Result<u128, ApiFailure> {
    let unavailable = |_| ApiFailure::new(StatusCode::INTERNAL_SERVER_ERROR, "failed to generate an ID: try again");
    Ok(u128::from_le_bytes(generate(&SystemRandom::new()).map_err(unavailable)?.expose()))
}

/// Returns the accessor ID of the token that a form creates. It is a hash of the nonce and the input, so that a repeated
/// submission finds its token, and no form can name another token to learn its secret.
fn accessor_for(fields: &QueryParameters) -> String {
    let mut input = fields.clone();
    input.remove(FORM_FIELD);
    let hash = digest(&SHA256, input.encode_sorted().as_bytes());
    let hex = hex::encode(hash);
    [&hex[..8], &hex[8..12], &hex[12..16], &hex[16..20], &hex[20..32]].join("-")
}

/// Returns whether the user is logged in with this token.
async fn is_own(request: &PageRequest, token: &TokenEntry) -> bool {
    let own = request.own_api().get::<TokenEntry>(ApiTarget::new("/v1/acl/token/self")).await;
    request.api.login.is_some() && own.is_ok_and(|own| own.value.accessor_id == token.accessor_id)
}

pub(super) async fn show(request: PageRequest) -> Response {
    let mut expanded = match load(&request).await {
        Ok(expanded) => expanded,
        Err(failure) => return respond(&request, Err(failure)).await,
    };
    if request.name() != NEW {
        annotate(&request, std::slice::from_mut(&mut expanded.token)).await;
    }
    let token = &expanded.token;
    // Only the URL still says after Back which version the restored input is based on.
    if request.name() != NEW && request.query.has_flag("edit") && editor::base_version(&request).is_none() {
        return see_other(&editor::editor_link(&request, &token.hash));
    }

    let content = async {
        if wants_form(&request).await? {
            return form(&request, token, &QueryParameters::default(), html! {}).await;
        }

        let filter = [("author", token.accessor_id.as_str())];
        let changes = history::recent(&request.api, &filter).await;
        let actions = if is_own(&request, token).await {
            actions_with_deletion(&request, "tokens", !token.local, own_deletion(&request)).await
        } else {
            let consequence = "Every client that uses this token loses its access at once.";
            object_actions(&request, "tokens", !token.local, consequence).await
        };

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

/// Explains why the user's own token cannot be deleted. The API refuses that, so that nobody locks themselves out.
fn own_deletion(request: &PageRequest) -> Html {
    html! {
        (editor::warning(html! { strong { "This is your own token. " } "To delete it, log in with another one." }))
        div.buttons { a.button href=(request.login_link()) { "Log in with another token" } (cancel_button("delete")) }
    }
}

async fn form(
    request: &PageRequest,
    token: &TokenEntry,
    submitted: &QueryParameters,
    notice: Html,
) -> Result<Content, ApiFailure> {
    let is_new = request.name() == NEW;
    let lifetime = field(submitted, "lifetime");
    // A failed submission may have created the token all the same, and the next one then finds it.
    let nonce = match submitted.get("nonce") {
        Some(nonce) => nonce.to_owned(),
        None => new_nonce()?.to_string(),
    };
    let fields = html! {
        @if is_new {
            input type="hidden" name="nonce" value=(nonce);
        } @else if is_own(request, token).await {
            p.notice.warn { (Condition::Warning.sign()) "This is your own token. If you remove permissions, you lose them at once." }
        }
        label { "Description" input name="description" value=(token.description) required[is_new] autofocus placeholder="Who or what uses it; shown in the audit trail"; }
        (grants::form_fields(&token.grants, request, true).await)
        @if is_new {
            label { "Expires" select name="lifetime" { @for (value, label) in LIFETIMES { option value=(value) selected[value == lifetime] { (label) } } } }
            label { input type="checkbox" name="local" checked[token.local]; "Valid only in " (request.api.datacenter) }
        }
        (form_buttons(request, "tokens", if is_new { "Create token" } else { "Save" }))
    };
    let title = if is_new { "Create a token".to_owned() } else { format!("Edit {}", display_name(token)) };
    Ok(object_page(request, "tokens", &title, html! {}, object_form(request, "tokens", &token.hash, notice, fields)))
}

pub(super) async fn save(SubmittedForm { request, fields, .. }: SubmittedForm) -> Response {
    let current = match load(&request).await {
        Ok(expanded) => expanded.token,
        Err(failure) => return keep_edit(&request, &fields, &failure).await,
    };
    let is_new = request.name() == NEW;
    let token = TokenEntry {
        accessor_id: if is_new { accessor_for(&fields) } else { current.accessor_id.clone() },
        description: description_field(&fields, &current.description),
        grants: grants::from_form(&request, &fields),
        local: if is_new { fields.has_flag("local") } else { current.local },
        hash: current.hash.clone(),
        ..TokenEntry::default()
    };

    let failure = if is_new {
        match create(&request, &fields, &token).await {
            Ok(secret) => return respond(&request, Ok(secret_page(&request, &token, &secret))).await,
            Err(failure) => failure,
        }
    } else {
        match update(&request, &fields, &current, &token).await {
            Ok(()) => return see_other(&request.link(&["access", "tokens", request.name()])),
            Err(failure) => failure,
        }
    };
    let notice = html! {
        (failure_notice(&failure.text))
        @if failure.status == StatusCode::CONFLICT && !is_new { (changes(&request, &current, &token).await) }
    };
    respond(&request, form(&request, &token, &fields, notice).await).await
}

/// Returns to the form of a token that cannot be read, because the submission holds the only copy of the edit.
async fn keep_edit(request: &PageRequest, fields: &QueryParameters, failure: &ApiFailure) -> Response {
    let token = TokenEntry {
        accessor_id: request.name().to_owned(),
        description: field(fields, "description"),
        grants: grants::from_form(request, fields),
        hash: field(fields, "hash"),
        ..TokenEntry::default()
    };
    // Like Consul, the API reports a missing token as a denial.
    let reason = if failure.text.contains("token does not exist") {
        "This token was deleted while you were editing it"
    } else {
        failure.text.trim_end()
    };
    let notice = failure_notice(&format!("Not saved: {reason}. Your edit is kept below."));
    respond(request, form(request, &token, fields, notice).await).await
}

fn failure_notice(text: &str) -> Html {
    html! { (editor::unsaved_marker()) p.notice.bad role="alert" { (Condition::Critical.sign()) (text) } }
}

/// Renders what saving would change, which includes granting again what someone else has just revoked.
async fn changes(request: &PageRequest, current: &TokenEntry, edited: &TokenEntry) -> Html {
    let mut named: Vec<AclLink> = Vec::new();
    for list in ["/v1/acl/policies", "/v1/acl/roles"] {
        named.extend(read::<Vec<AclLink>>(request, ApiTarget::new(list)).await.unwrap_or_default());
    }
    let text = |token: &TokenEntry| {
        format!("description: {}\n{}", token.description, grants::lines(&token.grants, &named).concat())
    };
    html! { div.panel.form { (difference(&text(current), &text(edited))) } }
}

/// Creates a token, unless an earlier submission of the same form has. Returns its secret.
async fn create(request: &PageRequest, fields: &QueryParameters, token: &TokenEntry) -> Result<String, ApiFailure> {
    let mut body = json!(token);
    if let Some(lifetime) = fields.get_non_empty("lifetime") {
        body["ExpirationTTL"] = json!(lifetime);
    }
    let failure = match request.api.send_json::<TokenEntry>(Method::PUT, object_path(request, "token"), &body).await {
        Ok(created) => return Ok(created.secret_id.unwrap_or_default()),
        Err(failure) => failure,
    };

    let earlier = request.api.get_current::<TokenEntry>(ApiTarget::new("/v1/acl/token").segment(&token.accessor_id));
    match earlier.await.map(|earlier| earlier.value.secret_id) {
        Ok(Some(secret)) if secret != HIDDEN => {
            debug!("showing the token that an earlier submission of the form has created");
            Ok(secret)
        }
        _ => Err(failure),
    }
}

async fn update(
    request: &PageRequest,
    fields: &QueryParameters,
    current: &TokenEntry,
    token: &TokenEntry,
) -> Result<(), ApiFailure> {
    // The first of two submissions has changed the hash, which is no conflict.
    if current.description == token.description && comparable(&current.grants) == comparable(&token.grants) {
        return Ok(());
    }
    require_unchanged(fields, &current.hash)?;
    request.api.put(object_path(request, "token"), json!(token).to_string()).await.map(drop)
}

/// Returns grants with their links in order, and without the names of links, which a form does not submit.
fn comparable(grants: &GrantsEntry) -> GrantsEntry {
    let mut grants = grants.clone();
    for links in [&mut grants.policies, &mut grants.roles] {
        links.sort_by(|a, b| a.id.cmp(&b.id));
        for link in links {
            link.name.clear();
        }
    }
    grants
}

fn secret_page(request: &PageRequest, token: &TokenEntry, secret: &str) -> Content {
    let body = html! {
        div.panel.form {
            p.notice.warn { (Condition::Warning.sign()) strong { "Copy the secret now. " } "The token’s page does not show it." }
            div #secret { (copyable(secret)) }
            p.muted { "Clients send it in the " code { "X-Consul-Token" } " header. The command line reads " code { "CONSUL_HTTP_TOKEN" } "." }
            div.buttons { a.button.primary href=(request.link(&["access", "tokens", &token.accessor_id])) { "Done" } }
        }
    };
    object_page(request, "tokens", &format!("Created {}", display_name(token)), html! {}, body)
}
