//! The probes that a leader runs for nodes without an agent.
//!
//! Whoever may register a check chooses the target, so these probes connect only to the allowed networks, never present
//! the server's certificate, and quote no response body.

use std::collections::HashMap;
use std::future::ready;
use std::pin::pin;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures::future::{BoxFuture, Either, select};
use ipnet::IpNet;
use parking_lot::Mutex;
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::Instant;
use tracing::debug;
use tribune_core::check::{ExternalProbe, ProbeContact, ProbeLane, ProbeObservation, SecondOpinion, truncate_output};
use tribune_core::{CheckDefinition, CheckKind, FoldedName, HealthStatus};

use super::allowed_networks::ProbeNetworks;
use super::dial::{DialRestriction, Dialer};
use super::tls::ProbeTls;
use super::{PROBE_TEXT_BYTES, ProbeCredentials, TIMEOUT_DEFAULT, probe_network};

/// Maximum number of concurrent probes of checks whose last probe ended quickly.
const PROMPT_PROBES_MAX: usize = 256;

/// Maximum number of concurrent probes in each of the other two lanes. With the default timeout and an interval of ten
/// seconds, about 1,500 checks can hang before any of them is late.
const SLOW_PROBES_MAX: usize = 512;

/// Maximum number of concurrent name lookups of each lane. Each occupies a thread. One service on one node can use
/// half of them.
const LOOKUPS_MAX: usize = 128;

/// Longer timeouts are lowered to this, so that a check cannot occupy its place in a group for good.
const TIMEOUT_MAX: Duration = Duration::from_secs(60);

/// What precedes the data of a GOAWAY frame in an error of `h2`. The target can put anything there.
const GOAWAY_DATA_START: &str = " (b\"";

/// Runs the probes of an [`ExternalMonitor`](tribune_core::check::ExternalMonitor).
pub struct ExternalProber {
    prompt: Arc<ProbeGroup>,
    slowed: Arc<ProbeGroup>,
    unproven: Arc<ProbeGroup>,
}

/// The limits of one [`ProbeLane`].
struct ProbeGroup {
    tls: ProbeTls,
    probes: Semaphore,
    probes_max: usize,
    restriction: DialRestriction,
    /// The limit of each share, which lasts while it has probes that wait or run.
    shares: Mutex<HashMap<ProbeShare, Weak<Semaphore>>>,
}

/// Checks that together get only a part of a lane. A token that may write one node or one service can register any
/// number of checks that hang, and those of its neighbors must not queue behind them.
#[derive(Clone, PartialEq, Eq, Hash)]
enum ProbeShare {
    /// The checks of one service on one node, or else those of the node itself.
    OnNode {
        node: FoldedName,
        service: Option<FoldedName>,
    },
    Service(FoldedName),
    Node(FoldedName),
}

impl ExternalProber {
    /// Creates a prober that connects only to `networks`. Of the `credentials` it uses only the trusted CAs.
    pub fn new(networks: Vec<IpNet>, credentials: ProbeCredentials) -> Self {
        let networks = Arc::new(ProbeNetworks(networks));
        let tls = ProbeTls::new(credentials).without_certificate();
        let group = |probes_max: usize| {
            let lookups = Arc::new(Semaphore::new(LOOKUPS_MAX));
            Arc::new(ProbeGroup {
                tls: tls.clone(),
                probes: Semaphore::new(probes_max),
                probes_max,
                restriction: DialRestriction { networks: networks.clone(), lookups },
                shares: Mutex::default(),
            })
        };
        Self { prompt: group(PROMPT_PROBES_MAX), slowed: group(SLOW_PROBES_MAX), unproven: group(SLOW_PROBES_MAX) }
    }

    /// Returns the timeout of a probe.
    pub fn timeout(probe: &ExternalProbe) -> Duration {
        timeout_of(&probe.spec.definition)
    }

