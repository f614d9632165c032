//! Keeps this node's network coordinate up to date in the catalog. The coordinate is estimated from round-trip times to
//! other nodes and their coordinates.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, MissedTickBehavior};
use tokio_util::sync::CancellationToken;
use tracing::{debug, warn};
use tribune_core::coordinate::{Coordinate, CoordinateEstimator, NodeCoordinate};
use tribune_core::{AgentCommand, Authority, CallError, Catalog, FoldedName, Index, NodeName, Topic};
use tribune_local::SyncAuthorizer;

use crate::membership::PeerRoundTrip;

/// Interval between updates.
const ROUND_INTERVAL: Duration = Duration::from_secs(15);

/// Delay before the first update, which gives the leader time to register the node in the catalog.
const FIRST_ROUND_DELAY: Duration = Duration::from_secs(3);

/// Minimum movement that triggers a write, because every write is stored by all servers.
const MOVEMENT_MIN: Duration = Duration::from_micros(500);

/// Maximum number of peer coordinates that a client agent fetches per round.
const PEERS_QUERIED_MAX: usize = 8;

pub(crate) struct CoordinateUpdater {
    catalog: Arc<dyn Catalog>,
    authorizer: Arc<dyn SyncAuthorizer>,
    node: NodeName,
    /// `None` until the node's coordinate was read from the catalog.
    locator: Option<CoordinateEstimator>,
    /// Whether the last update was denied by ACLs. Used to log the denial only once.
    is_denied: bool,
}

impl CoordinateUpdater {
    /// Creates an updater that starts from the coordinate stored in the catalog.
    pub(crate) fn new(catalog: Arc<dyn Catalog>, authorizer: Arc<dyn SyncAuthorizer>, node: NodeName) -> Self {
        Self { catalog, authorizer, node, locator: None, is_denied: false }
    }

    /// Updates the coordinate regularly from the round trips that `measured` returns, until `stop`.
    pub(crate) async fn run(mut self, measured: impl Fn() -> Vec<PeerRoundTrip> + Send, stop: CancellationToken) {
        let mut ticks = tokio::time::interval_at(Instant::now() + FIRST_ROUND_DELAY, ROUND_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        while stop.run_until_cancelled(ticks.tick()).await.is_some() {
            self.run_round(&measured(), rand::random()).await;
        }
    }

    /// Runs one update. Failed reads and writes are retried in the next round.
    async fn run_round(&mut self, measured: &[PeerRoundTrip], seed: u64) {
        let updated = self.update_coordinate(measured, seed).await;
        let was_denied = std::mem::replace(&mut self.is_denied, updated.as_ref().is_err_and(CallError::is_denied));
        match updated {
            Err(error) if self.is_denied && !was_denied => {
                warn!(error = error.reason(), "Coordinate update blocked by ACLs");
            }
            Err(error) => debug!(error = error.reason(), "failed to update this node's network coordinate"),
            Ok(()) => {}
        }
    }

    async fn update_coordinate(&mut self, measured: &[PeerRoundTrip], seed: u64) -> Result<(), CallError> {
        let catalog = &*self.catalog;
        let reader = &self.authorizer.reader();
        let stored = read_coordinate(catalog, reader, self.node.as_str()).await?;
        let locator =
            self.locator.get_or_insert_with(|| stored.map(CoordinateEstimator::starting_at).unwrap_or_default());
        let before = locator.coordinate();
        locator.retain_peers(|peer| measured.iter().any(|(node, _)| node == peer));
        for (number, (node, round_trip)) in choose_peers(catalog, reader, measured, seed).into_iter().enumerate() {
            if let Some(peer_coordinate) = read_coordinate(catalog, reader, node).await? {
                locator.record_round_trip(node, &peer_coordinate, *round_trip, seed.wrapping_add(number as u64));
            }
        }

        let coordinate = locator.coordinate();
        metrics::histogram!("serf.coordinate.adjustment-ms", "network" => "lan")
            .record(before.distance_to(&coordinate).as_secs_f64() * 1e3);
        if stored.is_some_and(|published| !has_moved(&published, &coordinate)) {
            return Ok(());
        }

        let placed = NodeCoordinate { node: self.node.clone(), coordinate };
        let authority = self.authorizer.node_writer().await.map_err(CallError::from)?;
        catalog.propose(AgentCommand::PutCoordinates([placed]), &authority).await.map(drop)
    }
}

/// Reads a node's coordinate, if it has one. A stale value is acceptable.
async fn read_coordinate(
    catalog: &dyn Catalog,
    reader: &Authority,
    node: &str,
) -> Result<Option<Coordinate>, CallError> {
    let key = FoldedName::new(node);
    let topic = Topic::Node(key.clone());
    let state = catalog.wait_for_change(&topic, Index(0), Duration::ZERO, reader).await?;
    Ok(state.coordinate(key.as_str()).copied())
}

/// Selects the peers for this round: all of them if coordinates are available locally, otherwise a random subset.
fn choose_peers<'m>(
    catalog: &dyn Catalog,
    reader: &Authority,
    measured: &'m [PeerRoundTrip],
    seed: u64,
) -> Vec<&'m PeerRoundTrip> {
    let is_cached = catalog.cached(&Topic::Coordinates, reader).is_some();
    let peers_max = if is_cached { usize::MAX } else { PEERS_QUERIED_MAX };
    let start = usize::try_from(seed % measured.len().max(1) as u64).unwrap_or(0);
    measured.iter().cycle().skip(start).take(measured.len().min(peers_max)).collect()
}

