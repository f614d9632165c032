//! Endpoint health tracking, outlier ejection and ranking. Pure: time and randomness are arguments.
//!
//! ```text
//!             a failure                       a probe succeeds
//!  healthy ─────────────▶ ejected, probed ───────────────────────────▶ healthy
//!     ▲                     │      ▲
//!     │                     │      └── a probe fails: back off
//!     │                     │ unused for a while
//!     └── one request ◀── ejected, not probed
//!         tries it
//! ```
//!
//! A single connection failure or ping timeout ejects a node. A single lost response does not, because connections
//! break when a node or middlebox restarts, and ejection would then fail all requests to a datacenter with one gateway.
//! Such a node only gets a higher cost, is pinged before any request that must not be lost, and is ejected if a later
//! request is lost too. While all nodes of a datacenter are ejected, requests to it fail fast and background probes
//! detect its recovery. If discovery gets a response first, the node is readmitted without waiting for its next probe,
//! so that requests work as soon as the status of the link says that they do.

use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::time::Duration;

use foldhash::HashMap;
use tokio::time::Instant;
use tribune_core::{Backoff, DatacenterName};

use super::discovery::{DiscoveredEndpoint, NodeEndpoint};

/// Half-life of latency measurements and failures.
const HALF_LIFE: Duration = Duration::from_secs(10);
/// Cost factor added by one recent failure.
const FAILURE_COST: f64 = 4.0;
/// Assumed round-trip time of an unmeasured node, in seconds. It is low so that the node gets tried.
const UNKNOWN_ROUND_TRIP: f64 = 0.005;
/// Ejection time after a first failure; doubles with each further one.
const EJECTION_MIN: Duration = Duration::from_millis(500);
/// Maximum ejection time. Even with a failed probe before it and a successful one after it, a recovered node is used
/// again within a few seconds.
const EJECTION_MAX: Duration = Duration::from_millis(1500);
/// Time for which an ejected node is reserved for a single trial request.
const TRIAL_TIME: Duration = Duration::from_secs(1);
/// Time for which a server that reported no leader is ranked last. An election takes less.
const LEADERLESS_TIME: Duration = Duration::from_secs(10);
/// Silence after a write from which a server is pinged before it gets another one. A write to a server that has stopped
/// cannot be retried, whereas one that waits for a ping can still go elsewhere.
const WRITE_SILENCE_MAX: Duration = Duration::from_millis(250);
/// Maximum number of tracked nodes. Above it, nodes that are not current candidates are dropped.
const SCORES_MAX: usize = 4096;

/// The recent health of a node.
#[derive(Debug, Clone, PartialEq)]
pub struct EndpointStatus {
    /// The node name.
    pub name: String,
    /// The node's address and datacenter.
    pub endpoint: NodeEndpoint,
    /// Whether it receives requests: it responded recently or has not been tried.
    pub is_available: bool,
    /// The node's smoothed response time, or the value from discovery before the first response.
    pub round_trip: Option<Duration>,
    /// The time of its last response.
    pub last_answer: Option<Instant>,
}

/// The way a request to a node failed.
#[derive(Debug, Clone, Copy)]
pub(crate) enum EndpointFailure {
    /// Connecting to it failed.
    Unreachable,
    /// A ping timed out.
    Silent,
    /// The node is reachable but does not know the local datacenter.
    NotFederated,
    /// The response to a request sent at this time was lost or incomplete.
    ResponseLost(Instant),
}

/// Health state for all nodes.
#[derive(Debug, Default)]
pub(crate) struct EndpointHealth {
    scores: HashMap<NodeEndpoint, EndpointScore>,
    last_contacts: HashMap<DatacenterName, Instant>,
}

