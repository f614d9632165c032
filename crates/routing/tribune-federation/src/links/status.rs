//! The status of the links, for operators.

use std::time::{Duration, SystemTime};

use futures::future::BoxFuture;
use tokio::time::{Instant, sleep};
use tribune_core::federation::{DatacenterEntry, DatacenterStatus, FederationStatus, LinkState};
use tribune_core::{DatacenterName, Timestamp};
use tribune_net::WAN_SILENCE_MAX;

use super::directory::removal_reason;
use super::table::{DatacenterLink, LinkHealth, LinkTable};
use super::{Links, VERDICT_TIMEOUT};

/// Interval at which [`Links::check`] looks at the results of its probes.
const CHECK_INTERVAL: Duration = Duration::from_millis(10);
/// Maximum time from a first failed probe until the relays have failed too. After that, a relay did work.
const DETECTION_MAX: Duration = VERDICT_TIMEOUT.saturating_mul(2);

impl Links {
    /// Probes the links that have been quiet for a few seconds, and waits for the results if `waits`.
    pub fn check(&self, waits: bool) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            let started = Instant::now();
            let is_quiet = |link: &DatacenterLink| {
                link.endpoint().is_some() && link.last_contact.is_none_or(|last| last + WAN_SILENCE_MAX < started)
            };
            self.0.table.read().links.values().filter(|link| is_quiet(link)).for_each(|link| link.wake.notify_one());
            let is_open = || self.0.table.read().links.values().any(|link| is_quiet(link) || link.state.0.is_none());
            while waits && started.elapsed() < VERDICT_TIMEOUT && is_open() {
                sleep(CHECK_INTERVAL).await;
            }
        })
    }

    /// Returns the status as it is known now, without the ages of cached services.
    pub fn status(&self) -> FederationStatus {
        let table = self.current_table();
        let own = table.directory.own_entry();
        let others = table.directory.entries_after(0).filter(|entry| entry.name != table.directory.own);
        let entries = own.into_iter().chain(others.filter(|entry| entry.exists() || entry.is_removed));
        let mut conflicts = table.directory.conflicts(Instant::now());
        // Former servers that list this one's address call it too, and need no second report.
        if !conflicts.iter().any(|conflict| conflict.is_about_former_servers_of(&table.directory.own)) {
            let mut working = table.links.values().filter(|link| link.endpoint().is_some());
            conflicts.extend(working.find_map(|link| link.former_servers.clone()));
        }
        FederationStatus {
            datacenters: entries.filter_map(|it| table.entry(&it.name)).map(|it| self.status_of(&table, &it)).collect(),
            conflicts,
            ..FederationStatus::default()
        }
    }

    /// Returns for how long a datacenter has been unreachable or rejected, including the time that it took to detect
    /// that, or `None` if it is not known to be.
    pub fn lost_for(&self, datacenter: &DatacenterName) -> Option<Duration> {
        let table = self.0.table.read();
        let DatacenterLink { state: (state, since), failing_since, .. } = table.links.get(datacenter)?;
        let began = failing_since.filter(|failing| *since - *failing <= DETECTION_MAX).unwrap_or(*since).min(*since);
        state.as_ref().filter(|state| !state.is_reachable()).map(|_| began.elapsed())
    }

    /// Returns the time of the last response on the direct link to a datacenter.
    pub fn last_contact(&self, datacenter: &DatacenterName) -> Option<Instant> {
        self.0.table.read().links.get(datacenter)?.last_contact
    }

    fn status_of(&self, table: &LinkTable, entry: &DatacenterEntry) -> DatacenterStatus {
        let link = table.links.get(&entry.name);
        let (state, reason) = if entry.is_awaited {
            (LinkState::Unreachable, "it has not connected since the restore".to_owned())
        } else {
            match link {
                Some(link) => (link.state.0.clone().unwrap_or(LinkState::Unreachable), reason_of(link)),
                None if entry.is_removed => (LinkState::Rejected, removal_reason(&entry.name)),
                None => (LinkState::Local, String::new()),
            }
        };
        let round_trip = match link {
            Some(link) if state.is_reachable() => match link.endpoint() {
                Some(_) => link.distance.round_trip,
                None => table.distance(&entry.name, link),
            },
            _ => None,
        };
        let elapsed = link.map_or(self.0.started, |link| link.state.1).elapsed();
        let since = SystemTime::now().checked_sub(elapsed).map_or(Timestamp(0), Timestamp::from);
        let conflict = link.and_then(|link| link.health.conflict());
        let trust = self.judge(self.state().as_deref(), &table.restrictions, &entry.name);
        DatacenterStatus { entry: entry.clone(), state, trust, since, reason, conflict, round_trip, cache_age: None }
    }
}

fn reason_of(link: &DatacenterLink) -> String {
    match (&link.health, &link.state.0) {
        (LinkHealth::Up { is_tunnel: false, .. }, _) => "",
        (LinkHealth::Up { is_tunnel: true, .. }, _) => "it accepts no connections, and has opened a reverse tunnel",
        (LinkHealth::Down { reason, .. }, _) => reason,
        (LinkHealth::Connecting, Some(LinkState::Unreachable)) => {
            "federation.via excludes a direct link, and no trusted datacenter relays to it"
        }
        (LinkHealth::Connecting, _) if link.may_dial => "the first connection attempt is in progress",
        (LinkHealth::Connecting, _) => "federation.via excludes a direct link",
    }
    .to_owned()
}
