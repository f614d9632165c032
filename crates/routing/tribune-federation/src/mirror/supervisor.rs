//! The timer of the cache. It chooses the datacenters to follow, gives each a task, and turns the time, the links and
//! the local ACLs into events, so that neither followers nor watchers poll.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, timeout};
use tokio_util::task::AbortOnDropHandle;
use tribune_core::config_entry::ConfigKind;
use tribune_core::federation::RemoteCatalogs;
use tribune_core::prepared_query::failover_datacenters;
use tribune_core::{DatacenterName, Topic};

use super::datacenter::MirrorEvent;
use super::follower::FollowerSignals;
use super::watchers::MirrorChange;
use super::{CatalogMirror, FollowedDatacenter};

/// Interval between ticks. It bounds how late a new member is followed, and a change of trust or rights is noticed.
const TICK_INTERVAL: Duration = Duration::from_millis(500);

/// Interval at which the targets of failovers are looked for, which reads all prepared queries.
const MAINTENANCE_INTERVAL: Duration = Duration::from_secs(5);

/// Interval at which watched slices count as used, and the other servers are told again which datacenters are in use.
const REMINDER_INTERVAL: Duration = Duration::from_secs(15);

/// The task that follows one datacenter. Dropping it stops the task.
struct FollowerTask {
    signals: Arc<FollowerSignals>,
    _task: AbortOnDropHandle<()>,
}

/// Another datacenter, and whether it is trusted.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct MemberTrust {
    is_trusted: bool,
    name: DatacenterName,
}

impl CatalogMirror {
    /// Never returns. Dropping the future stops the followers.
    pub(super) async fn supervise(&self) {
        let mut followers = BTreeMap::new();
        let mut members = self.members_with_trust();
        let mut maintenance_due = Instant::now();
        let mut reminder_due = Instant::now() + REMINDER_INTERVAL;
        loop {
            let now = Instant::now();
            if now >= maintenance_due || self.0.config.replicates_trusted || !self.0.watchers.is_empty() {
                let current = self.members_with_trust();
                if current != members {
                    self.0.watchers.wake(change_between(&members, &current));
                    members = current;
                    maintenance_due = now;
                }
            }
            if now >= maintenance_due {
                maintenance_due = now + MAINTENANCE_INTERVAL;
                self.follow_needed();
            }
            if now >= reminder_due {
                reminder_due = now + REMINDER_INTERVAL;
                self.renew_uses();
            }
            self.tick();
            self.reconcile_followers(&mut followers);
            let _ = timeout(TICK_INTERVAL, self.0.added.notified()).await;
        }
    }

    /// Returns the other datacenters, nearest first, each with whether it is trusted. One that has withdrawn is
    /// omitted, so that its watchers wake and look elsewhere.
    fn members_with_trust(&self) -> Vec<MemberTrust> {
        let mut members = self.members();
        members.retain(|name| !self.0.forwarder.topology().route(name).is_ok_and(|route| route.is_withdrawn));
        members.into_iter().map(|name| MemberTrust { is_trusted: self.is_trusted(&name), name }).collect()
    }

    fn tick(&self) {
        let state = self.local_state();
        if let Some(state) = &state {
            self.0.watchers.check_tokens(state);
        }
        let acls = self.local_acls();

        let mut datacenters = self.0.datacenters.lock();
        let now = Instant::now();
        let whole = datacenters.values().filter(|followed| followed.mirror.is_followed_whole()).count();
        let bytes: usize = datacenters.values().map(FollowedDatacenter::bytes).sum();
        for (name, followed) in datacenters.iter_mut() {
            if let Some(state) = &state
                && followed.mirror.copy().lag().is_some_and(|lag| self.has_caught_up(state, lag))
            {
                self.drive(name, followed, MirrorEvent::AclsCaughtUp, now);
            }
            if let Some(acls) = &acls {
                self.drive(name, followed, MirrorEvent::LocalAcls(acls), now);
            }
            let tick = MirrorEvent::Tick {
                share: self.share_of(name, whole, bytes - followed.bytes()),
                heartbeat: self.0.forwarder.topology().route(name).ok().and_then(|route| route.heartbeat),
                has_prompt_watcher: self.0.watchers.has_prompt_watcher(name),
            };
            self.drive(name, followed, tick, now);
        }
    }