#[derive(Debug, Clone)]
struct EndpointScore {
    /// Smoothed round-trip time in seconds, or `None` before the first response.
    round_trip: Option<f64>,
    /// Failure count with exponential decay.
    failures: f64,
    /// Consecutive failures since the last success.
    failures_in_row: u32,
    /// The time of the first of those failures.
    failing_since: Option<Instant>,
    /// Whether the last failure was anything but a failure to connect.
    is_silent: bool,
    /// The time of the first lost response since the last success.
    lost_at: Option<Instant>,
    /// The time of the last success or failure.
    updated: Instant,
    last_success: Option<Instant>,
    ejected_until: Option<Instant>,
    /// Whether a background task is probing it.
    is_probed: bool,
    /// Whether a response to discovery overrides its ejection. It is still probed, and pinged before a write.
    is_readmitted: bool,
    /// Whether it last failed because it does not know the local datacenter.
    is_not_federated: bool,
    /// The time it last reported having no leader. Cleared by a ping that finds a leader.
    leaderless_at: Option<Instant>,
    /// The time of its last response, if that said that it is not the leader.
    follower_at: Option<Instant>,
    /// The time of the first write that was sent to it since the last success.
    unanswered_write_at: Option<Instant>,
    last_wanted: Instant,
}

/// The part of a node's rank that counts before its cost. Lower is better, and the first field counts most.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct EndpointTier {
    lacks_leader: bool,
    is_last_resort: bool,
}

impl EndpointScore {
    fn new(now: Instant) -> Self {
        Self {
            round_trip: None,
            failures: 0.0,
            failures_in_row: 0,
            failing_since: None,
            is_silent: false,
            lost_at: None,
            updated: now,
            last_success: None,
            ejected_until: None,
            is_probed: false,
            is_readmitted: false,
            is_not_federated: false,
            leaderless_at: None,
            follower_at: None,
            unanswered_write_at: None,
            last_wanted: now,
        }
    }

    /// Returns whether discovery has had a response from the node since the failure that ejected it.
    fn may_readmit(&self, candidate: &DiscoveredEndpoint) -> bool {
        self.ejected_until.is_some() && candidate.responded_at.is_some_and(|responded_at| responded_at > self.updated)
    }

    fn decay(&mut self, now: Instant) {
        self.failures *= decay_factor(now.saturating_duration_since(self.updated));
        self.updated = now;
    }
}

/// Returns the fraction that remains after `elapsed`.
fn decay_factor(elapsed: Duration) -> f64 {
    0.5_f64.powf(elapsed.as_secs_f64() / HALF_LIFE.as_secs_f64())
}

impl EndpointHealth {
    /// Returns the usable candidates, best first. `salt` spreads requests across similar nodes. An ejected node that is
    /// not being probed is tried by the one request that ranks it first, while other requests skip it.
    pub(crate) fn rank(&mut self, candidates: &[DiscoveredEndpoint], now: Instant, salt: u64) -> Vec<NodeEndpoint> {
        self.forget_others(candidates);
        for candidate in candidates {
            if let Some(score) = self.scores.get_mut(&candidate.endpoint) {
                score.last_wanted = now;
                if score.may_readmit(candidate) {
                    score.is_readmitted = true;
                }
            }
        }

        let mut ready: Vec<(EndpointTier, f64, &NodeEndpoint)> = candidates
            .iter()
            .filter(|candidate| !self.is_ejected(&candidate.endpoint, now))
            .map(|candidate| {
                let endpoint = &candidate.endpoint;
                let tier = EndpointTier {
                    lacks_leader: self.lacks_leader(endpoint, now),
                    is_last_resort: candidate.is_last_resort,
                };
                (tier, self.cost(candidate, now, salt), endpoint)
            })
            .collect();

        ready.sort_by(|a, b| a.0.cmp(&b.0).then(a.1.total_cmp(&b.1)));
        let order: Vec<NodeEndpoint> = ready.into_iter().map(|(.., endpoint)| endpoint.clone()).collect();
        if let Some(score) = order.first().and_then(|first| self.scores.get_mut(first))
            && score.ejected_until.is_some()
        {
            score.ejected_until = Some(now + TRIAL_TIME);
        }
        order
    }

    /// Reorders a ranking for a write, which costs a follower and the leader another call. Servers that are known as
    /// followers go last, the most recent one at the end, so that a few writes find a new leader.
    pub(crate) fn prefer_leader(&self, order: &mut [NodeEndpoint], candidates: &[DiscoveredEndpoint]) {
        // Nothing moves ahead of or behind a server that is failing, because its rank has a better reason.
        let is_suspect = |score: &EndpointScore| score.failing_since.is_some() || score.leaderless_at.is_some();
        let first_suspect = order.iter().position(|endpoint| self.scores.get(endpoint).is_some_and(is_suspect));
        let healthy = first_suspect.unwrap_or(order.len());
        order[..healthy].sort_by_key(|endpoint| {
            let is_last_resort = candidates.iter().any(|it| it.is_last_resort && it.endpoint == *endpoint);
            (is_last_resort, self.scores.get(endpoint).and_then(|score| score.follower_at))
        });
    }

