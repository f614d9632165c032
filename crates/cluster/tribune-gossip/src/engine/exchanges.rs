//! Exchanges with other members, each a single request over a stream, and the handling of their responses. Exchanges
//! run as separate tasks with bounded concurrency and a deadline, and report back to the loop.

use std::net::SocketAddr;
use std::time::Duration;

use rand::RngExt;
use rand::seq::IteratorRandom;
use tokio::sync::oneshot;
use tokio::task::JoinError;
use tokio::time::Instant;
use tracing::{debug, info, warn};

use super::GossipEngine;
use super::disputes::OpenDispute;
use super::requests::PendingPushPull;
use crate::member::{GossipPeer, MemberKey};
use crate::pool::PushPullOutcome;
use crate::stream_client::GossipExchangeError;
use crate::timer_queue::TimedTask;
use crate::wire::{GossipRequest, GossipResponse, METADATA_BATCH_MAX, PushPullPurpose};

/// Maximum number of concurrent exchanges other than probes.
const EXCHANGES_MAX: usize = 128;

/// The limit on concurrent probes in a small pool.
const PROBE_LIMIT_MIN: usize = 128;

/// In a larger pool, one in this many members can be probed at once. A probe of a failed member lasts until its timeout,
/// so with a fixed limit the time to detect the loss of a zone would grow with the pool.
const MEMBERS_PER_PROBE: usize = 4;

/// Number of members, servers aside, that try to reconnect in one interval. In a larger pool each skips intervals, or a
/// member that returns would get a push-pull from all the others at once.
const RECONNECTING_MEMBERS_MAX: usize = 64;

/// Push-pull timeout, as a multiple of the stream probe timeout.
const PUSH_PULL_TIMEOUT_FACTOR: u32 = 10;

/// Number of failed members to reconnect to per attempt: the most recently failed one, plus random others.
const RECONNECTS_AT_ONCE: usize = 2;

/// Seed addresses tried at a time when no other member is left.
const SEEDS_AT_ONCE: usize = 3;

/// Number of gossip rounds between a push-pull and the catch-up push-pull that follows it.
const CATCH_UP_ROUNDS: u32 = 10;

/// The purpose of an exchange and the context needed to handle its response.
pub(super) enum PendingExchange {
    /// Push-pull to join the agent at an address.
    Join { address: SocketAddr, reply: Option<oneshot::Sender<Result<PushPullOutcome, String>>> },
    /// Push-pull with a known member.
    PushPull { peer: GossipPeer },
    /// Probe of a suspected member.
    ProbeSuspect { peer: GossipPeer, incarnation: u16, last: bool },
    /// Probe of a member during a sweep.
    Sweep { peer: GossipPeer },
    /// Probe of the member that holds the name or id with which another agent wants to join.
    ProbeHolder { holder: GossipPeer, held: Box<PendingPushPull>, last: bool },
    /// Request to a member whose address, role or liveness is disputed.
    Dispute(Box<OpenDispute>),
    /// Probe of a live member, to find out whether anybody responds to this node.
    IsolationCheck,
    /// Request for missing metadata.
    FetchMetadata,
    /// Push of metadata and events that the peer lacks.
    PushMetadata,
}

/// A completed exchange.
pub(super) struct CompletedExchange {
    exchange: PendingExchange,
    response: Result<GossipResponse, GossipExchangeError>,
    elapsed: Duration,
}

impl GossipEngine {
    /// Returns the current limit on concurrent probes.
    pub(super) fn probe_limit(&self) -> usize {
        (self.member_list.active_count() / MEMBERS_PER_PROBE).min(self.probes_max).max(PROBE_LIMIT_MIN)
    }

    /// Starts an exchange. Returns it unstarted if too many are running.
    pub(super) fn start_exchange(
        &mut self,
        exchange: PendingExchange,
        to: SocketAddr,
        request: GossipRequest,
        wait: Duration,
    ) -> Option<PendingExchange> {
        let probe_limit = self.probe_limit();
        let (tasks, limit) = match exchange {
            PendingExchange::ProbeSuspect { .. } | PendingExchange::Sweep { .. } | PendingExchange::Dispute(_) => {
                (&mut self.probes, probe_limit)
            }
            _ => (&mut self.exchanges, EXCHANGES_MAX),
        };
        if tasks.len() >= limit {
            metrics::counter!("memberlist.queue.dropped", "network" => "lan").increment(1);
            return Some(exchange);
        }
        let client = self.shared.stream_client.clone();
        tasks.spawn(async move {
            let start = Instant::now();
            let response = client.exchange(to, &request, wait).await;
            CompletedExchange { exchange, response, elapsed: start.elapsed() }
        });
        None
    }

