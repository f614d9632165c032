//! User events: sending them by gossip, and collecting those that concern this node for the API.

use std::collections::BTreeSet;
use std::sync::Arc;

use futures::future::BoxFuture;
use parking_lot::Mutex;
use tribune_core::NodeName;
use tribune_core::event::Event;
use tribune_gossip::{GossipPool, UserEvent};
use tribune_http::{OperationError, ReceivedEvents, UserEvents};
use tribune_local::LocalAgent;

/// The user events of this node.
pub(crate) struct NodeEvents {
    pub(crate) node: NodeName,
    pub(crate) lan_pool: GossipPool,
    pub(crate) local_agent: LocalAgent,
    /// The events that have arrived and concern this node.
    pub(crate) received_events: ReceivedEvents,
    /// The IDs of the pool's events that were already checked, whether they concern this node or not.
    pub(crate) seen_event_ids: Mutex<BTreeSet<String>>,
}

impl UserEvents for NodeEvents {
    fn fire_event(&self, event: Event) -> BoxFuture<'_, Result<Event, OperationError>> {
        Box::pin(async move {
            let mut sent = UserEvent::new(event.id.as_str(), event.name.as_str(), event.payload.clone());
            sent.node_filter.clone_from(&event.node_filter);
            sent.service_filter.clone_from(&event.service_filter);
            sent.tag_filter.clone_from(&event.tag_filter);
            let sent = self.lan_pool.fire_event(sent).await;
            let sent = sent.map_err(|error| OperationError::Failed(error.to_string()))?;
            self.collect_events();
            Ok(Event { ltime: sent.lamport_time, ..event })
        })
    }

    fn received_events(&self) -> &ReceivedEvents {
        &self.received_events
    }
}

impl NodeEvents {
    /// Collects events until the pool ends.
    pub(crate) async fn run(self: Arc<Self>) {
        let mut changes = self.lan_pool.event_changes();
        loop {
            self.collect_events();
            if changes.changed().await.is_err() {
                return;
            }
        }
    }

    /// Collects the new events that target this node. Each is evaluated once, on arrival, so that an event for a
    /// service does not match a node that starts running it days later.
    fn collect_events(&self) {
        let mut seen = self.seen_event_ids.lock();
        let arrived = self.lan_pool.events();
        let services = self.local_agent.snapshot();
        for event in arrived.iter().filter(|event| !seen.contains(&event.id)) {
            let event = convert_event(event);
            let services = services.services().map(|service| {
                let service = &service.instance;
                (service.name.as_str(), service.tags.iter().map(|tag| tag.as_str()))
            });
            if event.is_for_node(self.node.as_str(), services) {
                self.received_events.add_event(event);
            }
        }
        *seen = arrived.iter().map(|event| event.id.clone()).collect();
    }
}

fn convert_event(event: &UserEvent) -> Event {
    Event {
        id: event.id.as_str().into(),
        name: event.name.as_str().into(),
        payload: event.payload.clone(),
        node_filter: event.node_filter.clone(),
        service_filter: event.service_filter.clone(),
        tag_filter: event.tag_filter.clone(),
        ltime: event.lamport_time,
    }
}
