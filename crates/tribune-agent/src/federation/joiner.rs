//! Joins other datacenters through the configured addresses, and again whenever one is unreachable, because the names
//! may resolve differently by then. A healthy federation causes neither lookups nor traffic.

mod schedule;

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures::{StreamExt as _, stream};
use tokio::time::{Instant, sleep, timeout};
use tracing::{debug, info, warn};
use tribune_core::DatacenterName;
use tribune_core::federation::LinkState;
use tribune_federation::WanJoinError;
use tribune_gossip::{ConsulAgentFound, is_consul_agent};
use tribune_raft::Replica;

use super::Federation;
use crate::config::settings::JoinSettings;
use crate::host_port::resolve_configured;
use schedule::{PAUSE_MAX, PAUSE_MIN, WanJoinOutcome, WanJoinSchedule, WanJoinStep};

/// Minimum time between warnings about the same failures.
const WARNING_INTERVAL: Duration = Duration::from_secs(300);
/// Maximum number of concurrent lookups or joins.
const CALLS_MAX: usize = 16;

const DIFFERENT_CA: &str = "If the datacenters have different CAs, an address is not enough. Run sudo tribune invite \
                            -datacenter=NAME in the primary, and sudo tribune join -wan -invite-file=FILE in the other \
                            one. With an external PKI, issue the server certificates of both from one CA instead.";
const NO_WAN_LISTENER: &str = "Check that the address is the WAN port (8302 by default) of a running server. That \
                               port is open only if the server has a certificate, which it gets from tribune init or \
                               by joining with an invitation (tribune invite -datacenter=NAME). With an external PKI: \
                               tribune tls cert create -server -dc=NAME";

impl Federation {
    /// Joins at an operator's request. The error names the step that may be missing.
    pub(crate) async fn join_with_advice(&self, address: SocketAddr) -> Result<DatacenterName, String> {
        self.join(address).await.map_err(|error| match error {
            WanJoinError::Unreachable(reason) => format!("{reason}. {NO_WAN_LISTENER}"),
            WanJoinError::Handshake(reason) => format!("{reason}. {DIFFERENT_CA}"),
            WanJoinError::Other(reason) => reason,
        })
    }

    /// Joins through the server at `address`, and returns its datacenter.
    pub(crate) async fn join(&self, address: SocketAddr) -> Result<DatacenterName, WanJoinError> {
        self.gate.require_open().map_err(WanJoinError::Other)?;
        // Nothing may be sent there, not even to find out whether it is a Consul agent.
        if let Some(reason) = self.links.address_rejection(address) {
            return Err(WanJoinError::Other(reason));
        }
        match self.links.join(address).await {
            Ok(datacenter) => Ok(datacenter),
            Err(error) => {
                let is_consul = self.links.datacenter_at(address).is_none() && is_consul_agent(address).await;
                Err(if is_consul { WanJoinError::Other(ConsulAgentFound.to_string()) } else { error })
            }
        }
    }

    /// Records why this datacenter is alone, for its status. Returns whether the reason is new.
    pub(crate) fn note_join_failure(&self, reason: &str) -> bool {
        self.join_failure.swap(Some(Arc::new(reason.to_owned()))).is_none_or(|last| *last != reason)
    }

    /// Returns whether each other member of the federation is reachable.
    pub(crate) fn reachability(&self) -> BTreeMap<DatacenterName, bool> {
        let all = self.links.status().datacenters.into_iter();
        let others = all.filter(|status| status.state != LinkState::Local && status.entry.is_member());
        others.map(|status| (status.entry.name, status.state.is_reachable())).collect()
    }
}

/// Applies `retry_join_wan` and the DNS names in this datacenter's invitation.
pub(crate) struct WanJoiner {
    federation: Federation,
    replica: Replica,
    joining: JoinSettings,
    /// Default port for addresses without one.
    port: u16,
    /// The names that have led to a server.
    responded: BTreeSet<String>,
    /// The datacenters behind the current addresses. The directory lacks the addresses of proxies.
    datacenters: BTreeMap<SocketAddr, DatacenterName>,
    /// The failures that were last logged, and when.
    warned: Option<(Vec<String>, Instant)>,
}

/// The result of trying a list of names.
#[derive(Default)]
struct WanJoinRound {
    has_joined_other: bool,
    /// The reason for each name or address that failed.
    failures: BTreeMap<String, String>,
}

impl WanJoiner {
    pub(crate) fn new(federation: Federation, replica: Replica, joining: JoinSettings, port: u16) -> Self {
        Self {
            federation,
            replica,
            joining,
            port,
            responded: BTreeSet::new(),
            datacenters: BTreeMap::new(),
            warned: None,
        }
    }

    /// Keeps this datacenter joined. Returns only when it gives up, with the reason.
    pub(crate) async fn run(mut self) -> Result<(), String> {
        let links = self.federation.links.clone();
        let own = self.federation.own_datacenter.clone();
        let mut changes = links.changes();

        // A datacenter joins under its cluster ID, which exists once it is bootstrapped.
        while links.entry(&own).is_none() {
            let _ = changes.changed().await;
        }

        let mut schedule = WanJoinSchedule::new(&self.joining);
        loop {
            self.federation.gate.wait_until_open().await;
            changes.mark_unchanged();
            let names = self.names_to_try();
            if names.is_empty() {
                if schedule.owns_failure() {
                    self.federation.join_failure.store(None);
                }
                schedule.note_idle();
                // The links do not signal that the log has new names.
                let _ = timeout(PAUSE_MAX, changes.changed()).await;
                sleep(PAUSE_MIN).await;
                continue;
            }

            let round = self.try_names(&names).await;
            let outcome = self.record_outcome(&round);
            match schedule.note_attempt(outcome) {
                WanJoinStep::RetryAfter(pause) => sleep(pause).await,
                WanJoinStep::GiveUp { attempts } => {
                    return Err(format!("failed to join the federation after {attempts} attempts (retry_max)"));
                }
            }
        }
    }

