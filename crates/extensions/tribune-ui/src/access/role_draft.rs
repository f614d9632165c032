//! A role in the editor. Its form shows every grant, so a change is reviewed only if it conflicts with someone else's.

use maud::{Markup, html};
use serde_json::json;
use tribune_api::acl::{AclLink, RoleEntry};

use super::{NEW, editor_links, field, find_edited, grants, object_page, read, restore_line_breaks, write_edited};
use crate::api::{ApiFailure, ApiTarget};
use crate::difference::difference;
use crate::editor::{EditDraft, EditStep, EditorLinks, StoredObject};
use crate::layout::Content;
use crate::page_request::PageRequest;
use crate::submitted_form::SubmittedForm;

/// The editable fields of a role.
#[derive(Debug, Default)]
pub(super) struct RoleDraft(RoleEntry);

impl RoleDraft {
    /// Returns one sorted line for each grant. A policy that is not among `named` is given by its ID.
    fn grant_lines(&self, named: &[AclLink]) -> Vec<String> {
        let mut lines = Vec::new();
        for link in &self.0.grants.policies {
            let name = named.iter().find(|it| it.id == link.id).map_or(&link.id, |it| &it.name);
            lines.push(format!("policy: {name}\n"));
        }
        for (kind, words) in ["service", "node", "template"].iter().zip(grants::identities(&self.0.grants)) {
            lines.extend(words.iter().map(|word| format!("{kind}: {word}\n")));
        }
        lines.sort();
        lines.dedup();
        lines
    }

    /// Returns the text from which a diff shows every change.
    fn text(&self, policies: &[AclLink]) -> String {
        format!("name: {}\ndescription: {}\n{}", self.0.name, self.0.description, self.grant_lines(policies).concat())
    }
}

impl EditDraft for RoleDraft {
    const NOUN: &'static str = "role";
    const IS_ALWAYS_REVIEWED: bool = false;
    const RECREATION: &'static str = "Saving creates a new role, which the tokens of the old one do not get.";

    async fn load(request: &PageRequest) -> Result<Option<StoredObject<Self>>, ApiFailure> {
        let found: Option<RoleEntry> = find_edited(request, "role").await?;
        Ok(found.map(|role| StoredObject { version: role.hash.clone(), draft: Self(role) }))
    }

    fn from_form(SubmittedForm { request, fields, .. }: &SubmittedForm) -> Result<Self, ApiFailure> {
        Ok(Self(RoleEntry {
            name: field(fields, "name"),
            description: field(fields, "description"),
            grants: grants::from_form(request, fields),
            ..RoleEntry::default()
        }))
    }

    fn inherit(&mut self, stored: &Self) {
        self.0.description = restore_line_breaks(&self.0.description, &stored.0.description);
    }

    fn contents(&self) -> Vec<u8> {
        json!([self.0.name, self.0.description, self.grant_lines(&[])]).to_string().into_bytes()
    }

    async fn fields(&self, request: &PageRequest, step: EditStep) -> Markup {
        let Self(role) = self;
        let listed = read_policies(request).await;
        // A chosen policy without a checkbox would be dropped by the next submission.
        let mut choices = listed.clone().unwrap_or_default();
        for link in &role.grants.policies {
            if choices.iter().all(|choice| choice.id != link.id) {
                choices.push(AclLink { id: link.id.clone(), name: link.id.clone() });
            }
        }

        html! {
            label { "Name" input name="name" value=(role.name) required autofocus[step == EditStep::Edit] spellcheck="false"; }
            label { "Description" input name="description" value=(role.description); }
            @if let Err(failure) = &listed { p.muted { "Only the chosen policies are listed, by ID: " (failure.text) } }
            (grants::inputs(&role.grants, &choices, &[]))
        }
    }

    async fn review(&self, request: &PageRequest, stored: Option<&Self>) -> Result<Markup, ApiFailure> {
        let policies = read_policies(request).await?;
        Ok(difference(&stored.map(|stored| stored.text(&policies)).unwrap_or_default(), &self.text(&policies)))
    }

    async fn write(&self, request: &PageRequest, version: &str) -> Result<Option<String>, ApiFailure> {
        let is_same = |role| Self(role).contents() == self.contents();
        let id = write_edited(request, "role", version, &self.0, is_same).await?;
        Ok(Some(request.link(&["access", "roles", &id])))
    }

    fn links(request: &PageRequest) -> EditorLinks {
        editor_links(request, "roles")
    }

    fn page(&self, request: &PageRequest, _: EditStep, form: Markup) -> Content {
        let title = if request.name() == NEW { "Create a role".to_owned() } else { format!("Edit {}", self.0.name) };
        object_page(request, "roles", &title, html! {}, form)
    }
}

async fn read_policies(request: &PageRequest) -> Result<Vec<AclLink>, ApiFailure> {
    read(request, ApiTarget::new("/v1/acl/policies")).await
}