    /// Handles the response of a completed exchange.
    pub(super) fn finish_exchange(&mut self, finished: Result<CompletedExchange, JoinError>, now: Instant) {
        let CompletedExchange { exchange, response, elapsed } = match finished {
            Ok(finished) => finished,
            Err(error) => return warn!(%error, "gossip exchange task failed"),
        };
        if response.is_ok() {
            self.lifeguard.isolation.record_response(now);
        }
        let was_unreadable = matches!(response, Err(GossipExchangeError::Unreadable(_)));
        let response = response.map_err(|error| error.to_string());
        match exchange {
            PendingExchange::ProbeSuspect { peer, incarnation, last }
                if was_unreadable && self.may_be_fetching_key(peer, now) =>
            {
                self.postpone_suspicion(peer, incarnation, last, now);
            }
            PendingExchange::Dispute(dispute) if was_unreadable && self.may_be_fetching_key(dispute.holder, now) => {
                self.postpone_dispute(*dispute, now);
            }
            PendingExchange::Join { address, reply } => self.finish_join(address, reply, response, now),
            PendingExchange::PushPull { peer } => {
                metrics::histogram!("memberlist.pushPullNode", "network" => "lan")
                    .record(elapsed.as_secs_f64() * 1000.0);
                let outcome = self.finish_push_pull(response, now);
                if let Err(reason) = outcome {
                    debug!(address = %peer.address, %reason, "push-pull failed");
                }
            }
            PendingExchange::ProbeSuspect { peer, incarnation, last } => {
                self.finish_suspect_probe(peer, incarnation, last, expect_pong(response), now);
            }
            PendingExchange::Sweep { peer } => self.finish_sweep_probe(peer, expect_pong(response).is_ok(), now),
            PendingExchange::ProbeHolder { holder, held, last } => {
                let lives = expect_pong(response).is_ok_and(|peer| peer.is_same_agent(holder));
                self.finish_holder_probe(holder, last, lives, *held, now);
            }
            PendingExchange::Dispute(dispute) => self.continue_dispute(*dispute, response.ok(), now),
            PendingExchange::IsolationCheck => {}
            PendingExchange::FetchMetadata => {
                self.fetching = false;
                if let Ok(GossipResponse::Metadata { metadata }) = response {
                    self.merge_metadata(metadata);
                }
            }
            PendingExchange::PushMetadata => {
                if let Err(reason) = response {
                    debug!(%reason, "failed to push missing metadata to member");
                }
            }
        }
    }

    /// Joins the agent at an address.
    pub(super) fn join_address(
        &mut self,
        address: SocketAddr,
        reply: Option<oneshot::Sender<Result<PushPullOutcome, String>>>,
        now: Instant,
    ) {
        let request = GossipRequest::Sync(Box::new(self.push_pull_request(PushPullPurpose::Join, now)));
        let exchange = PendingExchange::Join { address, reply };
        let refused = self.start_exchange(exchange, address, request, self.push_pull_timeout());
        if let Some(PendingExchange::Join { reply: Some(reply), .. }) = refused {
            let _ = reply.send(Err("too many gossip exchanges in progress; try again".into()));
        }
    }

    fn finish_join(
        &mut self,
        address: SocketAddr,
        reply: Option<oneshot::Sender<Result<PushPullOutcome, String>>>,
        response: Result<GossipResponse, String>,
        now: Instant,
    ) {
        let outcome = self.finish_push_pull(response, now);
        match &outcome {
            Ok(PushPullOutcome::Joined) => {
                self.remember_seed(address);
                self.plan_catch_up(now);
                info!(%address, members = self.member_list.active_count(), "joined the pool");
            }
            Ok(PushPullOutcome::OwnAddress) => {}
            Err(reason) => debug!(%address, %reason, "failed to join the pool"),
        }
        if let Some(reply) = reply {
            let _ = reply.send(outcome);
        }
    }

    /// Runs the periodic push-pull with a random member.
    pub(super) fn run_periodic_push_pull(&mut self, now: Instant) {
        self.push_pull_with_random_member(now);
        let pause = self.timing.scaled_push_pull_interval(self.member_list.active_count());
        let pause = pause.mul_f64(self.rng.random_range(0.75..1.25));
        self.timers.schedule(now + pause, TimedTask::PushPull);
    }

    /// Schedules an early push-pull with another member, because the last one discovered new members and there may be
    /// more. This repeats until none are found, so a burst of joins converges well before the next interval.
    pub(super) fn plan_catch_up(&mut self, now: Instant) {
        if !std::mem::replace(&mut self.catching_up, true) {
            let pause = self.timing.gossip_interval * CATCH_UP_ROUNDS;
            self.timers.schedule(now + pause.mul_f64(self.rng.random_range(0.75..1.25)), TimedTask::CatchUp);
        }
    }

