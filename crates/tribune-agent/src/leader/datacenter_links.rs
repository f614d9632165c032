//! Records in the history when a remote datacenter becomes unreachable and when it recovers, and logs when datacenters
//! disagree about the primary. It reads the state of the links, and causes no traffic.

use std::time::Duration;

use futures::future::BoxFuture;
use tokio::time::sleep;
use tracing::{info, warn};
use tribune_api::federation::primary_disagreement;
use tribune_core::federation::{DatacenterEntry, FederationStatus, LinkState};
use tribune_core::{Command, DatacenterName, State};
use tribune_federation::Links;
use tribune_raft::{LeaderDuty, LeaderTerm, Replica};

/// Interval between looks at the links.
const INTERVAL: Duration = Duration::from_secs(1);
/// Duration from which a partition is recorded.
const PARTITION_MIN: Duration = Duration::from_secs(10);
/// Number of rounds for which a disagreement must last. A promotion causes a brief one.
const DISAGREEMENT_ROUNDS: u32 = 3;

/// The leader's duty to record the partitions between datacenters.
pub(crate) struct LinkHistory {
    pub(crate) replica: Replica,
    pub(crate) links: Links,
}

impl LeaderDuty for LinkHistory {
    fn lead<'a>(&'a self, term: &'a LeaderTerm) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            loop {
                sleep(INTERVAL).await;
                for change in self.pending_changes() {
                    if let Err(error) = term.propose(change).await {
                        warn!(%error, "failed to record datacenter link change");
                        break;
                    }
                }
            }
        })
    }
}

impl LinkHistory {
    fn pending_changes(&self) -> Vec<Command> {
        let Self { replica, links } = self;
        let status = links.status();
        let state = replica.state();
        link_changes(&state, &status, |name| links.lost_for(name), |name| links.entry(name))
    }
}

/// Logs each lasting disagreement about the primary, and its end. Never returns.
pub(crate) async fn log_primary_disagreements(links: Links) {
    let mut log = DisagreementLog { current: None, rounds: 0, logged: None };
    loop {
        sleep(INTERVAL).await;
        if log.observe(primary_disagreement(&links.status())) {
            match &log.logged {
                Some(problem) => warn!("{problem}"),
                None => info!("the reachable datacenters agree about the primary"),
            }
        }
    }
}

/// Decides when a disagreement, or its end, has lasted long enough to be logged.
struct DisagreementLog<P> {
    current: Option<P>,
    /// The number of consecutive rounds with `current`.
    rounds: u32,
    logged: Option<P>,
}

impl<P: Clone + PartialEq> DisagreementLog<P> {
    /// Records one round. Returns whether `logged` has changed.
    fn observe(&mut self, current: Option<P>) -> bool {
        self.rounds = if current == self.current { self.rounds.saturating_add(1) } else { 1 };
        self.current = current;
        let is_due = self.rounds == DISAGREEMENT_ROUNDS && self.logged != self.current;
        if is_due {
            self.logged.clone_from(&self.current);
        }
        is_due
    }
}

/// Logs the datacenters whose recorded state is outdated, and returns the commands that update it.
fn link_changes(
    state: &State,
    status: &FederationStatus,
    lost_for: impl Fn(&DatacenterName) -> Option<Duration>,
    entry_of: impl Fn(&DatacenterName) -> Option<DatacenterEntry>,
) -> Vec<Command> {
    let mut changes = Vec::new();
    for other in status.datacenters.iter().filter(|it| it.state != LinkState::Local && it.entry.is_member()) {
        let datacenter = &other.entry.name;
        let was_cut = state.is_cut_off(&other.entry.name);
        if was_cut && other.state.is_reachable() {
            info!(%datacenter, "remote datacenter reachable again");
            changes.push(Command::SetDatacenterLink { datacenter: datacenter.clone(), is_cut: false });
        } else if !was_cut && lost_for(datacenter).is_some_and(|time| time >= PARTITION_MIN) {
            warn!(%datacenter, reason = other.reason, "remote datacenter unreachable");
            changes.push(Command::SetDatacenterLink { datacenter: datacenter.clone(), is_cut: true });
        }
    }

    let is_gone = |name: &DatacenterName| entry_of(name).is_some_and(|entry| !entry.is_member());
    let recorded = state.federation().datacenters().map(|entry| &entry.name);
    for name in recorded.filter(|name| state.is_cut_off(name) && is_gone(name)) {
        changes.push(Command::SetDatacenterLink { datacenter: name.clone(), is_cut: false });
    }
    changes
}