    /// Runs one probe. Its timeout starts once its lane has room for it and for its lookup.
    pub fn probe(&self, probe: &ExternalProbe) -> BoxFuture<'static, (ProbeObservation, ProbeContact)> {
        let probing = self.probe_with_opinions(probe, Box::pin(ready(None)));
        Box::pin(async move {
            let (seen, contact, _) = probing.await;
            (seen, contact)
        })
    }

    /// Like [`Self::probe`], and runs `opinions` from the same moment, so that the same limits apply to the requests to
    /// other servers. Waits for them only if the probe fails.
    pub fn probe_with_opinions(
        &self,
        probe: &ExternalProbe,
        opinions: BoxFuture<'static, Option<Vec<SecondOpinion>>>,
    ) -> BoxFuture<'static, (ProbeObservation, ProbeContact, Option<Vec<SecondOpinion>>)> {
        let group = match probe.lane {
            ProbeLane::Prompt => self.prompt.clone(),
            ProbeLane::Slowed => self.slowed.clone(),
            ProbeLane::Unproven => self.unproven.clone(),
        };
        let limits: Vec<_> = ProbeShare::all_of(probe).into_iter().map(|share| group.limit_of(share)).collect();
        let spec = probe.spec.clone();
        let kind = probe.kind;
        Box::pin(async move {
            let mut shares = Vec::new();
            for limit in limits {
                shares.push(limit.acquire_owned().await);
            }
            let permit = group.probes.acquire().await.ok();
            let own = pin!(group.run(&spec.definition, kind, permit));
            match select(opinions, own).await {
                Either::Left((opinions, own)) => {
                    let (seen, contact) = own.await;
                    (seen, contact, opinions)
                }
                Either::Right(((seen, contact), opinions)) if seen.status == HealthStatus::Critical => {
                    (seen, contact, opinions.await)
                }
                Either::Right(((seen, contact), _)) => (seen, contact, None),
            }
        })
    }
}

impl ProbeShare {
    /// Lists the narrowest first, so that a probe that waits for it holds nothing that a neighbor needs.
    fn all_of(probe: &ExternalProbe) -> Vec<Self> {
        let mut shares = vec![Self::OnNode { node: probe.node().clone(), service: probe.service().cloned() }];
        shares.extend(probe.service().cloned().map(Self::Service));
        shares.push(Self::Node(probe.node().clone()));
        shares
    }

    /// Returns the fraction of a lane that the share gets. A service gets the most, because all of its many instances
    /// can fail at once.
    fn divisor(&self) -> usize {
        match self {
            Self::OnNode { .. } => 8,
            Self::Node(_) => 4,
            Self::Service(_) => 2,
        }
    }
}

impl ProbeGroup {
    fn limit_of(&self, share: ProbeShare) -> Arc<Semaphore> {
        let mut limits = self.shares.lock();
        if let Some(limit) = limits.get(&share).and_then(Weak::upgrade) {
            return limit;
        }
        // Sweeping only before the map would grow keeps this cheap.
        if limits.len() == limits.capacity() {
            limits.retain(|_, limit| limit.strong_count() > 0);
        }
        let limit = Arc::new(Semaphore::new(self.probes_max / share.divisor()));
        limits.insert(share, Arc::downgrade(&limit));
        limit
    }

    /// Runs a probe that has its `permit` for this lane.
    async fn run<'a>(
        &'a self,
        definition: &CheckDefinition,
        kind: CheckKind,
        mut permit: Option<SemaphorePermit<'a>>,
    ) -> (ProbeObservation, ProbeContact) {
        let time = timeout_of(definition);
        let mut reserved_lookup = None;
        // There are at most two attempts, because one with a reserved lookup is not postponed.
        loop {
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
            permit = self.probes.acquire().await.ok();
        }
    }
}

fn timeout_of(definition: &CheckDefinition) -> Duration {
    definition.timeout.unwrap_or(TIMEOUT_DEFAULT).min(TIMEOUT_MAX)
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    #[tokio::test]
    async fn waiting_for_the_lookups_of_others_is_no_failure() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let tcp = format!("localhost:{}", listener.local_addr().unwrap().port()).into();
        let definition = CheckDefinition { tcp, ..CheckDefinition::default() };
        let group = ExternalProber::new(vec!["127.0.0.1/32".parse().unwrap()], ProbeCredentials::default()).slowed;
        let hanging = group.restriction.lookups.acquire_many(LOOKUPS_MAX as u32).await.unwrap();

        let mut probing = Box::pin(group.run(&definition, CheckKind::Tcp, group.probes.try_acquire().ok()));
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
