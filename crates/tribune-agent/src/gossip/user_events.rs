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

    fn collect_events(&self) {
        // The lock also keeps the events of concurrent callers in order.
        let mut seen = self.seen_event_ids.lock();
        for event in self.new_events(&mut seen) {
            self.received_events.add_event(event);
        }
    }

    /// Returns the new events that target this node. Each is evaluated once, on arrival, so that an event for a
    /// service does not match a node that starts running it days later.
    fn new_events(&self, seen: &mut BTreeSet<String>) -> Vec<Event> {
        let mut targeted = Vec::new();
        let arrived = self.lan_pool.events();
        let services = self.local_agent.snapshot();
        for event in arrived.iter().filter(|event| !seen.contains(&event.id)) {
            let event = convert_event(event);
            let services = services.services().map(|service| {
                let service = &service.instance;
                (service.name.as_str(), service.tags.iter().map(|tag| tag.as_str()))
            });
            if event.is_for_node(self.node.as_str(), services) {
                targeted.push(event);
            }
        }
        *seen = arrived.iter().map(|event| event.id.clone()).collect();
        targeted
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

#[cfg(test)]
mod tests {
    use tribune_core::{InstanceId, ServiceInstance, ServiceName};

    use super::*;
    use crate::supervisor::fixtures::{LoneLeader, TestLan, eventually, node};

    /// Fires an event, and returns the names of those that the node then collects.
    async fn collect_after(events: &NodeEvents, event: UserEvent) -> Vec<String> {
        let pool = &events.lan_pool;
        let id = pool.fire_event(event).await.unwrap().id;
        eventually("the event arrives", || pool.events().iter().any(|event| event.id == id)).await;
        let collected = events.new_events(&mut events.seen_event_ids.lock());
        collected.iter().map(|event| event.name.to_string()).collect()
    }

    #[tokio::test(start_paused = true)]
    async fn an_event_is_matched_once_against_the_services_at_its_arrival() {
        let leader = LoneLeader::start().await;
        let (local_agent, _tasks) = leader.start_agent().await;
        let mut lan = TestLan::default();
        let events = NodeEvents {
            node: node(1).name,
            lan_pool: lan.start(1, &[]).await,
            local_agent,
            received_events: ReceivedEvents::default(),
            seen_event_ids: Mutex::default(),
        };
        let named = |name: &str| UserEvent::new(name, name, Vec::<u8>::new());
        let for_web = |name: &str| UserEvent { service_filter: "web".to_owned(), ..named(name) };
        assert_eq!(collect_after(&events, named("all")).await, ["all"]);
        assert!(collect_after(&events, UserEvent { node_filter: "n2".to_owned(), ..named("other") }).await.is_empty());
        assert!(collect_after(&events, for_web("early")).await.is_empty());

        let web = ServiceInstance::new(InstanceId::new("web").unwrap(), ServiceName::new("web").unwrap());
        Box::pin(events.local_agent.register_service(web, Vec::new(), false)).await.unwrap();
        assert_eq!(collect_after(&events, for_web("late")).await, ["late"]);
        leader.stop().await;
    }
}
