//! The probes that a leader runs for nodes without an agent.
//!
//! Whoever may register a check chooses the target, so these probes connect only to the allowed networks, never present
//! the server's certificate, and quote no response body.

use std::collections::HashMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures::future::BoxFuture;
use ipnet::IpNet;
use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tokio::time::Instant;
use tracing::debug;
use tribune_core::check::{ExternalProbe, ProbeContact, ProbeObservation, truncate_output};
use tribune_core::{CheckDefinition, CheckKind, FoldedName};

use super::allowed_networks::ProbeNetworks;
use super::dial::{DialRestriction, Dialer};
use super::tls::ProbeTls;
use super::{PROBE_TEXT_BYTES, ProbeCredentials, TIMEOUT_DEFAULT, probe_network};

/// Maximum number of concurrent probes of checks whose last probe ended quickly.
const PROMPT_PROBES_MAX: usize = 256;

/// Maximum number of concurrent probes of slow and new checks. With the default timeout and an interval of ten seconds,
/// about 1,500 checks can hang before any of them is late.
const SLOW_PROBES_MAX: usize = 768;

/// The checks of one node get at most this fraction of a group. A token that may write one node can register any number
/// of checks that hang, and those of other nodes must not queue behind them.
const NODE_SHARE_DIVISOR: usize = 4;

/// Maximum number of concurrent name lookups of each of those two groups. Each occupies a thread.
const LOOKUPS_MAX: usize = 64;

/// Longer timeouts are lowered to this, so that a check cannot occupy its place in a group for good.
const TIMEOUT_MAX: Duration = Duration::from_secs(60);

/// What precedes the data of a GOAWAY frame in an error of `h2`. The target can put anything there.
const GOAWAY_DATA_START: &str = " (b\"";

/// Runs the probes of an [`ExternalMonitor`](tribune_core::check::ExternalMonitor).
pub struct ExternalProber {
    prompt: Arc<ProbeGroup>,
    slow: Arc<ProbeGroup>,
}

/// Probes that share limits, so that checks that hang delay only each other.
struct ProbeGroup {
    tls: ProbeTls,
    probes: Semaphore,
    restriction: DialRestriction,
    node_probes_max: usize,
    /// The limit of each node, which lasts while the node has probes that wait or run.
    node_probes: Mutex<HashMap<FoldedName, Weak<Semaphore>>>,
}

impl ExternalProber {
    /// Creates a prober that connects only to `networks`. Of the `credentials` it uses only the trusted CAs.
    pub fn new(networks: Vec<IpNet>, credentials: ProbeCredentials) -> Self {
        let networks = Arc::new(ProbeNetworks(networks));
        let tls = ProbeTls::new(credentials).without_certificate();
        let group = |probes_max: usize| ProbeGroup {
            tls: tls.clone(),
            probes: Semaphore::new(probes_max),
            restriction: DialRestriction { networks: networks.clone(), lookups: Arc::new(Semaphore::new(LOOKUPS_MAX)) },
            node_probes_max: probes_max / NODE_SHARE_DIVISOR,
            node_probes: Mutex::default(),
        };
        Self { prompt: Arc::new(group(PROMPT_PROBES_MAX)), slow: Arc::new(group(SLOW_PROBES_MAX)) }
    }

    /// Runs one probe. Its timeout starts once its group has room for it and for its lookup.
    pub fn probe(&self, probe: &ExternalProbe) -> BoxFuture<'static, (ProbeObservation, ProbeContact)> {
        let group = if probe.is_prompt { self.prompt.clone() } else { self.slow.clone() };
        let node_probes = group.node_limit(probe.node());
        let spec = probe.spec.clone();
        let kind = probe.kind;
        Box::pin(async move {
            let _permit = node_probes.acquire().await;
            group.run(&spec.definition, kind).await
        })
    }
}

impl ProbeGroup {
    fn node_limit(&self, node: &FoldedName) -> Arc<Semaphore> {
        let mut limits = self.node_probes.lock();
        if let Some(limit) = limits.get(node).and_then(Weak::upgrade) {
            return limit;
        }
        // Sweeping only before the map would grow keeps this cheap.
        if limits.len() == limits.capacity() {
            limits.retain(|_, limit| limit.strong_count() > 0);
        }
        let limit = Arc::new(Semaphore::new(self.node_probes_max));
        limits.insert(node.clone(), Arc::downgrade(&limit));
        limit
    }

    async fn run(&self, definition: &CheckDefinition, kind: CheckKind) -> (ProbeObservation, ProbeContact) {
        let time = definition.timeout.unwrap_or(TIMEOUT_DEFAULT).min(TIMEOUT_MAX);
        let mut reserved_lookup = None;
        // There are at most two attempts, because one with a reserved lookup is not postponed.
        loop {
            let permit = self.probes.acquire().await;
            let dialer = Dialer::restricted(self.restriction.clone(), reserved_lookup);
            let start = Instant::now();
            // Boxed here, so that a probe that is still waiting takes little memory.
            let result = Box::pin(probe_network(definition, kind, &dialer, &self.tls, 0, time)).await;
            if !dialer.is_postponed() {
                let output = result.output.split(GOAWAY_DATA_START).next().unwrap_or_default();
                let output = truncate_output(output.trim_end_matches(" Output: "), PROBE_TEXT_BYTES);
                let seen =
                    ProbeObservation { status: result.status, output: Arc::from(&*output), took: start.elapsed() };
                return (seen, dialer.contact());
            }

            debug!("postponing an external check until the resolver has room for its lookup");
            // Probes of IP addresses must not wait for the resolver.
            drop(permit);
            reserved_lookup = self.restriction.lookups.clone().acquire_owned().await.ok();
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;
    use tribune_core::HealthStatus;

    use super::*;

    #[tokio::test]
    async fn waiting_for_the_lookups_of_others_is_no_failure() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let tcp = format!("localhost:{}", listener.local_addr().unwrap().port()).into();
        let definition = CheckDefinition { tcp, ..CheckDefinition::default() };
        let group = ExternalProber::new(vec!["127.0.0.1/32".parse().unwrap()], ProbeCredentials::default()).slow;
        let hanging = group.restriction.lookups.acquire_many(LOOKUPS_MAX as u32).await.unwrap();

        let mut probing = Box::pin(group.run(&definition, CheckKind::Tcp));
        tokio::time::pause();
        for _ in 0..3 {
            assert!(probing.as_mut().now_or_never().is_none());
            tokio::time::advance(TIMEOUT_MAX).await;
        }
        tokio::time::resume();
        assert_eq!(group.probes.available_permits(), SLOW_PROBES_MAX);

        drop(hanging);
        assert_eq!(probing.await.0.status, HealthStatus::Passing);
    }
}
