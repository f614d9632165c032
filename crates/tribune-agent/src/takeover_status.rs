//! Whether Consul or Tribune is in charge during a migration. `takeover.rs` assembles the migration itself.

use std::sync::Arc;

use tribune_api::takeover::TakeoverRoute;
use tribune_core::takeover::ActiveRegistry;
use tribune_takeover::TakeoverParticipant;

/// Reads this agent's route. The default is that of an agent without a `takeover` block.
#[derive(Clone, Default)]
pub(crate) struct TakeoverStatus(pub(crate) Option<Arc<TakeoverParticipant>>);

impl TakeoverStatus {
    /// Returns whether Consul serves this agent's requests.
    pub(crate) fn is_proxying(&self) -> bool {
        self.route() == Some(TakeoverRoute::open(ActiveRegistry::Consul))
    }

    /// Returns whether Consul is in charge, even if requests are held. Tribune may then lack every token.
    pub(crate) fn is_idle(&self) -> bool {
        self.route().is_some_and(|route| route.registry == ActiveRegistry::Consul)
    }

    pub(crate) fn record_gauges(&self) {
        if let Some(TakeoverRoute { registry, paused, .. }) = self.route() {
            metrics::gauge!("tribune.takeover.proxying").set(f64::from(u8::from(registry == ActiveRegistry::Consul)));
            metrics::gauge!("tribune.takeover.paused").set(f64::from(u8::from(paused)));
        }
    }

    fn route(&self) -> Option<TakeoverRoute> {
        self.0.as_ref().map(|participant| participant.route())
    }
}
