//! Keeps this node's network coordinate up to date in the catalog. The gossip pool estimates it from its probes, so the
//! agent's token needs no access to other nodes.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::sleep;
use tokio_util::sync::CancellationToken;
use tracing::{debug, warn};
use tribune_core::coordinate::{Coordinate, NodeCoordinate};
use tribune_core::{AgentCommand, CallError, Catalog, CommandOutcome, Index, NodeName, Topic};
use tribune_gossip::GossipPool;
use tribune_local::SyncAuthorizer;

/// Minimum interval between updates.
const ROUND_INTERVAL_MIN: Duration = Duration::from_secs(15);

/// Maximum number of updates per second by all members together, as in Consul. Larger pools have longer intervals.
const POOL_UPDATES_PER_SECOND_MAX: f64 = 64.0;

/// Delay before the first update, which gives the leader time to register the node in the catalog.
const FIRST_ROUND_DELAY: Duration = Duration::from_secs(3);

/// Minimum movement that triggers a write, because every write is stored by all servers.
const MOVEMENT_MIN: Duration = Duration::from_micros(500);

/// Number of rounds after which the stored coordinate is read again, in case the catalog has lost it. That read returns
/// all records of the node, and would otherwise be most of an idle agent's traffic.
const ROUNDS_PER_READ: u32 = 8;

pub(crate) struct CoordinateUpdater {
    catalog: Arc<dyn Catalog>,
    authorizer: Arc<dyn SyncAuthorizer>,
    node: NodeName,
    /// The estimate at the last update.
    previous: Coordinate,
    /// The coordinate that was last read from the catalog or written to it.
    stored: Option<Coordinate>,
    rounds_since_read: u32,
    /// Whether the last update was denied by ACLs. Used to log the denial only once.
    is_denied: bool,
}

impl CoordinateUpdater {
    pub(crate) fn new(catalog: Arc<dyn Catalog>, authorizer: Arc<dyn SyncAuthorizer>, node: NodeName) -> Self {
        let previous = Coordinate::unknown();
        Self { catalog, authorizer, node, previous, stored: None, rounds_since_read: 0, is_denied: false }
    }

    /// Writes the pool's estimate regularly, until `stop`. Pauses while `is_idle` says that Consul is in charge,
    /// because only Consul knows the agent's token then.
    pub(crate) async fn run(mut self, pool: GossipPool, is_idle: impl Fn() -> bool, stop: CancellationToken) {
        let mut pause = FIRST_ROUND_DELAY;
        while stop.run_until_cancelled(sleep(pause)).await.is_some() {
            if is_idle() {
                continue;
            }
            let members = pool.members().len();
            let measured = pool.coordinate();
            // Without a measurement a node would seem to be near all others. Only one that is alone is at the origin.
            if measured.is_some() || members == 1 {
                self.run_round(measured).await;
                pause = Duration::from_secs_f64(members as f64 / POOL_UPDATES_PER_SECOND_MAX).max(ROUND_INTERVAL_MIN);
            }
        }
    }

    /// Runs one update. Failed reads and writes are retried in the next round.
    async fn run_round(&mut self, measured: Option<Coordinate>) {
        let updated = self.update_coordinate(measured).await;
        let was_denied = std::mem::replace(&mut self.is_denied, updated.as_ref().is_err_and(CallError::is_denied));
        match updated {
            Err(error) if self.is_denied && !was_denied => {
                warn!(error = error.reason(), "Coordinate update blocked by ACLs");
            }
            Err(error) => debug!(error = error.reason(), "failed to update this node's network coordinate"),
            Ok(()) => {}
        }
    }

    async fn update_coordinate(&mut self, measured: Option<Coordinate>) -> Result<(), CallError> {
        let coordinate = measured.unwrap_or_else(Coordinate::unknown);
        let previous = std::mem::replace(&mut self.previous, coordinate);
        metrics::histogram!("serf.coordinate.adjustment-ms", "network" => "lan")
            .record(previous.distance_to(&coordinate).as_secs_f64() * 1e3);

        let is_outdated =
            |stored| measured.is_some() && (stored == Coordinate::unknown() || has_moved(&stored, &coordinate));
        if !self.stored_coordinate().await?.is_none_or(is_outdated) {
            return Ok(());
        }

        let placed = NodeCoordinate { node: self.node.clone(), coordinate };
        let authority = self.authorizer.node_writer().await.map_err(CallError::from)?;
        let outcome = self.catalog.propose(AgentCommand::PutCoordinates([placed]), &authority).await;
        self.stored = matches!(outcome, Ok(CommandOutcome::Applied)).then_some(coordinate);
        outcome.map(drop)
    }