    /// Records whether a server has responded as a follower.
    pub(crate) fn note_follower(&mut self, endpoint: &NodeEndpoint, is_follower: bool, now: Instant) {
        let score = self.scores.entry(endpoint.clone()).or_insert_with(|| EndpointScore::new(now));
        score.follower_at = is_follower.then_some(now);
    }

    /// Records that a write is being sent to a server.
    pub(crate) fn note_write(&mut self, endpoint: &NodeEndpoint, now: Instant) {
        if let Some(score) = self.scores.get_mut(endpoint) {
            score.unanswered_write_at.get_or_insert(now);
        }
    }

    fn is_ejected(&self, endpoint: &NodeEndpoint, now: Instant) -> bool {
        let Some(score) = self.scores.get(endpoint) else { return false };
        !score.is_readmitted && (score.is_probed || score.ejected_until.is_some_and(|until| until > now))
    }

    /// Returns whether the node is ejected until a probe succeeds.
    pub(crate) fn is_probed(&self, endpoint: &NodeEndpoint) -> bool {
        self.scores.get(endpoint).is_some_and(|score| score.is_probed && !score.is_readmitted)
    }

    /// Returns whether the server recently reported having no leader.
    pub(crate) fn lacks_leader(&self, endpoint: &NodeEndpoint, now: Instant) -> bool {
        let reported = self.scores.get(endpoint).and_then(|score| score.leaderless_at);
        reported.is_some_and(|reported| now.saturating_duration_since(reported) <= LEADERLESS_TIME)
    }

    fn cost(&self, candidate: &DiscoveredEndpoint, now: Instant, salt: u64) -> f64 {
        let score = self.scores.get(&candidate.endpoint);
        let estimate = candidate.round_trip.map(|span| span.as_secs_f64());
        let measured = score.and_then(|score| score.round_trip).or(estimate).unwrap_or(UNKNOWN_ROUND_TRIP);
        let failures =
            score.map_or(0.0, |score| score.failures * decay_factor(now.saturating_duration_since(score.updated)));
        // Add one millisecond, so that nodes on the same network rank about equally.
        (measured + 0.001) * (1.0 + FAILURE_COST * failures) * jitter_factor(&candidate.endpoint, salt)
    }

    /// Returns the recent health of the candidates, best first.
    pub(crate) fn statuses(&self, candidates: &[DiscoveredEndpoint], now: Instant) -> Vec<EndpointStatus> {
        let pooled = |candidate: &DiscoveredEndpoint| {
            let score = self.scores.get(&candidate.endpoint);
            EndpointStatus {
                name: candidate.name.clone(),
                endpoint: candidate.endpoint.clone(),
                is_available: !self.is_ejected(&candidate.endpoint, now)
                    || score.is_some_and(|score| score.may_readmit(candidate)),
                round_trip: self.measured_round_trip(&candidate.endpoint).or(candidate.round_trip),
                last_answer: score.and_then(|score| score.last_success),
            }
        };
        let mut sorted: Vec<(f64, EndpointStatus)> =
            candidates.iter().map(|candidate| (self.cost(candidate, now, 0), pooled(candidate))).collect();
        sorted.sort_by(|a, b| b.1.is_available.cmp(&a.1.is_available).then(a.0.total_cmp(&b.0)));
        sorted.into_iter().map(|(_, pooled)| pooled).collect()
    }

    /// Returns whether the node responded within `span` and has not since lost a response, fallen silent after a
    /// write, been readmitted, or reported having no leader.
    pub(crate) fn responded_recently(&self, endpoint: &NodeEndpoint, now: Instant, span: Duration) -> bool {
        let is_overdue = |sent: Instant| now.saturating_duration_since(sent) > WRITE_SILENCE_MAX;
        let is_sound = |score: &&EndpointScore| {
            score.lost_at.is_none()
                && !score.is_readmitted
                && score.leaderless_at.is_none()
                && !score.unanswered_write_at.is_some_and(is_overdue)
        };
        let score = self.scores.get(endpoint).filter(is_sound);
        let last = score.and_then(|score| score.last_success);
        last.is_some_and(|last| now.saturating_duration_since(last) <= span)
    }

