//! User events: sending them by gossip, and collecting those that concern this node for the API.

use futures::future::BoxFuture;
use tribune_core::event::Event;
use tribune_gossip::UserEvent;
use tribune_http::{OperationError, ReceivedEvents, UserEvents};

use super::RunningNode;
use super::operator::host_error;

impl UserEvents for RunningNode {
    fn fire_event(&self, event: Event) -> BoxFuture<'_, Result<Event, OperationError>> {
        Box::pin(async move {
            let mut sent = UserEvent::new(event.id.as_str(), event.name.as_str(), event.payload.clone());
            sent.node_filter.clone_from(&event.node_filter);
            sent.service_filter.clone_from(&event.service_filter);
            sent.tag_filter.clone_from(&event.tag_filter);
            let sent = self.parts.lan_pool.fire_event(sent).await.map_err(host_error)?;
            self.collect_events();
            Ok(Event { ltime: sent.lamport_time, ..event })
        })
    }

    fn received_events(&self) -> &ReceivedEvents {
        &self.received_events
    }
}

impl RunningNode {
    /// Collects events until the pool ends.
    pub(crate) async fn follow_events(&self) {
        let mut changes = self.parts.lan_pool.event_changes();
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
        let arrived = self.parts.lan_pool.events();
        let services = self.parts.local_agent.snapshot();
        for event in arrived.iter().filter(|event| !seen.contains(&event.id)) {
            let event = convert_event(event);
            let services = services.services().map(|service| {
                let service = &service.instance;
                (service.name.as_str(), service.tags.iter().map(|tag| tag.as_str()))
            });
            if event.is_for_node(self.record.name.as_str(), services) {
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
