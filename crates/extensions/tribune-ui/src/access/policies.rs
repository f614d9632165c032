//! The policy pages. A change is reviewed before it is saved: its diff, the linter's warnings, and the tokens it affects.

use axum::response::Response;
use http::{Method, StatusCode};
use maud::{Markup, html};
use serde::Deserialize;
use serde_json::json;
use tribune_api::acl::{AclLink, PolicyEntry};

use super::{NEW, PAGE_LINES, field, form_buttons, list_page, object_actions, object_form, object_page, object_path};
use super::{description_field, read, read_object, require_unchanged, respond, tokens, wants_form};
use crate::api::{ApiFailure, ApiTarget};
use crate::components::{Condition, Pages, panel};
use crate::difference::difference;
use crate::layout::Content;
use crate::page_request::{PageRequest, see_other};
use crate::submitted_form::SubmittedForm;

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

fn rules_of(policy: &PolicyEntry) -> &str {
    policy.rules.as_deref().unwrap_or_default()
}

fn datacenters_of(policy: &PolicyEntry) -> &[String] {
    policy.datacenters.as_deref().unwrap_or_default()
}

fn scope(policy: &PolicyEntry) -> String {
    if datacenters_of(policy).is_empty() { "all".to_owned() } else { datacenters_of(policy).join(", ") }
}

/// Returns the text from which a diff shows every change.
fn text(policy: &PolicyEntry) -> String {
    format!(
        "name: {}\ndescription: {}\ndatacenters: {}\n{}",
        policy.name,
        policy.description,
        scope(policy),
        rules_of(policy)
    )
}

pub(super) async fn list(request: PageRequest) -> Response {
    let content = async {
        let policies: Vec<PolicyEntry> = read(&request, ApiTarget::new("/v1/acl/policies")).await?;
        let pages = Pages::of(&request, policies.len(), PAGE_LINES);
        let body = html! {
            section.panel { table.list.stacked {
                thead { tr { th { "Policy" } th { "Description" } th.wide { "Datacenters" } } }
                tbody { @for policy in &policies[pages.range()] { tr {
                    td { a.row-link href=(request.link(&["access", "policies", &policy.id])) { (policy.name) } }
                    td.fill { (policy.description) }
                    td.wide { (scope(policy)) }
                } } }
            } }
            (pages.links(&request))
        };
        Ok(list_page(&request, "policies", Some("Create policy"), body).await)
    };
    respond(&request, content.await).await
}

async fn load(request: &PageRequest) -> Result<PolicyEntry, ApiFailure> {
    if request.name() == NEW {
        Ok(PolicyEntry::default())
    } else {
        read_object(request, object_path(request, "policy"), |_| true).await
    }
}

pub(super) async fn show(request: PageRequest) -> Response {
    let content = async {
        let policy = load(&request).await?;
        if wants_form(&request).await? {
            return Ok(page(&request, &policy, form(&request, &policy, None)));
        }

        let body = html! {
            section.panel { div.padded { dl.pairs {
                dt { "ID" } dd { code { (policy.id) } }
                @if !policy.description.is_empty() { dt { "Description" } dd { (policy.description) } }
                dt { "Datacenters" } dd { (scope(&policy)) }
            } } }
            (panel("Rules", html! {}, html! { pre.value { (rules_of(&policy).trim()) } }))
            (tokens::users(&request, "policy", &policy.id).await?)
        };

        let consequence = "Every token and role with this policy loses its permissions at once.";
        Ok(object_page(
            &request,
            "policies",
            &policy.name,
            object_actions(&request, "policies", true, consequence).await,
            body,
        ))
    };
    respond(&request, content.await).await
}

fn page(request: &PageRequest, policy: &PolicyEntry, body: Markup) -> Content {
    let title = if request.name() == NEW { "Create a policy".to_owned() } else { format!("Edit {}", policy.name) };
    object_page(request, "policies", &title, html! {}, body)
}

