//! Attacks by hostile clients on one server, used by tests and by benchmarks of their impact on other clients.
//!
//! Each attack has a name, a description and a function that runs until the deadline of its [`AttackTarget`]. All
//! traffic uses loopback, and each client has its own loopback address so that the server can distinguish them.

mod availability;
mod connections;
mod http2;
mod questions;
mod target;
mod writes;

use anyhow::Result;

pub use availability::AvailabilityProbe;
pub use questions::load_service;
pub use target::AttackTarget;

/// An attack by a hostile client.
#[derive(Debug)]
pub struct Attack {
    /// The name used on the command line.
    pub name: &'static str,
    /// A short description.
    pub about: &'static str,
    /// Number of instances of the service `large` that the attack requires; see [`load_service`].
    pub instances: usize,
    /// The server's open file limit, if the attack depends on it.
    pub open_files: Option<u64>,
    /// The service that must stay available to other clients, in addition to plain HTTP and DNS over UDP.
    pub availability: Option<AvailabilityProbe>,
    needs: fn(&AttackTarget) -> Result<()>,
    run: fn(&AttackTarget) -> Result<u64>,
}

/// All attacks. Each of them caused harm at some point.
pub static ATTACKS: [Attack; 14] = [
    Attack::new("silent", "300 silent connections/s, one client", connections::silent),
    Attack::new("parked", "HTTP/2: blocking queries, 50 kB headers", http2::blocking_queries)
        .needs(http2::check_supported),
    Attack::new("unread", "HTTP/2: 9 MB responses, never read", http2::unread)
        .needs(http2::check_supported)
        .instances(20_000),
    Attack::new("filters", "unique filters on 60,000 instances", questions::filters).instances(60_000),
    Attack::new("orders", "unique sort orders, 60,000 instances", questions::orders).instances(60_000),
    Attack::new("template", "query that repeats its name 36,000 ×", questions::template),
    Attack::new("idle-dns", "1,024 idle DNS connections", connections::idle_dns)
        .availability(AvailabilityProbe::DnsTcp),
    Attack::new("idle-https", "1,024 unfinished TLS handshakes", connections::idle_https)
        .availability(AvailabilityProbe::Https),
    Attack::new("idle-node", "1,024 idle node port connections", connections::idle_node)
        .availability(AvailabilityProbe::Node),
    Attack::new("few-files", "1,200 idle connections, 1,024 files", connections::idle_http).open_files(1024),
    Attack::new("large-key", "one key of 510 kB rewritten", writes::large_key),
    Attack::new("slow-upload", "restores, one byte at a time", writes::slow_upload)
        .availability(AvailabilityProbe::Restore),
    Attack::new("random-names", "20,000 DNS queries/s, random names", questions::random_names),
    Attack::new("churn-node", "2,000 node port connections/s", connections::churn_node)
        .availability(AvailabilityProbe::Node),
];

impl Attack {
    const fn new(name: &'static str, about: &'static str, run: fn(&AttackTarget) -> Result<u64>) -> Self {
        Self { name, about, instances: 0, open_files: None, availability: None, needs: |_| Ok(()), run }
    }

    const fn instances(self, instances: usize) -> Self {
        Self { instances, ..self }
    }

    const fn open_files(self, open_files: u64) -> Self {
        Self { open_files: Some(open_files), ..self }
    }

    const fn availability(self, availability: AvailabilityProbe) -> Self {
        Self { availability: Some(availability), ..self }
    }

    const fn needs(self, needs: fn(&AttackTarget) -> Result<()>) -> Self {
        Self { needs, ..self }
    }

    /// Looks up an attack by name.
    pub fn named(name: &str) -> Option<&'static Self> {
        ATTACKS.iter().find(|attack| attack.name == name)
    }

    /// Returns an error with the reason if the attack is not possible against `target`.
    pub fn check(&self, target: &AttackTarget) -> Result<()> {
        (self.needs)(target)
    }

    /// Attacks until the target's deadline and returns the number of attempts. Rejections by the server are not errors.
    pub fn run(&self, target: &AttackTarget) -> Result<u64> {
        (self.run)(target)
    }
}
