//! Simulated blocking queries, one per topic on each server. The watched data only grows, so its size identifies each
//! result.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use tokio::time::Instant;
use tribune_core::{Authority, FoldedName, Index, State, Topic};
use tribune_raft::Replica;

use crate::sim::chain;
use crate::sim::oracle::Violation;
use crate::sim::simulation::Simulation;

/// Maximum wait of a watcher. Longer than a seed lasts, so that the timeout cannot mask a missed wakeup.
const WAIT: Duration = Duration::from_secs(300);
/// Longer than a server takes to stop.
const STOPPING: Duration = Duration::from_secs(5);
const RETRY_PAUSE: Duration = Duration::from_millis(50);
/// Interval between checks for missed wakeups. Waking takes no simulated time.
const POLL_INTERVAL: Duration = Duration::from_millis(7);
/// The service that the clients register.
const SERVICE: &str = "web";

/// The oracle for the watchers' observations.
#[derive(Debug, Default)]
pub(crate) struct WatcherOracle {
    /// The last index of each since its server started.
    seen: BTreeMap<(usize, Topic), Index>,
    /// Results by index, which must be the same on all servers.
    responses: BTreeMap<(Topic, Index), usize>,
    /// The indexes that the log was shifted to.
    shifts: BTreeSet<Index>,
}

impl WatcherOracle {
    /// Invariant: an index never decreases on a server, and changes exactly when the result does or it is shifted.
    fn record_response(&mut self, server: usize, topic: &Topic, state: &State) -> Result<(), Violation> {
        let index = state.index_of(topic);
        let size = size(state, topic);
        let before = self.seen.insert((server, topic.clone()), index).unwrap_or_default();
        if index < before {
            return Err(format!("BROKEN: {topic:?} fell from {before} to {index} on server {server}"));
        }

        self.shifts.insert(state.renumbered_at());
        self.responses.insert((topic.clone(), index), size);
        let of_topic = |at: &Index| (topic.clone(), *at);
        let older = self.responses.range(of_topic(&Index(0))..of_topic(&index)).next_back();
        let newer = self.responses.range(of_topic(&Index(index.0 + 1))..=of_topic(&Index(u64::MAX))).next();
        let follows = |old, new, at: Index| old < new || (old == new && self.shifts.contains(&at));
        let is_another = older.is_none_or(|(_, older)| follows(*older, size, index))
            && newer.is_none_or(|((_, at), newer)| follows(size, *newer, *at));
        if is_another {
            Ok(())
        } else {
            Err(format!("BROKEN: the watcher of {topic:?} received {size} as a change at {index}"))
        }
    }
}

fn topics() -> [Topic; 2] {
    [Topic::Service(FoldedName::new(SERVICE)), chain::topic()]
}

fn size(state: &State, topic: &Topic) -> usize {
    match topic {
        Topic::Service(_) => {
            let authority = Authority::unrestricted();
            state.view(&authority).service(SERVICE).map_or(0, |service| service.instance_count())
        }
        _ => chain::links(state).0.len(),
    }
}

/// Waits on one server whenever it runs, for all topics.
pub(crate) async fn watch(simulation: Rc<Simulation>, server: usize) {
    loop {
        let Some(replica) = simulation.server(server) else {
            tokio::time::sleep(RETRY_PAUSE).await;
            continue;
        };
        let mut leadership = replica.watch_leadership();
        let ended = async { while leadership.next_role().await.is_some() {} };
        let [one, other] = topics().map(|topic| follow(&simulation, server, &replica, topic));
        tokio::select! {
            () = ended => {}
            () = one => {}
            () = other => {}
        }
        simulation.watchers.borrow_mut().seen.retain(|(on, _), _| *on != server);
        tokio::time::sleep(RETRY_PAUSE).await;
    }
}

/// Starts from the server's current state, even if it knows no leader yet.
async fn follow(simulation: &Simulation, server: usize, replica: &Replica, topic: Topic) {
    let mut state = replica.state();
    loop {
        simulation.expect(simulation.watchers.borrow_mut().record_response(server, &topic, &state));
        let seen = state.index_of(&topic);
        let until = Instant::now() + WAIT;
        state = replica.changed(&topic, seen, until).await;
        let index = state.index_of(&topic);
        simulation.note(&format!("{topic:?} is at {index} on {server}"));
        // A lagging server returns immediately instead of blocking its client.
        if index <= seen && Instant::now() < until && state.index() >= seen {
            // A stopping server ends waits immediately, so its watcher exits too.
            tokio::time::sleep(STOPPING).await;
            simulation.expect(Err(format!("BROKEN: the watcher of {topic:?} on {server} was woken for nothing")));
        }
    }
}

/// Invariant: watchers are woken immediately. Checks all of them continuously.
pub(crate) async fn check_wake_ups(simulation: Rc<Simulation>) {
    let mut late = BTreeSet::new();
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let seen = simulation.watchers.borrow().seen.clone();
        let asleep = |server: usize, topic: &Topic, seen: Index| {
            simulation.server(server).is_some_and(|replica| replica.state().index_of(topic) > seen)
        };
        let now = seen.into_iter().filter(|((server, topic), seen)| asleep(*server, topic, *seen)).collect();
        if let Some(((server, topic), seen)) = late.intersection(&now).next() {
            // A stopping server ends waits immediately, so its watcher exits too.
            tokio::time::sleep(STOPPING).await;
            simulation.expect(Err(format!("BROKEN: the watcher of {topic:?} on {server} sleeps on at {seen}")));
        }
        late = now;
    }
}

/// Invariant: a watcher on a participating server is notified of the last change.
pub(crate) async fn check_notified(simulation: &Simulation, servers: &[usize], deadline: Instant) {
    for (server, topic) in servers.iter().flat_map(|server| topics().map(|topic| (*server, topic))) {
        let newest = || simulation.server(server).unwrap().state().index_of(&topic);
        let seen = || simulation.watchers.borrow().seen.get(&(server, topic.clone())).copied();
        while seen() != Some(newest()) {
            let seen = seen();
            let newest = newest();
            assert!(
                Instant::now() < deadline,
                "BROKEN: the watcher of {topic:?} on {server} has seen {seen:?}, not {newest}"
            );
            tokio::time::sleep(RETRY_PAUSE).await;
        }
    }
}