    /// Returns whether the node has failed or reported having no leader at or after `time`, and has not recovered.
    pub(crate) fn has_failed_since(&self, endpoint: &NodeEndpoint, time: Instant) -> bool {
        let Some(score) = self.scores.get(endpoint) else { return false };
        let has_failed = score.failing_since.is_some() && score.updated >= time;
        has_failed || score.leaderless_at.is_some_and(|reported| reported >= time)
    }

    /// Returns whether the node was ejected and has not responded since, even if it may be tried again.
    pub(crate) fn awaits_trial(&self, endpoint: &NodeEndpoint) -> bool {
        self.scores.get(endpoint).is_some_and(|score| score.ejected_until.is_some())
    }

    /// Returns the time since which the node has been failing, or `now` if it is healthy. Returns `None` if it refuses
    /// connections.
    pub(crate) fn silent_since(&self, endpoint: &NodeEndpoint, now: Instant) -> Option<Instant> {
        match self.scores.get(endpoint) {
            Some(EndpointScore { failing_since: Some(since), is_silent, .. }) => is_silent.then_some(*since),
            _ => Some(now),
        }
    }

    /// Returns the time of the node's first failure since its last success.
    pub(crate) fn failing_since(&self, endpoint: &NodeEndpoint) -> Option<Instant> {
        self.scores.get(endpoint)?.failing_since
    }

    /// Returns a node's round-trip time, if measured.
    pub(crate) fn measured_round_trip(&self, endpoint: &NodeEndpoint) -> Option<Duration> {
        self.scores.get(endpoint).and_then(|score| score.round_trip).map(Duration::from_secs_f64)
    }

    /// Returns the smallest known round-trip time among the candidates.
    pub(crate) fn smallest_round_trip(&self, candidates: &[DiscoveredEndpoint]) -> Option<Duration> {
        let known = candidates
            .iter()
            .filter_map(|candidate| candidate.round_trip.or_else(|| self.measured_round_trip(&candidate.endpoint)));
        known.min()
    }

    /// Returns the time of the last contact with a datacenter.
    pub(crate) fn last_contact(&self, datacenter: &DatacenterName) -> Option<Instant> {
        self.last_contacts.get(datacenter).copied()
    }

    /// Records contact with a datacenter.
    pub(crate) fn note_contact(&mut self, datacenter: &DatacenterName, now: Instant) {
        self.last_contacts.insert(datacenter.clone(), now);
    }

    /// Records a response. `elapsed` is set only for non-blocking responses, because only those reflect latency.
    pub(crate) fn note_success(&mut self, endpoint: &NodeEndpoint, elapsed: Option<Duration>, now: Instant) {
        let score = self.scores.entry(endpoint.clone()).or_insert_with(|| EndpointScore::new(now));
        let weight = 1.0 - decay_factor(now.saturating_duration_since(score.updated)).min(0.75);
        score.decay(now);
        score.failures_in_row = 0;
        score.ejected_until = None;
        score.last_success = Some(now);
        score.is_probed = false;
        score.is_readmitted = false;
        score.is_not_federated = false;
        score.lost_at = None;
        score.unanswered_write_at = None;
        score.failing_since = None;
        if let Some(elapsed) = elapsed.map(|elapsed| elapsed.as_secs_f64()) {
            score.round_trip = Some(score.round_trip.map_or(elapsed, |old| old + (elapsed - old) * weight));
        }
    }

    /// Returns whether any candidate does not know the local datacenter.
    pub(crate) fn any_not_federated(&self, candidates: &[DiscoveredEndpoint]) -> bool {
        candidates
            .iter()
            .any(|candidate| self.scores.get(&candidate.endpoint).is_some_and(|score| score.is_not_federated))
    }

    /// Records whether a server has a leader.
    pub(crate) fn note_leader(&mut self, endpoint: &NodeEndpoint, is_known: bool, now: Instant) {
        let score = self.scores.entry(endpoint.clone()).or_insert_with(|| EndpointScore::new(now));
        score.leaderless_at = (!is_known).then_some(now);
    }