    /// Returns this node's coordinate in the catalog, which is read only if it is unknown or due.
    async fn stored_coordinate(&mut self) -> Result<Option<Coordinate>, CallError> {
        self.rounds_since_read = self.rounds_since_read.saturating_add(1);
        if self.stored.is_none() || self.rounds_since_read >= ROUNDS_PER_READ {
            self.stored = self.read_coordinate().await?;
            self.rounds_since_read = 0;
        }
        Ok(self.stored)
    }

    /// Reads this node's coordinate from the catalog, if it has one. A stale value is acceptable.
    async fn read_coordinate(&self) -> Result<Option<Coordinate>, CallError> {
        let key = self.node.folded();
        let topic = Topic::Node(key.clone());
        let state = self.catalog.wait_for_change(&topic, Index(0), Duration::ZERO, &self.authorizer.reader()).await?;
        Ok(state.coordinate(key.as_str()).copied())
    }
}

fn has_moved(from: &Coordinate, to: &Coordinate) -> bool {
    let least = MOVEMENT_MIN.as_secs_f64();
    let parts = from.vec.iter().zip(&to.vec);
    let others = [(&from.height, &to.height), (&from.adjustment, &to.adjustment)];
    parts.chain(others).any(|(from, to)| (from - to).abs() >= least)
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use tribune_core::{Authority, Command, Node, Registration};
    use tribune_raft::{Config, Replica, ReplicaStorage, ServerInfo};

    use super::*;
    use crate::supervisor::fixtures::{LoneLeader, TestLan, eventually, node};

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
    async fn only_the_first_measurement_and_movements_are_written() {
        let replica = replica().await;
        register(&replica, "n1").await;
        let name = NodeName::new("n1").unwrap();
        let mut updater =
            CoordinateUpdater::new(Arc::new(replica.clone()), Arc::new(tribune_local::OwnAuthority), name);
        let at = |micros| Some(Coordinate::at_distance(Duration::from_micros(micros)));
        let rounds = [
            (None, Some(Coordinate::unknown())),
            (at(100), at(100)),
            (at(300), at(100)),
            (at(900), at(900)),
            (None, at(900)),
        ];
        for (measured, stored) in rounds {
            updater.run_round(measured).await;
            assert_eq!(replica.state().coordinate("n1").copied(), stored, "{measured:?}");
        }
        replica.shutdown().await;
    }

    #[tokio::test]
    async fn the_stored_coordinate_is_read_only_every_few_rounds() {
        let replica = replica().await;
        register(&replica, "n1").await;
        let node = NodeName::new("n1").unwrap();
        let mut updater =
            CoordinateUpdater::new(Arc::new(replica.clone()), Arc::new(tribune_local::OwnAuthority), node.clone());
        let measured = Coordinate::at_distance(Duration::from_millis(1));
        updater.run_round(Some(measured)).await;

        let overwrite = Command::PutCoordinates(vec![NodeCoordinate { node, coordinate: Coordinate::unknown() }]);
        replica.propose(&Authority::unrestricted(), overwrite).await.unwrap();
        for round in 1..=ROUNDS_PER_READ {
            updater.run_round(Some(measured)).await;
            assert_eq!(replica.state().coordinate("n1") == Some(&measured), round == ROUNDS_PER_READ, "{round}");
        }
        replica.shutdown().await;
    }

    #[tokio::test(start_paused = true)]
    async fn updates_pause_while_consul_is_in_charge_and_end_at_the_stop() {
        let leader = LoneLeader::start().await;
        leader.write(Registration::new(node(1)).into()).await;
        let mut lan = TestLan::default();
        let pool = lan.start(1, &[]).await;
        let updater = CoordinateUpdater::new(
            Arc::new(leader.replica.clone()),
            Arc::new(tribune_local::OwnAuthority),
            node(1).name,
        );
        let is_idle = Cell::new(true);
        let stop = CancellationToken::new();
        let scenario = async {
            sleep(FIRST_ROUND_DELAY * 2).await;
            assert!(leader.replica.state().coordinate("n1").is_none());
            is_idle.set(false);
            eventually("the coordinate is written", || leader.replica.state().coordinate("n1").is_some()).await;
            stop.cancel();
        };
        tokio::join!(updater.run(pool, || is_idle.get(), stop.clone()), scenario);
        leader.stop().await;
    }
}
