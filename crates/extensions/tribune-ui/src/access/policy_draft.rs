//! A policy in the editor. Its review shows the diff, the linter's warnings, and the tokens that the change affects.

use http::{Method, StatusCode};
use maud::{Html, html};
use serde::Deserialize;
use serde_json::json;
use tribune_api::acl::PolicyEntry;

use super::policies::scope;
use super::{NEW, editor_links, field, find_edited, object_page, restore_line_breaks, write_edited, write_path};
use crate::api::ApiFailure;
use crate::difference::difference;
use crate::editor::text_draft::{TextArea, TextDraft};
use crate::editor::{EditDraft, EditStep, EditorLinks, StoredObject, warning};
use crate::layout::Content;
use crate::page_request::PageRequest;
use crate::submitted_form::SubmittedForm;

/// The editable fields of a policy.
#[derive(Debug, Default)]
pub(super) struct PolicyDraft {
    name: String,
    description: String,
    datacenters: Vec<String>,
    rules: TextDraft,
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

impl From<PolicyEntry> for PolicyDraft {
    fn from(policy: PolicyEntry) -> Self {
        Self {
            name: policy.name,
            description: policy.description,
            datacenters: policy.datacenters.unwrap_or_default(),
            rules: TextDraft::new(policy.rules.unwrap_or_default().into_bytes()),
        }
    }
}

impl PolicyDraft {
    fn entry(&self) -> PolicyEntry {
        PolicyEntry {
            name: self.name.clone(),
            description: self.description.clone(),
            datacenters: Some(self.datacenters.clone()),
            rules: Some(self.rules_text()),
            ..PolicyEntry::default()
        }
    }

    fn rules_text(&self) -> String {
        String::from_utf8_lossy(&self.rules.bytes).into_owned()
    }

    /// Returns the text from which a diff shows every change but those of the rules.
    fn properties(&self) -> String {
        format!("name: {}\ndescription: {}\ndatacenters: {}\n", self.name, self.description, scope(&self.datacenters))
    }
}

impl EditDraft for PolicyDraft {
    const NOUN: &'static str = "policy";
    const IS_ALWAYS_REVIEWED: bool = true;
    const RECREATION: &'static str =
        "Saving creates a new policy, which the tokens and roles of the old one do not get.";

    async fn load(request: &PageRequest) -> Result<Option<StoredObject<Self>>, ApiFailure> {
        let found: Option<PolicyEntry> = find_edited(request, "policy").await?;
        Ok(found.map(|policy| StoredObject { version: policy.hash.clone(), draft: policy.into() }))
    }

    fn from_form(SubmittedForm { fields, .. }: &SubmittedForm) -> Result<Self, ApiFailure> {
        Ok(Self {
            name: field(fields, "name"),
            description: field(fields, "description"),
            datacenters: field(fields, "datacenters").replace(',', " ").split_whitespace().map(str::to_owned).collect(),
            rules: TextDraft::from_form(fields, "rules")?,
        })
    }

    fn inherit(&mut self, stored: &Self) {
        self.description = restore_line_breaks(&self.description, &stored.description);
    }

    fn contents(&self) -> Vec<u8> {
        json!(self.entry()).to_string().into_bytes()
    }

    async fn fields(&self, _: &PageRequest, _: EditStep) -> Html {
        let placeholder = r#"service_prefix "" { policy = "read" }"#;
        let area = TextArea { name: "rules", label: "Rules", placeholder, rows: 14, has_focus: false };
        html! {
            label { "Name" input name="name" value=(self.name) required spellcheck="false"; }
            label { "Description" input name="description" value=(self.description); }
            label { "Datacenters" input name="datacenters" value=(self.datacenters.join(" ")) placeholder="All" spellcheck="false"; }
            (self.rules.fields(&area, html! {}))
        }
    }

    async fn review(&self, request: &PageRequest, stored: Option<&Self>) -> Result<Html, ApiFailure> {
        let path = write_path(request, "policy", stored.is_some()).parameter("dry-run", "");
        let body = json!(self.entry());
        let changes: Vec<TokenRightsChange> = request.api.send_json(Method::PUT, path.clone(), &body).await?;
        let checked = request.api.put(path.parameter("strict", ""), body.to_string()).await;
        let mistakes = checked.err().filter(|failure| failure.status == StatusCode::BAD_REQUEST);

        let old_properties = stored.map(Self::properties).unwrap_or_default();
        let old_rules = stored.map(Self::rules_text).unwrap_or_default();
        Ok(html! {
            @if let Some(mistakes) = mistakes { (warning(html! { strong { "Possible mistake: " } (mistakes.text) })) }
            @if old_properties != self.properties() { (difference(&old_properties, &self.properties())) }
            @if old_rules != self.rules_text() { (difference(&old_rules, &self.rules_text())) }
            @else if stored.is_some() { p.muted { "The rules are unchanged." } }
            @else { p.muted { "The policy has no rules." } }
            @if changes.is_empty() { p { "No token gains or loses permissions in " (request.api.datacenter) "." } }
            @else { (rights_table(&changes)) }
        })
    }

    async fn write(&self, request: &PageRequest, version: &str) -> Result<Option<String>, ApiFailure> {
        let is_same = |policy: PolicyEntry| Self::from(policy).contents() == self.contents();
        let id = write_edited(request, "policy", version, &self.entry(), is_same).await?;
        Ok(Some(request.link(&["access", "policies", &id])))
    }

    fn links(request: &PageRequest) -> EditorLinks {
        editor_links(request, "policies")
    }

    fn page(&self, request: &PageRequest, _: EditStep, form: Html) -> Content {
        let title = if request.name() == NEW { "Create a policy".to_owned() } else { format!("Edit {}", self.name) };
        object_page(request, "policies", &title, html! {}, form)
    }
}

fn rights_table(changes: &[TokenRightsChange]) -> Html {
    let list = |permissions: &[String]| html! { ul { @for it in permissions { li { (permission_text(it)) } } } };
    let mut permissions = changes.iter().flat_map(|change| change.gained.iter().chain(&change.lost));
    html! {
        table.list {
            thead { tr { th { "Token" } th { "Gains" } th { "Loses" } } }
            tbody { @for change in changes { tr {
                td { @if change.description.is_empty() { code { (change.accessor_id) } } @else { (change.description) } }
                td { (list(&change.gained)) }
                td.bad { (list(&change.lost)) }
            } } }
        }
        @if permissions.any(|permission| permission.ends_with("…\"")) {
            p.muted { "“All” leaves out the names for which the token has a more specific rule." }
        }
    }
}

/// Puts a prefix into words. The API writes it as `key:write on "a/…"`, so that the empty one would read `"…"`.
fn permission_text(permission: &str) -> String {
    let Some((right, prefix)) = permission.strip_suffix("…\"").and_then(|start| start.split_once(" on \"")) else {
        return permission.to_owned();
    };
    let resources = match right.split(':').next().unwrap_or_default() {
        "query" => "queries".to_owned(),
        resource => format!("{resource}s"),
    };
    if prefix.is_empty() {
        format!("{right} on all {resources}")
    } else {
        format!("{right} on all {resources} that start with \"{prefix}\"")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_prefix_is_put_into_words() {
        let check = |permission, expected| assert_eq!(permission_text(permission), expected);
        check(r#"key:write on "…""#, "key:write on all keys");
        check(r#"query:read on "…""#, "query:read on all queries");
        check(r#"key:read on "a/…""#, r#"key:read on all keys that start with "a/""#);
        check(r#"service:read on "web""#, r#"service:read on "web""#);
        check("acl:write", "acl:write");
    }
}