    /// Returns whether a server's last known state is that it has no leader.
    pub(crate) fn is_leaderless(&self, endpoint: &NodeEndpoint) -> bool {
        self.scores.get(endpoint).is_some_and(|score| score.leaderless_at.is_some())
    }

    /// Records a failure and ejects the node, unless it was a single lost response. Returns whether the caller must
    /// start probing it.
    pub(crate) fn note_failure(
        &mut self,
        endpoint: &NodeEndpoint,
        failure: EndpointFailure,
        now: Instant,
        salt: u64,
    ) -> bool {
        let score = self.scores.entry(endpoint.clone()).or_insert_with(|| EndpointScore::new(now));
        score.decay(now);
        score.failures += 1.0;
        score.is_readmitted = false;
        score.is_not_federated = matches!(failure, EndpointFailure::NotFederated);
        score.is_silent = !matches!(failure, EndpointFailure::Unreachable);
        score.failing_since.get_or_insert(now);

        let is_first = score.lost_at.is_none();
        if let EndpointFailure::ResponseLost(sent) = failure
            && score.ejected_until.is_none()
        {
            let before = *score.lost_at.get_or_insert(now);
            // All requests in flight on a connection are lost together, so count them as one failure.
            if is_first || sent < before {
                return false;
            }
        }

        score.failures_in_row = score.failures_in_row.saturating_add(1);
        let rest = Backoff::new(EJECTION_MIN, EJECTION_MAX).nth_delay(score.failures_in_row - 1);
        score.ejected_until = Some(now + rest.mul_f64(jitter_factor(endpoint, salt).min(1.0)));
        !std::mem::replace(&mut score.is_probed, true)
    }

    /// Returns the time of the next probe. Returns `None` and stops probing if the node has recovered or was not a
    /// candidate within `span`.
    pub(crate) fn next_probe(&mut self, endpoint: &NodeEndpoint, now: Instant, span: Duration) -> Option<Instant> {
        let score = self.scores.get_mut(endpoint)?;
        let is_wanted = now.saturating_duration_since(score.last_wanted) <= span;
        let next = if is_wanted { score.ejected_until } else { None };
        score.is_probed = next.is_some();
        next
    }

    fn forget_others(&mut self, candidates: &[DiscoveredEndpoint]) {
        if self.scores.len() > SCORES_MAX {
            let kept = |endpoint: &NodeEndpoint| candidates.iter().any(|held| held.endpoint == *endpoint);
            self.scores.retain(|endpoint, _| kept(endpoint));
        }
    }
}

/// Returns a factor between 0.8 and 1.2.
fn jitter_factor(endpoint: &NodeEndpoint, salt: u64) -> f64 {
    let hash = BuildHasherDefault::<DefaultHasher>::default().hash_one((salt, endpoint));
    0.8 + 0.4 * f64::from((hash >> 32) as u32) / f64::from(u32::MAX)
}

#[cfg(test)]
mod tests {
    use std::net::SocketAddr;

    use super::*;

    fn candidate(port: u16, round_trip_ms: Option<u64>) -> DiscoveredEndpoint {
        let address = SocketAddr::from(([10, 0, 0, 1], port));
        let endpoint = NodeEndpoint { address, datacenter: DatacenterName::new("dc2").unwrap() };
        DiscoveredEndpoint {
            name: port.to_string(),
            endpoint,
            round_trip: round_trip_ms.map(Duration::from_millis),
            responded_at: None,
            has_heartbeat: false,
            is_last_resort: false,
        }
    }

    fn secs(seconds: u64) -> Duration {
        Duration::from_secs(seconds)
    }

    /// Counts how often each candidate is ranked first.
    fn firsts(peers: &mut EndpointHealth, candidates: &[DiscoveredEndpoint], now: Instant) -> Vec<usize> {
        let mut counts = vec![0; candidates.len()];
        for salt in 0..1000 {
            let order = peers.rank(candidates, now, salt);
            let first = order.first().and_then(|first| candidates.iter().position(|it| it.endpoint == *first));
            first.into_iter().for_each(|at| counts[at] += 1);
        }
        counts
    }

