//! Hides the user events that Consul's agent received before an `undo`.
//!
//! A watch delivers every listed event unless it finds the last one that it has seen. After an `undo`, that one is
//! Tribune's, so the watch would run its handler for all of Consul's events again. Consul's list cannot be cleared,
//! and the agent's own tokens may not read it, so it is read with the token of each watcher.

use std::collections::VecDeque;
use std::time::Duration;

use axum::body::Body;
use axum::response::{IntoResponse, Response};
use http::StatusCode;
use http::header::CONTENT_LENGTH;
use parking_lot::Mutex;
use tracing::debug;
use tribune_api::event::EventBody;
use tribune_core::event::EVENTS_MAX;
use tribune_net::collect_body;

/// Timeout for reading the list of the Consul agent on this host.
pub(crate) const LIST_TIMEOUT: Duration = Duration::from_secs(1);

/// Maximum size of that list, in bytes. An event must fit into a gossip message.
const LIST_BYTES_MAX: usize = 4 << 20;

/// Maximum number of IDs. Watchers report Consul's events out of order, so this is more than Consul retains.
const IDS_MAX: usize = 2 * EVENTS_MAX;

/// The IDs of the events that Consul's agent has listed while it was idle.
#[derive(Default)]
pub(crate) struct OldEvents(Mutex<VecDeque<String>>);

impl OldEvents {
    /// Remembers the events in a response of the idle Consul.
    pub(crate) async fn remember(&self, response: Response) {
        let events = read_events(response.into_body()).await.unwrap_or_default();
        let mut ids = self.0.lock();
        for event in events {
            if !ids.contains(&event.id) {
                ids.push_front(event.id);
            }
        }
        ids.truncate(IDS_MAX);
    }

    /// Removes the remembered events from a response. Its index stays, so that the next query blocks in Consul.
    pub(crate) async fn hide(&self, response: Response) -> Response {
        if response.status() != StatusCode::OK || self.0.lock().is_empty() {
            return response;
        }
        let (mut head, body) = response.into_parts();
        let Some(mut events) = read_events(body).await else {
            return (StatusCode::INTERNAL_SERVER_ERROR, "cannot read Consul's list of events").into_response();
        };
        let listed = events.len();
        events.retain(|event| !self.0.lock().contains(&event.id));
        debug!(count = listed - events.len(), "hiding the user events from before the undo");
        head.headers.remove(CONTENT_LENGTH);
        Response::from_parts(head, serde_json::to_vec(&events).unwrap_or_default().into())
    }
}

async fn read_events(body: Body) -> Option<Vec<EventBody>> {
    serde_json::from_slice(&collect_body(body, LIST_BYTES_MAX, LIST_TIMEOUT).await.ok()?).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_events_of_the_idle_consul_are_hidden() {
        let old = OldEvents::default();
        old.remember(r#"[{"ID": "a"}]"#.into_response()).await;
        old.remember(r#"[{"ID": "b"}]"#.into_response()).await;

        let listed = ([("x-consul-index", "7")], r#"[{"ID": "a"}, {"ID": "b"}, {"ID": "c"}]"#);
        let shown = old.hide(listed.into_response()).await;
        assert_eq!(shown.headers()["x-consul-index"], "7");
        let expected = EventBody { id: "c".to_owned(), ..EventBody::default() };
        assert_eq!(read_events(shown.into_body()).await, Some(vec![expected]));
        assert_eq!(old.hide(StatusCode::FORBIDDEN.into_response()).await.status(), StatusCode::FORBIDDEN);
    }
}
