//! Contention for a lock: the requests for one key take turns, so that a release does not set off a thundering herd.
//!
//! ```text
//!   GET ?contender ─▶ in line ─▶ first: waits until the key is free ─▶ response ─▶ PUT ?acquire ─▶ in line ─▶ log
//! ```
//!
//! Consul's clients use only the second queue. Each server has its own, so as many contenders race as there are
//! servers.

use std::sync::Arc;
use std::time::Duration;

use axum::response::Response;
use tokio::time::Instant;
use tracing::debug;
use tribune_core::acl::{Access, Resource};
use tribune_core::state::View;
use tribune_core::{
    Authority, Index, KvChange, KvKey, KvPut, SessionId, State, Topic, WatchedTopics, reauthorize_after,
};

use super::{apply_change, entry_query, refuse_empty, render_entry};
use crate::error::Error;
use crate::extract::{Authorized, Query};
use crate::key_queues::LockOffer;
use crate::read::datacenter_read::DatacenterRead;
use crate::response::JsonBody;
use crate::server_context::ServerContext;

/// Time for a contender to acquire a free key before the next one is told. One that has crashed delays the lock by this
/// much, and one that is farther away merely has to race.
const OFFER_TIME: Duration = Duration::from_millis(100);

/// How long an acquisition waits for earlier ones: several commits on a slow disk. Without a leader, each would
/// otherwise wait for the hold timeouts of all others.
const ACQUIRE_PATIENCE: Duration = Duration::from_millis(250);

/// Tries to acquire a key after the earlier attempts have ended. Those that arrive together all see it free, and would
/// each take a log entry to learn that they have lost. Once the winner is applied, a quorum round tells them.
pub(super) async fn acquire_in_turn(
    context: &Authorized<ServerContext>,
    put: KvPut,
    query: &Query,
) -> Result<JsonBody, Error> {
    let member = context.lock_queues.acquiring.join(&put.key);
    let mut turn = member.wait_for_turn(Instant::now() + ACQUIRE_PATIENCE).await;
    if holder(&context.dc.replica.state(), &put.key).is_some() {
        // The losers go on together, so that they share their quorum round.
        turn.take();
    }
    apply_change(context, KvChange::Put(put), query).await
}

/// Responds with a key once it is free and this contender's turn, or else like any blocking query.
pub(super) async fn get_key_in_turn(
    mut read: DatacenterRead,
    key: KvKey,
    session: SessionId,
) -> Result<Response, Error> {
    let (mut state, caller) = read.read_authorized().await?;
    let contender = LockContender { read: &read, key: &key, session };
    if contender.must_queue(&state, &caller) {
        debug!("waiting in line for a lock");
        drop(state);
        state = contender.wait_in_line(&caller).await?;
        read.end_wait();
    }

    let query = entry_query(&key);
    let render = move |view: View<'_>, layout| render_entry(view, &key, layout);
    let mut response = read.respond_from(state, query, render).await?;
    refuse_empty(&mut response);
    Ok(response)
}

/// A read by a session that wants to acquire a key.
struct LockContender<'a> {
    read: &'a DatacenterRead,
    key: &'a KvKey,
    session: SessionId,
}

impl LockContender<'_> {
    /// Only a contender that could use its turn queues, because any other would hold up those behind it.
    fn must_queue(&self, state: &State, caller: &Authority) -> bool {
        let known = self.read.options.index;
        if known == Index(0) || !state.has_reached(known) {
            return false;
        }
        let wants_turn = match holder(state, self.key) {
            Some(holder) => *holder != self.session,
            // Otherwise it knows that the key is free, and waits for the end of a lock delay.
            None => state.index_of(&Topic::Key(self.key.clone())) > known,
        };
        wants_turn && caller.allows(Resource::Key, self.key.as_str(), Access::Write)
    }

    /// Waits for the contender's turn and then for the key, and returns the state to respond from. Ends early if the
    /// caller's rights change.
    async fn wait_in_line(&self, caller: &Authority) -> Result<Arc<State>, Error> {
        let dc = &self.read.dc;
        let options = &self.read.options;
        let until = Instant::now() + dc.jitter.add_to(options.wait);
        let _waiting = dc.count_waiting();
        let member = self.read.lock_queues.waiting.join(self.key);
        let mut turn = None;
        let queued = async { turn = member.wait_for_turn(until).await };
        let queued = dc.replica.read_after_wait(dc.required_consistency(options), until, queued);
        let (state, _) = reauthorize_after(&*dc.authorizer, caller, queued).await?;
        match (state.transpose()?, &mut turn) {
            (Some(state), Some(last_offer)) => self.wait_until_offered(state, last_offer, caller, until).await,
            _ => self.read.read_state().await,
        }
    }

    /// Waits, as the first in line, until the key is free and no earlier contender is about to acquire it.
    async fn wait_until_offered(
        &self,
        mut state: Arc<State>,
        last_offer: &mut Option<LockOffer>,
        caller: &Authority,
        until: Instant,
    ) -> Result<Arc<State>, Error> {
        let topics = WatchedTopics::new(Topic::Key(self.key.clone()));
        loop {
            let index = state.index_of(topics.subject());
            let now = Instant::now();
            let open_offer = last_offer.filter(|offer| offer.index == index && now < offer.expires);
            let wake_at = match (holder(&state, self.key), open_offer) {
                (Some(holder), _) if *holder == self.session => return Ok(state),
                (Some(_), _) => until,
                // Its session has ended, so the next contender need not wait for it.
                (None, _) if state.view(&Authority::Unrestricted).session(&self.session).is_none() => return Ok(state),
                (None, Some(offer)) => until.min(offer.expires),
                (None, None) => {
                    *last_offer = Some(LockOffer { index, expires: now + OFFER_TIME });
                    return Ok(state);
                }
            };

            drop(state);
            let outcome = self.read.dc.watch(&topics, &self.read.options, caller, index, wake_at).await?;
            state = outcome.state;
            let now = Instant::now();
            // A wait ends early without a change when the server stops.
            let is_cut_short = now < wake_at && state.index_of(topics.subject()) == index;
            if now >= until || is_cut_short || outcome.authority != *caller {
                return Ok(state);
            }
        }
    }
}

fn holder<'a>(state: &'a State, key: &KvKey) -> Option<&'a SessionId> {
    state.view(&Authority::Unrestricted).kv_entry(key)?.value.session.as_ref()
}
