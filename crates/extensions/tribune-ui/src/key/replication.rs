//! Tells the key pages that a key or a folder is a read-only copy of another datacenter's.

use maud::{Html, html};
use tribune_api::kv_replication::{KvCopyBody, KvReplicationBody};

use crate::api::ApiTarget;
use crate::page_request::PageRequest;

/// Returns the copies in the page's datacenter. If they cannot be found out, the servers still refuse a write.
pub(crate) async fn list_copies(request: &PageRequest) -> Vec<KvCopyBody> {
    let listed: KvReplicationBody = request.api.get_or_default(ApiTarget::new("/v1/tribune/kv-replication")).await;
    listed.copies
}

/// Returns the copy that contains `name`.
pub(crate) async fn find_copy(request: &PageRequest, name: &str) -> Option<KvCopyBody> {
    list_copies(request).await.into_iter().find(|copy| name.starts_with(&copy.prefix))
}

/// Renders the source and the lag, with a link to where `name` can be changed.
pub(crate) fn copy_notice(request: &PageRequest, copy: &KvCopyBody, name: &str) -> Html {
    html! {
        p.notice.warn[copy.failure.is_some() || copy.is_behind] role="note" {
            strong { "Read-only." } " " code { (copy.prefix) } " is a copy of "
            a href=(request.link_below_in(&copy.from, "kv", name)) { (copy.from) } ": " (copy.describe_state())
            @if let Some(reason) = copy.describe_failure() { ", because " (reason) }
            "."
        }
    }
}
