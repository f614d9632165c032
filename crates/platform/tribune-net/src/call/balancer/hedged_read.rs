//! Hedged reads: a slow read is also sent to a second node, and the first response wins.

use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use http::Response;
use tokio::time::Instant;
use tribune_core::CallError;

use super::{ATTEMPTS_MAX, Balancer, HEDGE_AFTER, HEDGE_FACTOR, RoutedRequest, SendAttempt, no_response};
use crate::call::discovery::NodeEndpoint;
use crate::call::remote_body::RemoteBody;
use crate::call::response_markers::is_leaderless;
use crate::call::timeout_grace;

/// A read that may be sent to several nodes.
pub(super) struct HedgedRead<'a> {
    balancer: &'a Balancer,
    routed: &'a RoutedRequest<'a>,
    order: &'a [NodeEndpoint],
    started: Instant,
}

impl<'a> HedgedRead<'a> {
    pub(super) fn new(balancer: &'a Balancer, routed: &'a RoutedRequest<'a>, order: &'a [NodeEndpoint]) -> Self {
        Self { balancer, routed, order, started: Instant::now() }
    }

    /// Returns the delay before hedging: a multiple of the first endpoint's usual latency. It leaves half of the
    /// contact timeout for the pings.
    fn hedge_delay(&self) -> Duration {
        let health = self.balancer.transport.health.lock();
        let usual = self.order.first().and_then(|first| health.measured_round_trip(first));
        HEDGE_AFTER.max(usual.unwrap_or_default() * HEDGE_FACTOR).min(self.routed.contact_timeout / 2)
    }

    pub(super) async fn run(self) -> Result<Response<RemoteBody>, CallError> {
        let balancer = self.balancer;
        let routed = self.routed;
        let contact_deadline = self.started + routed.contact_timeout;
        let search_until = self.started + routed.request.leader_search_max.max(routed.contact_timeout);
        let mut waiting = self.order.iter().take(ATTEMPTS_MAX).cloned();
        let mut attempts = FuturesUnordered::new();
        let mut pings = FuturesUnordered::new();
        let mut in_flight: Vec<NodeEndpoint> = Vec::new();

        // Under a silence rule, each attempt detects a dead node itself.
        let mut opened = routed.silence.is_some();
        let mut hedge = std::pin::pin!(tokio::time::sleep_until(self.started + self.hedge_delay()));
        let mut hedged = false;
        let mut permits = Vec::new();
        let mut give_up = std::pin::pin!(timeout_grace::sleep_with_grace(contact_deadline));
        let mut refusal = None;
        let mut send_next = |attempts: &mut FuturesUnordered<SendAttempt<'a>>, in_flight: &mut Vec<NodeEndpoint>| {
            let Some(next) = waiting.find(|it| routed.is_usable(it)) else { return false };
            in_flight.push(next.clone());
            attempts.push(balancer.attempt(next, &routed.request.request, routed));
            true
        };

        if !send_next(&mut attempts, &mut in_flight) {
            return Err(no_response());
        }
        loop {
            tokio::select! {
                // Prefer a ready response over an expired timer.
                biased;
                Some((endpoint, started, result)) = attempts.next() => {
                    in_flight.retain(|held| *held != endpoint);
                    let has_time = match result {
                        Ok(response) => {
                            let is_refused = is_leaderless(&response);
                            balancer.transport.note_success(&endpoint, (!is_refused).then(|| started.elapsed()));
                            if !is_refused {
                                return Ok(response);
                            }
                            refusal = Some(response);
                            // The next server may take equally long to report that it has no leader.
                            Instant::now() + started.elapsed() <= search_until
                        }
                        Err(error) => {
                            balancer.note_failure(&endpoint, &error, Some(started));
                            refusal.is_none() || Instant::now() < search_until
                        }
                    };
                    if has_time {
                        send_next(&mut attempts, &mut in_flight);
                    }
                    if attempts.is_empty() {
                        return refusal.ok_or_else(no_response);
                    }
                }
                Some(open) = pings.next(), if !pings.is_empty() => opened |= open,
                () = &mut hedge, if !hedged => {
                    hedged = true;
                    permits.extend(balancer.hedge_permits.try_acquire());
                    if !permits.is_empty() && send_next(&mut attempts, &mut in_flight) {
                        metrics::counter!("tribune.wan.hedged").increment(1);
                    }
                    if !opened {
                        for endpoint in in_flight.clone() {
                            pings.push(async move { balancer.ping(&endpoint, contact_deadline).await });
                        }
                    }
                }
                () = &mut give_up, if !opened && pings.is_empty() => {
                    let silent = CallError::Unknown("timed out waiting for a ping response".to_owned());
                    in_flight.iter().for_each(|it| balancer.note_failure(it, &silent, None));
                    return refusal.ok_or_else(no_response);
                }
            }
        }
    }
}