    fn names_to_try(&self) -> Vec<String> {
        let mut names = self.names_of_lost_inviter();
        if !self.joining.retry_join.is_empty() && self.has_work() {
            names.extend_from_slice(&self.joining.retry_join);
        }
        names
    }

    /// Records in the status why this datacenter is still alone, if it is, and returns how the round has ended.
    fn record_outcome(&self, round: &WanJoinRound) -> WanJoinOutcome {
        let federation = &self.federation;
        let is_alone = !round.has_joined_other && federation.reachability().is_empty();
        let failure = if is_alone { round.failures.first_key_value() } else { None };
        federation.join_failure.store(failure.map(|(target, reason)| Arc::new(format!("{target}: {reason}"))));
        if failure.is_none() {
            WanJoinOutcome::NotIsolated
        } else if federation.gate.is_migrating() || !federation.consul_datacenters().is_empty() {
            WanJoinOutcome::IsolatedInMigration
        } else {
            WanJoinOutcome::Isolated
        }
    }

    /// Returns the names of the datacenter that has invited this one, while its known addresses fail. A relay is no
    /// substitute for them, because it does not carry every call.
    fn names_of_lost_inviter(&self) -> Vec<String> {
        let state = self.replica.state();
        let Some(inviter) = state.federation().inviter() else { return Vec::new() };
        let datacenter = &inviter.datacenter;
        let links = &self.federation.links;
        let (_, own) = self.federation.describer.own_server();
        let may_dial = own.via.is_empty() || own.via.contains(datacenter);
        let is_removed = links.entry(datacenter).is_some_and(|entry| entry.is_removed);
        let status = links.status().datacenters.into_iter().find(|status| status.entry.name == *datacenter);
        let is_linked = status.is_some_and(|status| matches!(status.state, LinkState::Direct | LinkState::InboundOnly));
        if is_linked || is_removed || !may_dial {
            return Vec::new();
        }
        debug!(%datacenter, "resolving the names in the invitation because there is no direct link");
        inviter.names.clone()
    }

    fn has_work(&self) -> bool {
        let others = self.federation.reachability();
        others.is_empty()
            || others.values().any(|is_reachable| !is_reachable)
            || self.joining.retry_join.iter().any(|name| !self.responded.contains(name))
    }

    /// Resolves the names, and joins the addresses that do not belong to a reachable datacenter.
    async fn try_names(&mut self, names: &[String]) -> WanJoinRound {
        let mut round = WanJoinRound::default();
        let port = self.port;
        let lookups =
            stream::iter(names.to_vec()).map(|name| async move { (resolve_configured(&name, port).await, name) });
        let mut targets: BTreeMap<SocketAddr, Vec<String>> = BTreeMap::new();
        for (found, name) in lookups.buffer_unordered(CALLS_MAX).collect::<Vec<_>>().await {
            match found {
                Ok(found) => found.into_iter().for_each(|it| targets.entry(it).or_default().push(name.clone())),
                // The name may contain secrets of cloud auto-join. The error quotes what is safe.
                Err(error) => {
                    let reasons = round.failures.entry("lookup".to_owned());
                    reasons
                        .and_modify(|reasons| *reasons += &format!("; {error}"))
                        .or_insert_with(|| error.to_string());
                }
            }
        }

        let known = std::mem::take(&mut self.datacenters);
        let others = self.federation.reachability();
        let federation = self.federation.clone();
        let federation = &federation;
        let own = &federation.own_datacenter;
        let known = &known;
        let others = &others;
        let joins = stream::iter(targets).map(|(address, names)| async move {
            let datacenter = federation.links.datacenter_at(address).or_else(|| known.get(&address).cloned());
            let result = match datacenter.filter(|it| it == own || others.get(it) == Some(&true)) {
                Some(reachable) => Ok(reachable),
                None => federation.join(address).await.map_err(|error| error.to_string()),
            };
            (address, names, result)
        });
        for (address, names, result) in joins.buffer_unordered(CALLS_MAX).collect::<Vec<_>>().await {
            match result {
                Ok(datacenter) => {
                    let is_own = datacenter == *own;
                    if !is_own && names.iter().any(|name| !self.responded.contains(name)) {
                        info!(pool = "WAN", %address, "Join completed");
                    }
                    round.has_joined_other |= !is_own;
                    self.responded.extend(names);
                    self.datacenters.insert(address, datacenter);
                }
                Err(reason) => drop(round.failures.insert(address.to_string(), reason)),
            }
        }
        self.warn_of(&round.failures);
        round
    }

    /// Logs failures when they differ from the last ones, and otherwise only rarely.
    fn warn_of(&mut self, failures: &BTreeMap<String, String>) {
        let lines: Vec<String> = failures.iter().map(|(target, reason)| format!("{target}: {reason}")).collect();
        let is_repeated = |(last, at): &(Vec<String>, Instant)| {
            at.elapsed() < if *last == lines { WARNING_INTERVAL } else { PAUSE_MAX }
        };
        if lines.is_empty() || self.warned.as_ref().is_some_and(is_repeated) {
            return;
        }
        for (address, reason) in failures {
            warn!(pool = "WAN", %address, why = %reason, "failed to join");
        }
        self.warned = Some((lines, Instant::now()));
    }
}