fn has_moved(from: &Coordinate, to: &Coordinate) -> bool {
    let least = MOVEMENT_MIN.as_secs_f64();
    let parts = from.vec.iter().zip(&to.vec);
    let others = [(&from.height, &to.height), (&from.adjustment, &to.adjustment)];
    parts.chain(others).any(|(from, to)| (from - to).abs() >= least)
}

#[cfg(test)]
mod tests {
    use tribune_core::{Command, Node, Registration};
    use tribune_raft::{Config, Replica, ReplicaStorage, ServerInfo};

    use super::*;

    async fn replica() -> Replica {
        let name = NodeName::new("n1").unwrap();
        let address = "127.0.0.1:8300".parse().unwrap();
        let server = ServerInfo { id: "id".to_owned(), name, address };
        let replica = Replica::start(Config { bootstrap: true, ..Config::new(ReplicaStorage::Memory, server) });
        replica.await.unwrap()
    }

    async fn register(replica: &Replica, name: &str) {
        let node = Node::new(NodeName::new(name).unwrap(), "10.0.0.1");
        replica.propose(&Authority::unrestricted(), Command::from(Registration::new(node))).await.unwrap();
    }

    #[tokio::test]
    async fn coordinates_converge_to_the_round_trip_time() {
        let replica = replica().await;
        for name in ["n1", "n2"] {
            register(&replica, name).await;
        }

        let updater = |name: &str| {
            let name = NodeName::new(name).unwrap();
            CoordinateUpdater::new(Arc::new(replica.clone()), Arc::new(tribune_local::OwnAuthority), name)
        };
        let mut first = updater("n1");
        let mut second = updater("n2");
        for seed in 0..200 {
            first.run_round(&[("n2".to_owned(), Duration::from_millis(40))], seed).await;
            second.run_round(&[("n1".to_owned(), Duration::from_millis(40))], seed + 1000).await;
        }

        let state = replica.state();
        let distance = state.coordinate("n1").unwrap().distance_to(state.coordinate("n2").unwrap());
        assert!((30..50).contains(&distance.as_millis()), "{distance:?}");
        // An unchanged coordinate is not written again.
        let index = state.index();
        let coordinate = *state.coordinate("n1").unwrap();
        let mut again = updater("n1");
        again.run_round(&[], 7).await;
        assert_eq!(replica.state().coordinate("n1"), Some(&coordinate));
        assert_eq!(replica.state().index(), index);
        replica.shutdown().await;
    }
}
