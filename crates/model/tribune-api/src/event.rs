//! Bodies of `/v1/event/…`.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde::{Deserialize, Serialize};
use tribune_core::event;

/// A user event, as fired and listed.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct EventBody {
    /// Event ID.
    #[serde(rename = "ID")]
    pub id: String,
    /// Event name.
    pub name: String,
    /// The payload in base64; `null` when it is empty.
    pub payload: Option<String>,
    /// Restricts the event to nodes whose name matches.
    pub node_filter: String,
    /// Restricts the event to nodes with a service whose name matches.
    pub service_filter: String,
    /// Further restricts the event to services with a matching tag.
    pub tag_filter: String,
    /// The version of the format.
    pub version: u32,
    /// Lamport time at which the event was fired; zero in the response to the sender.
    #[serde(rename = "LTime")]
    pub ltime: u64,
}

impl From<&event::Event> for EventBody {
    fn from(event: &event::Event) -> Self {
        Self {
            id: event.id.to_string(),
            name: event.name.to_string(),
            payload: (!event.payload.is_empty()).then(|| STANDARD.encode(&event.payload)),
            node_filter: event.node_filter.clone(),
            service_filter: event.service_filter.clone(),
            tag_filter: event.tag_filter.clone(),
            version: 1,
            ltime: event.ltime,
        }
    }
}
