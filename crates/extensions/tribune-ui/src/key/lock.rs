//! The holder of a key's lock, and the warning before an action that ends the lock.

use jiff::Timestamp;
use maud::{Html, html};
use tribune_api::kv::KvPair;
use tribune_api::session::SessionEntry;

use crate::api::ApiTarget;
use crate::components::{Condition, lasting};
use crate::locks::session_node;
use crate::page_request::PageRequest;

/// What the deletion of a locked key leads to.
pub(crate) const LOST_LOCK_EFFECT: &str = "another program can then take the lock while its holder is still at work";

/// The session that holds a key. Only its ID is known if the user may not read it.
#[derive(Debug)]
pub(super) struct KeyLockHolder(SessionEntry);

impl KeyLockHolder {
    /// Returns `None` unless the key is locked.
    pub(super) async fn find(request: &PageRequest, entry: &KvPair) -> Option<Self> {
        if entry.session.is_empty() {
            return None;
        }
        let path = ApiTarget::new("/v1/session/info").segment(&entry.session);
        let session = request.api.get_or_default::<Vec<SessionEntry>>(path).await.pop().unwrap_or_default();
        Some(Self(SessionEntry { id: entry.session.clone(), ..session }))
    }

    /// Renders the notice on the key's page.
    pub(super) fn notice(&self, request: &PageRequest, since: Option<Timestamp>) -> Html {
        html! {
            p.notice role="note" {
                strong { "Locked" }
                @if let Some(since) = since { " for " (lasting(since, request.now)) }
                (self.identity(request))
            }
        }
    }

    /// Renders the warning in a form. `action` is the subject of a sentence, such as "Deleting".
    pub(super) fn warning(&self, request: &PageRequest, action: &str) -> Html {
        html! {
            p.notice.warn role="alert" {
                (Condition::Warning.sign()) strong { "This key is locked" } (self.identity(request)) ". "
                (action) " it ends the lock: " (LOST_LOCK_EFFECT) "."
            }
        }
    }

    fn identity(&self, request: &PageRequest) -> Html {
        let SessionEntry { id, node, name, .. } = &self.0;
        html! {
            @if !node.is_empty() { " by " (session_node(request, node)) }
            @if !name.is_empty() { " as " (name) }
            ", session " code { (id) }
        }
    }
}
