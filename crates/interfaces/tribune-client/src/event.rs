//! User events: `/v1/event/…`.

use bytes::Bytes;

pub use tribune_api::event::EventBody;

use crate::api_query::ApiQuery;
use crate::client::Client;
use crate::error::Error;
use crate::request::ApiRequest;

/// Lists the events that the agent has received, oldest first, optionally filtered by name.
pub fn list(name: Option<&str>) -> ApiQuery<Vec<EventBody>> {
    ApiQuery::new(ApiRequest::get(&["event", "list"]).with_optional("name", name))
}

/// Regular expressions that select an event's target nodes. An empty expression matches all.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct EventFilters<'a> {
    /// Matches node names.
    pub node: &'a str,
    /// Matches the names of a node's services.
    pub service: &'a str,
    /// Matches the tags of the matched service.
    pub tag: &'a str,
}

impl Client {
    /// Sends an event to all agents of a datacenter and returns its ID.
    pub async fn fire_event(
        &self,
        name: &str,
        payload: Bytes,
        filters: EventFilters<'_>,
        datacenter: Option<&str>,
    ) -> Result<String, Error> {
        let mut request = ApiRequest::put(&["event", "fire", name]).with_body(payload);
        for (key, value) in [("node", filters.node), ("service", filters.service), ("tag", filters.tag)] {
            request = request.with_optional(key, Some(value).filter(|value| !value.is_empty()));
        }
        Ok(self.send_change_and_decode::<EventBody>(&request.in_datacenter(datacenter)).await?.id)
    }
}
