//! Datacenters with mutual TLS and default-deny ACLs, their tokens, and the services that the figures change.

use std::net::SocketAddr;
use std::ops::Range;
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use bytes::Bytes;
use memchr::memmem::find;
use serde_json::{Value, json};
use tribune_integration::{
    Federation, FederationSettings, Member, Request, TestCluster, long_election_timeout, merge_json,
};

use super::block_on;
use crate::dataset::{self, registration_on};
use crate::process;
use crate::server::Program;
use crate::wire::{self, TOKEN};

/// The name of the first datacenter, which is the primary.
pub(super) const SOURCE: &str = "dc1";
/// The secret of the service identity with which the benchmark reads, unless it has one per client.
pub(super) const READER: &str = "62656e63-6862-4e63-8862-000000000003";
/// Time allowed for anything that a debug build on a busy machine should do within seconds.
pub(super) const WAIT_LIMIT: Duration = Duration::from_secs(60);
/// The interval between polls, which cost the measured processes CPU time.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The port of every instance that has not changed. That of a changed one is higher by its revision.
pub(super) const PORT: u16 = 30_000;

/// Running datacenters. The last one is the local one, in which the clients are.
pub(super) struct Deployment {
    pub(super) federation: Federation,
}

/// A service of which only the first instance changes.
#[derive(Debug, Clone, Copy)]
pub(super) struct ChangingService {
    pub(super) name: &'static str,
    /// The number of the first instance's node.
    pub(super) first_node: usize,
    /// Whether each instance has its own node.
    pub(super) spread: bool,
}

impl Deployment {
    /// Starts datacenters with these numbers of servers, and `clients` client agents in the last.
    pub(super) fn start(program: &Program, servers: &[usize], clients: usize) -> Result<Self> {
        Self::start_with(settings(program, servers, clients))
    }

    /// Like `start`, without client agents, and with a harness link in front of each server.
    pub(super) fn start_linked(program: &Program, servers: &[usize]) -> Result<Self> {
        Self::start_with(FederationSettings { linked: true, ..settings(program, servers, 0) })
    }

    /// Starts datacenters with adjusted [`settings`].
    pub(super) fn start_with(settings: FederationSettings) -> Result<Self> {
        let mut deployment = Self { federation: Federation::launch(settings)? };
        // Client agents would cache that their tokens do not exist yet.
        for client in deployment.local().clients() {
            deployment.local_mut().kill(client)?;
        }

        deployment.federation.dc(0).wait_leader()?;
        poll("the management token exists", || Ok(deployment.create_token(&identity(READER, "reader")).is_ok()))?;
        for client in deployment.local().clients() {
            deployment.start_client(client)?;
        }
        for number in 0..deployment.federation.dcs().len() {
            deployment.federation.dc_mut(number).wait_formed()?;
        }
        deployment.federation.wait_joined()?;
        Ok(deployment)
    }

    /// Starts a client agent with a node identity for itself and a service identity for DNS.
    fn start_client(&mut self, client: usize) -> Result<()> {
        let name = self.local().name(client);
        let node = json!({"NodeName": name, "Datacenter": self.local().datacenter()});
        let agent = self.create_token(&json!({"NodeIdentities": [node]}))?;
        let default = self.create_token(&json!({"ServiceIdentities": [{"ServiceName": name}]}))?;
        let token_is_replicated = Request::new("GET", "/v1/acl/token/self").header("X-Consul-Token", &default);
        let server = self.local().http(0);
        poll("the tokens are replicated", || Ok(token_is_replicated.send(server).is_ok_and(|it| it.status == 200)))?;

        let node = self.local_mut().node_mut(client);
        node.configure(&json!({"acl": {"tokens": {"agent": agent, "default": default}}}))?;
        node.relaunch()
    }

    pub(super) fn local(&self) -> &TestCluster {
        self.federation.dc(self.federation.dcs().len() - 1)
    }

    fn local_mut(&mut self) -> &mut TestCluster {
        self.federation.dc_mut(self.federation.dcs().len() - 1)
    }

    /// Returns the HTTP address of a server of the first datacenter, to which all writes go.
    pub(super) fn source(&self) -> SocketAddr {
        self.federation.dc(0).http(0)
    }

    /// Writes to the first datacenter with the management token, and returns the response.
    pub(super) fn put(&self, target: &str, body: &Value) -> Result<Value> {
        let response = Request::new("PUT", target).body(body.to_string()).send(self.source())?;
        ensure!(response.status == 200, "PUT {target} returned {}: {}", response.status, response.text());
        response.json()
    }

    /// Sends one write for each of `numbers` to the first datacenter, concurrently.
    pub(super) fn put_all(
        &self,
        target: &'static str,
        numbers: Range<usize>,
        body: impl Fn(usize) -> Value + Copy + Send + 'static,
    ) -> Result<()> {
        let write = move |number| -> Bytes { wire::request("PUT", target, &body(number).to_string()) };
        block_on(dataset::send_all(self.source(), numbers, write)).map(drop)
    }