fn form(request: &PageRequest, policy: &PolicyEntry, error: Option<&ApiFailure>) -> Markup {
    let fields = html! {
        label { "Name" input name="name" value=(policy.name) required spellcheck="false"; }
        label { "Description" input name="description" value=(policy.description); }
        label { "Datacenters" input name="datacenters" value=(datacenters_of(policy).join(" ")) placeholder="All" spellcheck="false"; }
        label {
            "Rules"
            textarea name="rules" rows="14" spellcheck="false" placeholder="service_prefix \"\" { policy = \"read\" }" { "\n" (rules_of(policy)) }
        }
        (form_buttons(request, "policies", "Review changes"))
    };
    object_form(request, "policies", &policy.hash, error, fields)
}

/// Shows the review of a change, or saves it once the user has confirmed.
pub(super) async fn save(SubmittedForm { request, fields, .. }: SubmittedForm) -> Response {
    let current = match load(&request).await {
        Ok(current) => current,
        Err(failure) => return respond(&request, Err(failure)).await,
    };

    let policy = PolicyEntry {
        id: current.id.clone(),
        name: field(&fields, "name"),
        description: description_field(&fields, &current.description),
        rules: Some(field(&fields, "rules")),
        datacenters: Some(
            field(&fields, "datacenters").replace(',', " ").split_whitespace().map(str::to_owned).collect(),
        ),
        hash: current.hash.clone(),
        ..PolicyEntry::default()
    };

    let done = async {
        require_unchanged(&fields, &current.hash)?;
        if fields.has_flag("confirmed") {
            let saved: AclLink =
                request.api.send_json(Method::PUT, object_path(&request, "policy"), &json!(policy)).await?;
            return Ok(see_other(&request.link(&["access", "policies", &saved.id])));
        }
        let review = review(&request, &current, &policy).await?;
        Ok(respond(&request, Ok(page(&request, &policy, review))).await)
    };
    match done.await {
        Ok(response) => response,
        Err(failure) => respond(&request, Ok(page(&request, &policy, form(&request, &policy, Some(&failure))))).await,
    }
}

async fn review(request: &PageRequest, current: &PolicyEntry, policy: &PolicyEntry) -> Result<Markup, ApiFailure> {
    let path = object_path(request, "policy").parameter("dry-run", "");
    let body = json!(policy);
    let changes: Vec<TokenRightsChange> = request.api.send_json(Method::PUT, path.clone(), &body).await?;
    let checked = request.api.put(path.parameter("strict", ""), body.to_string()).await;
    let warnings = checked.err().filter(|failure| failure.status == StatusCode::BAD_REQUEST);

    let confirmation = html! {
        (difference(&if request.name() == NEW { String::new() } else { text(current) }, &text(policy)))
        @if changes.is_empty() { p { "No token gains or loses permissions in " (request.api.datacenter) "." } } @else {
            table.list {
                thead { tr { th { "Token" } th { "Gains" } th { "Loses" } } }
                tbody { @for change in &changes { tr {
                    td { @if change.description.is_empty() { code { (change.accessor_id) } } @else { (change.description) } }
                    td { (change.gained.join(", ")) }
                    td.bad { (change.lost.join(", ")) }
                } } }
            }
        }
        @let datacenters = datacenters_of(policy).join(" ");
        @for (name, value) in [("name", policy.name.as_str()), ("description", policy.description.as_str()), ("rules", rules_of(policy)), ("datacenters", datacenters.as_str())] {
            input type="hidden" name=(name) value=(value);
        }
        input type="hidden" name="confirmed" value="1";
        (form_buttons(request, "policies", "Save"))
    };
    Ok(html! {
        @if let Some(warnings) = warnings {
            p.notice.warn role="alert" { (Condition::Warning.sign()) strong { "Possible mistake: " } (warnings.text) }
        }
        (object_form(request, "policies", &policy.hash, None, confirmation))
        details { summary { "Continue editing" } (form(request, policy, None)) }
    })
}