    #[test]
    fn writes_find_each_new_leader_but_avoid_a_failing_one() {
        let mut peers = EndpointHealth::default();
        let candidates = [candidate(1, Some(1)), candidate(2, Some(10)), candidate(3, Some(100))];
        let mut now = Instant::now();
        let mut write = |peers: &mut EndpointHealth, leader: u16| {
            now += secs(1);
            let mut order = peers.rank(&candidates, now, 0);
            peers.prefer_leader(&mut order, &candidates);
            let port = order[0].address.port();
            peers.note_follower(&order[0], port != leader, now);
            port
        };
        assert_eq!([3; 4].map(|leader| write(&mut peers, leader)), [1, 2, 3, 3]);
        assert_eq!([2; 4].map(|leader| write(&mut peers, leader)), [3, 1, 2, 2]);

        let lost_at = Instant::now();
        peers.note_failure(&candidates[1].endpoint, EndpointFailure::ResponseLost(lost_at), lost_at, 0);
        assert_eq!(write(&mut peers, 2), 1);
    }

    #[test]
    fn a_last_resort_is_used_only_when_the_others_have_failed() {
        let mut peers = EndpointHealth::default();
        let nearest = DiscoveredEndpoint { is_last_resort: true, ..candidate(1, Some(1)) };
        let candidates = [nearest, candidate(2, Some(100))];
        let now = Instant::now();
        peers.note_follower(&candidates[1].endpoint, true, now);
        let mut order = peers.rank(&candidates, now, 0);
        assert_eq!(order[0].address.port(), 2);
        peers.prefer_leader(&mut order, &candidates);
        assert_eq!(order[0].address.port(), 2, "writes do not search for the leader there");

        peers.note_failure(&candidates[1].endpoint, EndpointFailure::Unreachable, now, 0);
        assert_eq!(peers.rank(&candidates, now, 0)[0].address.port(), 1);
    }

    #[test]
    fn ranking_balances_equal_endpoints_and_prefers_nearest() {
        let mut peers = EndpointHealth::default();
        let now = Instant::now();
        let alike = firsts(&mut peers, &[candidate(1, Some(20)), candidate(2, Some(21))], now);
        assert!(alike.iter().all(|count| *count > 300), "{alike:?}");
        let apart = firsts(&mut peers, &[candidate(1, Some(80)), candidate(2, Some(10)), candidate(3, None)], now);
        assert_eq!(apart[0], 0, "{apart:?}");
        let slow = candidate(1, Some(10));
        (0..10).for_each(|_| peers.note_success(&slow.endpoint, Some(secs(1)), now + secs(20)));
        let measured = firsts(&mut peers, &[slow, candidate(2, Some(20))], now + secs(20));
        assert_eq!(measured[0], 0, "measured latency overrides the estimate");
    }

    #[test]
    fn failed_endpoint_is_ejected_until_it_responds() {
        let mut peers = EndpointHealth::default();
        let now = Instant::now();
        let both = [candidate(1, Some(10)), candidate(2, Some(10))];
        assert!(
            peers.note_failure(&both[0].endpoint, EndpointFailure::Unreachable, now, 1),
            "the first failure starts a probe"
        );
        assert!(!peers.note_failure(&both[0].endpoint, EndpointFailure::Unreachable, now, 1), "but only one");
        assert_eq!(firsts(&mut peers, &both, now + secs(30)), [0, 1000]);

        let links = peers.statuses(&both, now);
        let seen: Vec<_> = links.iter().map(|pooled| (pooled.name.as_str(), pooled.is_available)).collect();
        assert_eq!(seen, [("2", true), ("1", false)]);
        peers.note_failure(&both[1].endpoint, EndpointFailure::Unreachable, now, 1);
        assert_eq!(firsts(&mut peers, &both, now + secs(30)), [0, 0], "then requests fail at once");
        peers.note_success(&both[0].endpoint, None, now + secs(31));
        assert_eq!(firsts(&mut peers, &both, now + secs(31)), [1000, 0]);
    }