    fn renew_uses(&self) {
        for (names, topic, purpose) in self.0.watchers.subjects() {
            for name in &names {
                self.send(name, MirrorEvent::Watched(&topic, purpose));
            }
        }
        let datacenters = self.0.datacenters.lock();
        for (name, followed) in datacenters.iter() {
            // Only this server's own readers count, or the servers would keep reminding each other forever.
            if followed.mirror.last_read().is_some_and(|at| at.elapsed() <= self.0.config.retention()) {
                self.share(name, Topic::Nodes);
            }
        }
    }

    /// Forgets the unused datacenters, and leaves each of the others with one follower.
    fn reconcile_followers(&self, followers: &mut BTreeMap<DatacenterName, FollowerTask>) {
        let now = Instant::now();
        let mut datacenters = self.0.datacenters.lock();
        datacenters.retain(|_, followed| now - followed.mirror.last_use() <= self.0.config.retention());
        followers.retain(|name, follower| match datacenters.get(name) {
            // A datacenter that was forgotten and added again has other signals, and needs another task.
            Some(followed) => Arc::ptr_eq(&followed.signals, &follower.signals),
            None => false,
        });
        for (name, followed) in datacenters.iter() {
            if followers.contains_key(name) {
                continue;
            }
            let signals = followed.signals.clone();
            let task = tokio::spawn(self.clone().follow(name.clone(), signals.clone()));
            followers.insert(name.clone(), FollowerTask { signals, _task: AbortOnDropHandle::new(task) });
        }
    }

    /// Follows the datacenters that are replicated, or that a sameness group or a prepared query may fail over to.
    fn follow_needed(&self) {
        let config = &self.0.config;
        if config.max_stale.is_zero() {
            return;
        }
        let orders = self.failover_orders();
        let mut needed: BTreeSet<_> = config.replicate_from.iter().chain(orders.iter().flatten()).cloned().collect();
        if config.replicates_trusted && self.local_state().is_some() {
            needed.extend(self.nearest());
        }
        for name in needed {
            if name == config.datacenter || self.0.forwarder.topology().route(&name).is_err() {
                continue;
            }
            self.add(&name);
            self.send(&name, MirrorEvent::Needed);
            // A pool of connections looks up its name only after a failure, and must then get the right answer at once.
            if orders.iter().any(|order| order.len() > 1 && order[0] == name) {
                self.send(&name, MirrorEvent::Ranked);
            }
        }
    }

    /// Returns the datacenters of each sameness group and of each prepared query that fails over, in their order.
    fn failover_orders(&self) -> Vec<Vec<DatacenterName>> {
        let Some(state) = self.local_state() else { return Vec::new() };
        let own = &self.0.config.datacenter;
        let others = self.nearest();
        let mut orders = Vec::new();
        for entry in state.config_entries(ConfigKind::SamenessGroup) {
            if let Some(group) = entry.value.as_sameness_group() {
                orders.push(group.failover_order(&state, own, &others));
            }
        }
        for query in state.prepared_queries() {
            let query = &query.value.service;
            if query.fails_over() {
                orders.extend(failover_datacenters(query, &state, own, &others));
            }
        }
        orders
    }
}

fn change_between(old: &[MemberTrust], new: &[MemberTrust]) -> MirrorChange {
    let has_same_members = old.iter().collect::<BTreeSet<_>>() == new.iter().collect::<BTreeSet<_>>();
    if has_same_members { MirrorChange::Order } else { MirrorChange::Members }
}
