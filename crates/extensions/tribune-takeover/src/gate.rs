//! The gate that every client request passes. It names the registry in charge, and counts the writes in flight.

use http::Method;
use tokio::sync::watch;
use tribune_api::takeover::TakeoverRoute;
use tribune_core::takeover::ActiveRegistry;

/// The route of this agent's requests.
pub(crate) struct RequestGate {
    route: watch::Sender<TakeoverRoute>,
    writes: watch::Sender<usize>,
}

/// The permission to send one write. A pause waits until it is dropped.
pub(crate) struct AdmittedWrite<'a>(&'a RequestGate);

impl Drop for AdmittedWrite<'_> {
    fn drop(&mut self) {
        self.0.writes.send_modify(|writes| *writes -= 1);
    }
}

impl RequestGate {
    pub(crate) fn new(route: TakeoverRoute) -> Self {
        Self { route: watch::Sender::new(route), writes: watch::Sender::new(0) }
    }

    pub(crate) fn route(&self) -> TakeoverRoute {
        *self.route.borrow()
    }

    pub(crate) fn writes_in_flight(&self) -> usize {
        *self.writes.borrow()
    }

    pub(crate) fn set_route(&self, route: TakeoverRoute) {
        self.route.send_if_modified(|current| std::mem::replace(current, route) != route);
    }

    /// Waits until the route satisfies `condition`. Returns it with a receiver that sees only later changes.
    pub(crate) async fn wait_for(
        &self,
        condition: impl Fn(&TakeoverRoute) -> bool,
    ) -> (ActiveRegistry, watch::Receiver<TakeoverRoute>) {
        let mut routes = self.route.subscribe();
        // `self` owns the sender, so the channel cannot close.
        let registry = routes.wait_for(condition).await.map(|route| route.registry).unwrap_or_default();
        (registry, routes)
    }

    /// Waits until requests are not held, and returns the registry that a write must go to.
    pub(crate) async fn admit_write(&self) -> (ActiveRegistry, AdmittedWrite<'_>) {
        loop {
            if let Some(admission) = self.try_admit_write() {
                return admission;
            }
            self.wait_for(|route| !route.paused).await;
        }
    }

    /// Like [`Self::admit_write`], but returns `None` while requests are held.
    pub(crate) fn try_admit_write(&self) -> Option<(ActiveRegistry, AdmittedWrite<'_>)> {
        // Count first. A pause that begins later then waits for this write, and an earlier one is seen below.
        self.writes.send_modify(|writes| *writes += 1);
        let admitted = AdmittedWrite(self);
        let route = self.route();
        (!route.paused).then_some((route.registry, admitted))
    }

    /// Holds new requests, and returns once all admitted writes have ended.
    pub(crate) async fn pause(&self) {
        self.set_route(TakeoverRoute { paused: true, ..self.route() });
        let _ = self.writes.subscribe().wait_for(|writes| *writes == 0).await;
    }
}

/// Returns whether a request has no effect, so that it may be abandoned and sent again.
pub(crate) fn is_read(method: &Method) -> bool {
    [Method::GET, Method::HEAD, Method::OPTIONS].contains(method)
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures::poll;

    use super::*;

    #[tokio::test]
    async fn a_pause_waits_for_earlier_writes_and_holds_later_ones() {
        let gate = RequestGate::new(TakeoverRoute::default());
        let (registry, earlier) = gate.admit_write().await;
        assert_eq!(registry, ActiveRegistry::Consul);
        let mut pause = pin!(gate.pause());
        let mut later = pin!(gate.admit_write());
        assert!(poll!(&mut pause).is_pending() && poll!(&mut later).is_pending());
        drop(earlier);
        assert!(poll!(&mut pause).is_ready() && poll!(&mut later).is_pending());
        gate.set_route(TakeoverRoute::open(ActiveRegistry::Tribune));
        assert_eq!(later.await.0, ActiveRegistry::Tribune);
    }
}