#[cfg(test)]
mod tests {
    use tribune_core::federation::{DatacenterStatus, DatacenterTrust, FederationChange, WanServer, WanServerStatus};
    use tribune_core::{Index, Timestamp};

    use super::*;
    use crate::supervisor::fixtures::dc;

    /// Returns a `!` for each round that logs. A letter in `rounds` is a disagreement, and a dot is none.
    fn logged_rounds(rounds: &str) -> String {
        let mut log = DisagreementLog { current: None, rounds: 0, logged: None };
        let mark = |round: char| if log.observe((round != '.').then_some(round)) { '!' } else { '.' };
        rounds.chars().map(mark).collect()
    }

    #[test]
    fn only_lasting_changes_of_a_disagreement_are_logged() {
        assert_eq!(logged_rounds("...aa...ab"), "..........");
        assert_eq!(logged_rounds("aaaa.aaabbb...."), "..!.......!..!.");
    }

    fn set_link(is_cut: bool) -> Command {
        Command::SetDatacenterLink { datacenter: dc("dc2"), is_cut }
    }

    /// Returns the entry of dc2 with one server.
    fn member_entry() -> DatacenterEntry {
        let server = WanServer {
            version: 1,
            status: WanServerStatus::Alive,
            address: ([127, 0, 0, 2], 8302).into(),
            tags: Default::default(),
            via: Vec::new(),
            primary: None,
            is_primary_by_default: false,
            log_id: None,
        };
        DatacenterEntry { servers: [("n2".into(), server)].into(), ..DatacenterEntry::new(dc("dc2")) }
    }

    fn status_with(state: LinkState) -> FederationStatus {
        let other = DatacenterStatus {
            entry: member_entry(),
            state,
            trust: DatacenterTrust::Trusted,
            since: Timestamp(1),
            reason: String::new(),
            conflict: None,
            round_trip: None,
            cache_age: None,
        };
        FederationStatus { datacenters: vec![other], ..FederationStatus::default() }
    }

    #[test]
    fn a_lasting_partition_and_its_end_are_recorded_once() {
        let mut state = State::default();
        for (link, lost_for, expected) in [
            (LinkState::Direct, None, None),
            (LinkState::Unreachable, Some(PARTITION_MIN / 2), None),
            (LinkState::Unreachable, Some(PARTITION_MIN), Some(true)),
            (LinkState::Rejected, Some(PARTITION_MIN * 2), None),
            (LinkState::Relayed(dc("dc3")), None, Some(false)),
            (LinkState::Direct, None, None),
        ] {
            let changes = link_changes(&state, &status_with(link.clone()), |_| lost_for, |_| Some(member_entry()));
            assert_eq!(changes, Vec::from_iter(expected.map(set_link)), "{link:?} for {lost_for:?}");
            for change in &changes {
                state.apply(Index(state.index().0 + 1), change);
            }
        }
    }

    #[test]
    fn a_partition_ends_with_the_removal_of_its_datacenter() {
        let mut state = State::default();
        state.apply(Index(1), &set_link(true));
        state.apply(Index(2), &FederationChange::Remove(dc("dc2")).into());
        let changes_with = |entry: Option<DatacenterEntry>| {
            link_changes(&state, &FederationStatus::default(), |_| None, |_| entry.clone())
        };
        assert_eq!(changes_with(Some(DatacenterEntry::new(dc("dc2")))), [set_link(false)]);
        assert!(changes_with(Some(member_entry())).is_empty());
        assert!(changes_with(None).is_empty(), "the links may not have read the directory yet");
    }
}
