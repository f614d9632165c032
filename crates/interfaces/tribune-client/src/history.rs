//! Queries for a datacenter's change history, and the purge of its values.

use std::time::Duration;

pub use tribune_api::history::{
    AuthorBody, ChangeAction, FieldChangeBody, HistoryBody, HistoryGoneBody, HistoryPurgeBody, PastChangeBody,
    PastChangeKind, StatusSinceBody, WithheldReason,
};
use tribune_core::KeySelection;

use crate::api_query::ApiQuery;
use crate::request::ApiRequest;
use crate::{Client, Error};

/// A filter on the history. All conditions that are set must match.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct HistorySelection {
    /// Changes of the instances of this service, and of their checks.
    pub service: Option<String>,
    /// Changes on this node.
    pub node: Option<String>,
    /// Changes of this key.
    pub key: Option<String>,
    /// Changes of all keys that begin with this.
    pub prefix: Option<String>,
    /// Comma-separated kinds of change: `check`, `key`, ….
    pub kind: Option<String>,
    /// Excludes changes older than this time (RFC 3339), date or duration (`1h30m`, `7d`).
    pub since: Option<String>,
    /// Changes requested with the token that has this accessor ID, by this person (`NAME`, `METHOD:NAME` or
    /// `METHOD:SUBJECT`), or with `any` by any client. Requires `acl:read`.
    pub author: Option<String>,
}

impl HistorySelection {
    fn request(&self) -> ApiRequest {
        ApiRequest::get(&["tribune", "history"])
            .with_optional("service", self.service.as_deref())
            .with_optional("node", self.node.as_deref())
            .with_optional("key", self.key.as_deref())
            .with_optional("prefix", self.prefix.as_deref())
            .with_optional("kind", self.kind.as_deref())
            .with_optional("since", self.since.as_deref())
            .with_optional("author", self.author.as_deref())
    }

    /// Lists the latest changes, newest first. To page back, pass the `older` cursor of a previous response as
    /// `before`.
    pub fn newest(&self, limit: usize, before: Option<&str>) -> ApiQuery<HistoryBody> {
        let request = self.request().with_parameter("reverse", "").with_parameter("limit", limit.to_string());
        ApiQuery::new(request.with_optional("before", before))
    }

    /// Lists the changes after the cursor of a previous response, oldest first. Blocks for up to `wait` if there are
    /// none.
    pub fn after(&self, cursor: &str, wait: Duration) -> ApiQuery<HistoryBody> {
        let mut request = self.request().with_parameter("after", cursor);
        if !wait.is_zero() {
            request = request.with_parameter("wait", format!("{}ms", wait.as_millis()));
            request.extra_timeout = wait + wait / 16;
        }
        ApiQuery::new(request)
    }
}

/// Lists the time of the last status change for each non-passing check, or for every check of `service`.
pub fn status_since(service: Option<&str>) -> ApiQuery<Vec<StatusSinceBody>> {
    ApiQuery::new(ApiRequest::get(&["tribune", "since"]).with_optional("service", service))
}

impl Client {
    /// Removes the values of `keys` from the history of this or another datacenter. Requires `key:write` on all of them.
    pub async fn purge_history(
        &self,
        keys: &KeySelection,
        datacenter: Option<&str>,
    ) -> Result<HistoryPurgeBody, Error> {
        let parameter = match keys {
            KeySelection::One(_) => "key",
            KeySelection::Below(_) => "prefix",
        };
        let request = ApiRequest::put(&["tribune", "history", "purge"]).with_parameter(parameter, keys.as_str());
        self.send_change_and_decode(&request.in_datacenter(datacenter)).await
    }
}
