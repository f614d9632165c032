//! A role in the editor. Its form shows every grant, so a change is reviewed only if it conflicts with someone else's.

use maud::{Html, html};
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
    /// Returns the text from which a diff shows every change.
    fn text(&self, policies: &[AclLink]) -> String {
        format!(
            "name: {}\ndescription: {}\n{}",
            self.0.name,
            self.0.description,
            grants::lines(&self.0.grants, policies).concat()
        )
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
        json!([self.0.name, self.0.description, grants::lines(&self.0.grants, &[])]).to_string().into_bytes()
    }

    async fn fields(&self, request: &PageRequest, step: EditStep) -> Html {
        let Self(role) = self;
        html! {
            label { "Name" input name="name" value=(role.name) required autofocus[step == EditStep::Edit] spellcheck="false"; }
            label { "Description" input name="description" value=(role.description); }
            (grants::form_fields(&role.grants, request, false).await)
        }
    }

    async fn review(&self, request: &PageRequest, stored: Option<&Self>) -> Result<Html, ApiFailure> {
        let policies: Vec<AclLink> = read(request, ApiTarget::new("/v1/acl/policies")).await?;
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

    fn page(&self, request: &PageRequest, _: EditStep, form: Html) -> Content {
        let title = if request.name() == NEW { "Create a role".to_owned() } else { format!("Edit {}", self.0.name) };
        object_page(request, "roles", &title, html! {}, form)
    }
}
