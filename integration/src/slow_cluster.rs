//! A datacenter with default Raft timeouts whose disks and links a test can slow down at any time.

use std::time::Duration;

use anyhow::Result;
use serde_json::json;

use crate::cluster::{ClusterSettings, NodeLocation, TestCluster};
use crate::host::Host;
use crate::link::{ForwardedPort, Link};
use crate::slow_disk::SlowDisk;

/// A datacenter in which each server has a [`SlowDisk`] and is behind a [`Link`].
pub struct SlowCluster {
    /// The agents. Their HTTP and DNS ports are not delayed.
    pub cluster: TestCluster,
    /// The disk of each server.
    pub disks: Vec<SlowDisk>,
    /// The link that carries the connections and datagrams to each server, and their responses.
    pub links: Vec<Link>,
}

impl SlowCluster {
    /// Starts a datacenter with these delays, and waits until it has formed.
    pub fn start(settings: ClusterSettings, fsync: Duration, round_trip: Duration) -> Result<Self> {
        let mut locations = settings.locations()?;
        let mut disks = Vec::new();
        let mut links = Vec::new();
        let mut extra = Vec::new();
        for NodeLocation { host, ports } in locations.iter_mut().take(settings.servers) {
            let disk = SlowDisk::create()?;
            disk.delay(fsync)?;
            host.wrapper.extend(disk.wrapper());
            disks.push(disk);

            let gossip = ForwardedPort { port: ports.serf_lan, datagrams: true };
            let requests = ForwardedPort { port: ports.server, datagrams: false };
            let link = Link::open(Host::loopback().address, host.address, &[gossip, requests])?;
            link.delay(round_trip / 2)?;
            extra.push(json!({"advertise_addr": link.address(), "performance": {"raft_multiplier": 5}}));
            links.push(link);
        }

        let mut cluster = TestCluster::launch(settings, locations, &extra)?;
        cluster.advertised = links.iter().map(Link::address).collect();
        cluster.wait_formed()?;
        Ok(Self { cluster, disks, links })
    }

    /// Sets the fsync latency of all servers.
    pub fn set_fsync(&self, fsync: Duration) -> Result<()> {
        self.disks.iter().try_for_each(|disk| disk.delay(fsync))
    }

    /// Sets the round-trip time to all servers.
    pub fn set_round_trip(&self, round_trip: Duration) -> Result<()> {
        self.links.iter().try_for_each(|link| link.delay(round_trip / 2))
    }
}
