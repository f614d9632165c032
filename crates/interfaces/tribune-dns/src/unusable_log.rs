//! The log of registrations that DNS cannot serve as they are.

use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tracing::warn;
use tribune_core::LogThrottle;
use tribune_core::dns::UnusableRegistration;

/// The interval in which a registration is logged at most once.
const INTERVAL: Duration = Duration::from_secs(600);
/// Maximum number of registrations that are logged per interval.
const REGISTRATIONS_MAX: usize = 32;

/// Logs unusable registrations at a limited rate.
pub(crate) struct UnusableRegistrationLog(Mutex<LogThrottle<Instant, UnusableRegistration>>);

impl UnusableRegistrationLog {
    pub(crate) fn new() -> Self {
        Self(Mutex::new(LogThrottle::new(INTERVAL, 1, REGISTRATIONS_MAX)))
    }

    pub(crate) fn report(&self, registrations: &[UnusableRegistration]) {
        for registration in registrations.iter().take(REGISTRATIONS_MAX) {
            if self.0.lock().admit(registration.clone(), Instant::now()).is_none() {
                continue;
            }
            let dc = registration.datacenter.as_str();
            let node = registration.node.as_str();
            let instance = registration.instance.as_ref().map(|id| id.as_str());
            match registration.address.as_deref() {
                Some(address) => {
                    warn!(dc, node, instance, address, "omitting address from DNS: not an IP address or a host name");
                }
                None => warn!(dc, node, instance, "using an .addr name in DNS: the node's name is not a host name"),
            }
        }
    }
}
