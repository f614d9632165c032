//! Hides the user events that Consul's agent received before an `undo`.
//!
//! A watch delivers every listed event unless it finds the last one that it has seen. After an `undo`, that one is
//! Tribune's, so the watch would run its handler for all of Consul's events again. Consul's list cannot be cleared,
//! and the agent's own tokens may not read it, so it is read with the token of each watcher.
//!
//! The IDs need not survive a restart. Before an `undo`, they are read again when the watch reconnects. After it, the
//! watch has Consul's index, by which it finds the last old event.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::extract::Request;
use axum::response::{IntoResponse, Response};
use http::StatusCode;
use http::header::CONTENT_LENGTH;
use parking_lot::Mutex;
use tokio::sync::{Semaphore, watch};
use tokio::task::JoinHandle;
use tokio::time::timeout;
use tracing::debug;
use tribune_api::event::EventBody;
use tribune_api::takeover::TakeoverRoute;
use tribune_core::event::EVENTS_MAX;
use tribune_net::collect_body;

use crate::consul_api::ConsulApi;

/// Timeout for reading the list of the Consul agent on this host.
const LIST_TIMEOUT: Duration = Duration::from_secs(1);

/// Maximum number of concurrent reads, which limits the connections to an agent that hangs.
const READS_MAX: usize = 16;

/// Maximum size of that list, in bytes. An event must fit into a gossip message.
const LIST_BYTES_MAX: usize = 4 << 20;

/// Maximum number of IDs. Watchers report Consul's events out of order, so this is more than Consul retains.
const IDS_MAX: usize = 2 * EVENTS_MAX;

/// The IDs of the events that Consul's agent has listed while it was idle.
#[derive(Clone)]
pub(crate) struct OldEvents {
    ids: Arc<Mutex<VecDeque<String>>>,
    reads: Arc<Semaphore>,
}

impl Default for OldEvents {
    fn default() -> Self {
        Self { ids: Arc::default(), reads: Arc::new(Semaphore::new(READS_MAX)) }
    }
}

impl OldEvents {
    /// Asks the idle Consul which events it lists for `request`, in a task, so that no client waits for it.
    pub(crate) fn spawn_read(
        &self,
        consul: ConsulApi,
        request: Request,
        mut routes: watch::Receiver<TakeoverRoute>,
    ) -> JoinHandle<()> {
        let old = self.clone();
        let read = Box::pin(async move {
            let _permit = old.reads.acquire().await;
            // An agent that is down has lost its events.
            let Ok(response) = consul.forward(request).await else { return };
            old.remember(response).await;
        });
        tokio::spawn(async move {
            // After an `undo`, the response could contain new events.
            tokio::select! {
                biased;
                _ = routes.changed() => {}
                _ = timeout(LIST_TIMEOUT, read) => {}
            }
        })
    }

    /// Remembers the events in a response of the idle Consul.
    async fn remember(&self, response: Response) {
        let events = read_events(response.into_body()).await.unwrap_or_default();
        let mut ids = self.ids.lock();
        for event in events {
            if !ids.contains(&event.id) {
                ids.push_front(event.id);
            }
        }
        ids.truncate(IDS_MAX);
    }

    /// Removes the remembered events from a response. Its index stays, so that the next query blocks in Consul.
    pub(crate) async fn hide(&self, response: Response) -> Response {
        if response.status() != StatusCode::OK || self.ids.lock().is_empty() {
            return response;
        }
        let (mut head, body) = response.into_parts();
        let Some(mut events) = read_events(body).await else {
            return (StatusCode::INTERNAL_SERVER_ERROR, "cannot read Consul's list of events").into_response();
        };
        let listed = events.len();
        events.retain(|event| !self.ids.lock().contains(&event.id));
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
    use crate::consul_api::ConsulEndpoint;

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

    #[tokio::test(start_paused = true)]
    async fn a_read_of_a_hung_consul_ends_with_the_route() {
        let hung = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let url = format!("http://{}", hung.local_addr().unwrap()).parse().unwrap();
        let consul = ConsulApi::new(&ConsulEndpoint { url, tls: tribune_client::ClientTls::default() }).unwrap();
        let (route, routes) = watch::channel(TakeoverRoute::default());
        let read = OldEvents::default().spawn_read(consul, Request::new(Body::empty()), routes);
        route.send_modify(|route| route.paused = true);
        timeout(LIST_TIMEOUT / 2, read).await.unwrap().unwrap();
    }
}