    /// Creates a token and returns its secret.
    pub(super) fn create_token(&self, token: &Value) -> Result<String> {
        let token = self.put("/v1/acl/token", token)?;
        Ok(token["SecretID"].as_str().context("token response has no secret")?.to_owned())
    }

    /// Registers `size` instances at revision 0.
    pub(super) fn load(&self, service: ChangingService, size: usize) -> Result<()> {
        self.put_all("/v1/catalog/register", 0..size, move |number| service.instance(number, 0))
    }

    /// Changes the first instance to `revision`.
    pub(super) fn change(&self, service: ChangingService, revision: u16) -> Result<()> {
        self.put("/v1/catalog/register", &service.instance(0, revision)).map(drop)
    }

    /// Returns the total CPU time of the local servers so far.
    pub(super) fn server_time(&self) -> Result<Duration> {
        self.local().servers().map(|server| process::processor_time(self.local().node(server).pid())).sum()
    }
}

impl ChangingService {
    /// A service with one node per instance.
    pub(super) const SPREAD: Self = Self { name: "spread", first_node: 0, spread: true };
    /// A service on one node, which no other service uses.
    pub(super) const DENSE: Self = Self { name: "dense", first_node: 9_000_000, spread: false };

    /// Returns the registration of an instance.
    pub(super) fn instance(self, number: usize, revision: u16) -> Value {
        let node = self.first_node + if self.spread { number } else { 0 };
        registration_on(node, self.name, number, PORT + revision)
    }

    /// Returns the target of a health read with this query string.
    pub(super) fn health(self, query: &str) -> String {
        format!("/v1/health/service/{}?{query}", self.name)
    }

    /// Returns the revision in a health response, which lists the first instance first.
    pub(super) fn revision_in(body: &[u8]) -> Option<u16> {
        const FIELD: &[u8] = b"\"Port\":";
        let value = &body[find(body, FIELD)? + FIELD.len()..];
        let digits = &value[..value.iter().position(|byte| !byte.is_ascii_digit())?];
        std::str::from_utf8(digits).ok()?.parse::<u16>().ok()?.checked_sub(PORT)
    }

    /// Returns the revision that a server has cached from the first datacenter, if it responds with one within `limit`.
    pub(super) fn cached_revision(self, server: SocketAddr, limit: Duration) -> Option<u16> {
        Self::revision_in(&self.read_cached().send_within(server, limit).ok()?.body)
    }

    /// Returns the request that reads the service from a server's cache of the first datacenter.
    pub(super) fn read_cached(self) -> Request {
        read(&self.health(&format!("dc={SOURCE}&cached")))
    }

    /// Waits until every local server has cached `revision` from the first datacenter.
    pub(super) fn wait_cached(self, deployment: &Deployment, revision: u16) -> Result<()> {
        deployment.local().server_addresses().into_iter().try_for_each(|server| {
            poll("a server caches the change", || Ok(self.cached_revision(server, WAIT_LIMIT) == Some(revision)))
        })
    }
}

/// Returns a GET request with the token [`READER`].
pub(super) fn read(target: &str) -> Request {
    Request::new("GET", target).header("X-Consul-Token", READER)
}

/// Returns a token with this secret and the identity of `service`.
pub(super) fn identity(secret: &str, service: &str) -> Value {
    json!({"SecretID": secret, "ServiceIdentities": [{"ServiceName": service}]})
}

/// Like the harness's `eventually`, with [`POLL_INTERVAL`] and [`WAIT_LIMIT`].
pub(super) fn poll(description: &str, mut condition: impl FnMut() -> Result<bool>) -> Result<()> {
    let started = Instant::now();
    while !condition()? {
        if started.elapsed() > WAIT_LIMIT {
            bail!("timed out after {WAIT_LIMIT:?} waiting for: {description}");
        }
        sleep(POLL_INTERVAL);
    }
    Ok(())
}

/// Returns the settings of [`Deployment::start`].
pub(super) fn settings(program: &Program, servers: &[usize], clients: usize) -> FederationSettings {
    let members = servers.iter().enumerate().map(|(number, count)| {
        let clients = if number + 1 == servers.len() { clients } else { 0 };
        Member::new(&format!("dc{}", number + 1), *count, clients).joining(if number == 0 { &[] } else { &[0] })
    });
    // The harness sends no token.
    let tokens = json!({"initial_management": TOKEN, "default": TOKEN, "replication": TOKEN});
    let acl = json!({"enabled": true, "default_policy": "deny", "enable_token_replication": true, "tokens": tokens});
    let mut configuration = json!({"primary_datacenter": SOURCE, "acl": acl});
    merge_json(&mut configuration, &long_election_timeout());
    FederationSettings { program: program.under_test(), members: members.collect(), configuration, linked: false }
}