    #[test]
    fn first_lost_response_penalizes_and_second_ejects() {
        let mut peers = EndpointHealth::default();
        let now = Instant::now();
        let both = [candidate(1, Some(10)), candidate(2, Some(10))];
        let endpoint = &both[0].endpoint;
        peers.note_success(endpoint, None, now);

        // Three requests fail together when their connection breaks.
        for after in 1..=3 {
            let broke = now + secs(after);
            assert!(!peers.note_failure(endpoint, EndpointFailure::ResponseLost(now), broke, 1), "no probe is needed");
        }

        let later = now + secs(4);
        assert_eq!(peers.rank(&both[..1], later, 1).len(), 1, "the only endpoint is still used");
        assert_eq!(firsts(&mut peers, &both, later), [0, 1000], "another one is preferred");
        assert!(!peers.responded_recently(endpoint, later, secs(60)), "a write is preceded by a ping");
        assert!(
            peers.note_failure(endpoint, EndpointFailure::ResponseLost(later), later + secs(1), 1),
            "sent after the first was lost"
        );
        assert!(peers.rank(&both[..1], later + secs(1), 1).is_empty());

        peers.note_success(endpoint, None, later + secs(2));
        assert!(peers.responded_recently(endpoint, later + secs(2), secs(60)));
        let sent = later + secs(2);
        let lost = later + secs(3);
        assert!(
            !peers.note_failure(endpoint, EndpointFailure::ResponseLost(sent), lost, 1),
            "a success resets the count"
        );
        assert!(
            peers.note_failure(endpoint, EndpointFailure::Unreachable, lost, 1),
            "an unreachable endpoint is ejected immediately"
        );
    }

    #[test]
    fn leaderless_server_ranks_last_and_needs_ping() {
        let mut peers = EndpointHealth::default();
        let now = Instant::now();
        let both = [candidate(1, Some(10)), candidate(2, Some(80))];
        let endpoint = &both[0].endpoint;
        peers.note_success(endpoint, None, now);
        peers.note_leader(endpoint, false, now);
        assert_eq!(firsts(&mut peers, &both, now), [0, 1000]);
        assert_eq!(peers.rank(&both, now, 1).len(), 2, "the server is not ejected");
        let later = now + secs(20);
        peers.note_success(endpoint, None, later);
        assert_eq!(firsts(&mut peers, &both, later), [1000, 0], "the server may have a leader by now");
        assert!(peers.is_leaderless(endpoint) && !peers.responded_recently(endpoint, later, secs(60)));
        peers.note_leader(endpoint, true, later);
        assert!(!peers.is_leaderless(endpoint) && peers.responded_recently(endpoint, later, secs(60)));
    }

    #[test]
    fn failure_penalty_decays() {
        let mut peers = EndpointHealth::default();
        let now = Instant::now();
        let both = [candidate(1, Some(10)), candidate(2, Some(10))];
        peers.note_failure(&both[0].endpoint, EndpointFailure::Unreachable, now, 1);
        peers.note_success(&both[0].endpoint, None, now);
        assert_eq!(firsts(&mut peers, &both, now)[0], 0);
        let later = firsts(&mut peers, &both, now + 10 * HALF_LIFE);
        assert!(later[0] > 300, "{later:?}");
    }

    #[test]
    fn ejection_backoff_is_bounded_and_probing_stops_when_idle() {
        let mut peers = EndpointHealth::default();
        let mut now = Instant::now();
        let one = [candidate(1, None)];
        let mut backoffs = Vec::new();
        for _ in 0..8 {
            peers.note_failure(&one[0].endpoint, EndpointFailure::Unreachable, now, 7);
            let next = peers.next_probe(&one[0].endpoint, now, secs(60)).unwrap();
            backoffs.push(next - now);
            now = next;
        }
        assert!(
            backoffs.is_sorted()
                && backoffs[0] >= EJECTION_MIN.mul_f64(0.8)
                && *backoffs.last().unwrap() <= EJECTION_MAX
        );
        assert_eq!(peers.next_probe(&one[0].endpoint, now + secs(60), secs(60)), None);
        assert_eq!(peers.rank(&one, now + secs(70), 1).len(), 1, "no longer probed, one request tries it");
        assert!(peers.rank(&one, now + secs(70), 1).is_empty(), "and no other meanwhile");
        assert_eq!(peers.rank(&one, now + secs(72), 1).len(), 1);
    }
}