    pub(super) fn catch_up(&mut self, now: Instant) {
        self.catching_up = false;
        self.push_pull_with_random_member(now);
    }

    fn push_pull_with_random_member(&mut self, now: Instant) {
        let chosen = self.foca.iter_members().choose(&mut self.rng).map(|member| *member.id());
        if let Some(peer) = chosen {
            self.push_pull_with(peer, PushPullPurpose::Periodic, now);
        }
    }

    /// Tries to reconnect to failed members, and to seed addresses if no other member remains.
    pub(super) fn reconnect_to_failed(&mut self, now: Instant) {
        if self.takes_turn_to_reconnect() {
            for peer in self.choose_failed_members() {
                self.push_pull_with(peer, PushPullPurpose::Reconnect, now);
            }
        }
        if self.member_list.active_count() <= 1 && !self.leaving.started {
            let seeds: Vec<SocketAddr> = self.seeds.iter().copied().sample(&mut self.rng, SEEDS_AT_ONCE);
            for seed in seeds {
                self.join_address(seed, None, now);
            }
        }
        let pause = self.timing.reconnect_interval.mul_f64(self.rng.random_range(0.75..1.25));
        self.timers.schedule(now + pause, TimedTask::Reconnect);
    }

    /// Decides whether to reconnect in this interval. The few members that act on failures always do.
    fn takes_turn_to_reconnect(&mut self) -> bool {
        let members = self.member_list.active_count();
        members <= RECONNECTING_MEMBERS_MAX
            || self.sweep.is_enabled
            || self.rng.random_range(0..members) < RECONNECTING_MEMBERS_MAX
    }

    fn choose_failed_members(&mut self) -> Vec<GossipPeer> {
        let broadcasts = self.broadcasts.lock();
        let leaving = |key: MemberKey| broadcasts.metadata(key).is_some_and(|metadata| metadata.leaving);
        let failed = self.member_list.iter().filter(|it| !it.active && !it.left && !leaving(it.peer.key));
        let mut failed: Vec<_> = failed.map(|it| (it.since, it.peer)).collect();
        drop(broadcasts);
        failed.sort();
        let mut chosen: Vec<GossipPeer> = failed.pop().map(|(_, peer)| peer).into_iter().collect();
        let others = failed.into_iter().map(|(_, peer)| peer);
        chosen.extend(others.sample(&mut self.rng, RECONNECTS_AT_ONCE - 1));
        chosen
    }

    pub(super) fn push_pull_with(&mut self, peer: GossipPeer, purpose: PushPullPurpose, now: Instant) {
        if self.leaving.started {
            return;
        }
        let request = GossipRequest::Sync(Box::new(self.push_pull_request(purpose, now)));
        let to = peer.address;
        self.start_exchange(PendingExchange::PushPull { peer }, to, request, self.push_pull_timeout());
    }

    pub(super) fn push_pull_timeout(&self) -> Duration {
        self.timing.stream_timeout * PUSH_PULL_TIMEOUT_FACTOR
    }

    /// Requests missing metadata, alternating between the member itself and a random one.
    pub(super) fn fetch_missing_metadata(&mut self) {
        if self.fetching {
            return;
        }
        let broadcasts = self.broadcasts.lock();
        let unknown = self.member_list.iter().filter(|it| it.active && broadcasts.metadata(it.peer.key).is_none());
        let mut missing: Vec<MemberKey> = unknown.map(|it| it.peer.key).chain(broadcasts.announced_members()).collect();
        drop(broadcasts);
        missing.retain(|key| self.member_list.get(*key).is_some());
        let Some(first) = missing.first().copied() else { return };
        missing.truncate(METADATA_BATCH_MAX);
        self.fetches += 1;
        let random_member = self.foca.iter_members().choose(&mut self.rng).map(|member| member.id().key);
        let target = if self.fetches % 2 == 1 { Some(first) } else { random_member };
        self.fetch_metadata_from(target.unwrap_or(first), missing);
    }

    pub(super) fn fetch_metadata_from(&mut self, target: MemberKey, keys: Vec<MemberKey>) {
        let Some(peer) = self.member_list.get(target).map(|entry| entry.peer) else { return };
        let to = peer.address;
        let wait = self.timing.stream_timeout;
        self.fetching |=
            self.start_exchange(PendingExchange::FetchMetadata, to, GossipRequest::Fetch { keys }, wait).is_none();
    }
}

fn expect_pong(response: Result<GossipResponse, String>) -> Result<GossipPeer, String> {
    match response? {
        GossipResponse::Pong { peer } => Ok(peer),
        _ => Err("unexpected response type".into()),
    }
}
