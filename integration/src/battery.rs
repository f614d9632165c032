//! A battery of checks that every agent must pass for every datacenter. The same checks run against a server, a
//! follower, a client agent, or an agent in another datacenter with `?dc=`.

mod blocking;
mod registry;
mod store;

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use serde_json::Value;

use crate::http::{Request, Response};
use crate::wait::eventually;

/// Time allowed for a change to become visible. On an idle machine it takes milliseconds.
const SHOW_LIMIT: Duration = Duration::from_secs(20);

/// Marks the errors for which a check is retried.
const UNSERVED: &str = "request could not be served";

/// The agent under test and the datacenter that requests target.
#[derive(Debug, Clone)]
pub struct TestedAgent {
    /// A label for messages and object names, so that writes through different agents do not collide.
    pub name: String,
    /// The agent's HTTP address.
    pub address: SocketAddr,
    /// The target datacenter, if it is not the agent's own.
    pub datacenter: Option<String>,
    /// The agent's DNS address.
    pub dns: SocketAddr,
    /// An agent in the target datacenter, on which services are registered.
    pub local_agent: SocketAddr,
    /// The agent's node name.
    pub local_node: String,
    /// Maximum attempts per check while requests fail with status 500. With several servers, a machine that stalls for
    /// seconds makes the leader step down, which correctly fails in-flight requests. That will not happen on every
    /// attempt.
    pub attempts: usize,
}

/// One check of the battery.
type Check = fn(&TestedAgent) -> Result<()>;

/// All checks, with their names.
const CHECKS: [(&str, Check); 18] = [
    ("an agent service is registered and deregistered", registry::register_and_deregister_service),
    ("a failing check excludes its instance", registry::health_follows_the_check),
    ("an external node is registered and deregistered", registry::outside_node),
    ("a registration can specify its datacenter in the body", registry::datacenter_in_the_body),
    ("lists can be filtered", registry::filters),
    ("DNS resolves a service's address and port", registry::dns),
    ("lists of nodes, services and datacenters", registry::lists),
    ("responses carry freshness headers", registry::headers),
    ("cached responses carry cache headers", registry::cached),
    ("an unknown datacenter is rejected", registry::unknown_datacenter),
    ("keys are written, read and deleted", store::keys),
    ("keys are compared and swapped", store::swap),
    ("a tree of keys is listed and deleted", store::tree),
    ("sessions acquire and release locks", store::sessions),
    ("transactions are atomic", store::transactions),
    ("a blocking query returns with the change", blocking::wakes),
    ("a blocking query times out after its wait time", blocking::times_out),
    ("indexes increase on changes and never decrease", blocking::indexes_rise),
];

impl TestedAgent {
    /// Runs all checks. The error lists every failure.
    pub fn battery(&self) -> Result<()> {
        let failures: Vec<_> = CHECKS
            .iter()
            .filter_map(|(name, check)| Some(format!("{name}: {:#}", self.attempt(*check).err()?)))
            .collect();
        ensure!(
            failures.is_empty(),
            "through {}, {} of {} checks failed:\n{}",
            self.name,
            failures.len(),
            CHECKS.len(),
            failures.join("\n")
        );
        Ok(())
    }

    /// Runs one check, retrying with fresh names if a request could not be served. A wrong response fails immediately.
    fn attempt(&self, check: Check) -> Result<()> {
        let mut tested = self.clone();
        for next in 2..=self.attempts {
            match check(&tested) {
                Err(error) if format!("{error:#}").contains(UNSERVED) => {
                    tested.name = format!("{}-{next}", self.name);
                }
                done => return done,
            }
        }
        check(&tested)
    }

    /// A name that only the checks of this agent use.
    fn unique_name(&self, name: &str) -> String {
        format!("{name}-{}", self.name)
    }

    /// Adds the `dc` parameter to a path, if a datacenter is set.
    fn target(&self, path: &str) -> String {
        match &self.datacenter {
            None => path.to_owned(),
            Some(datacenter) => {
                let joint = if path.contains('?') { '&' } else { '?' };
                format!("{path}{joint}dc={datacenter}")
            }
        }
    }

    /// Sends a request to the agent under test and fails on status 500.
    fn send(&self, method: &str, path: &str, body: &str) -> Result<Response> {
        let response = self.send_any(method, path, body)?;
        ensure!(response.status != 500, "{method} {path}, {UNSERVED}: {}", response.text());
        Ok(response)
    }

    /// Sends a request to the agent under test and accepts any status.
    fn send_any(&self, method: &str, path: &str, body: &str) -> Result<Response> {
        Request::new(method, &self.target(path)).body(body).send(self.address)
    }

    /// Sends a GET that must return 200, and parses the JSON body.
    fn json(&self, path: &str) -> Result<Value> {
        expect_ok("GET", path, self.send("GET", path, "")?)?.json()
    }

    /// Sends a PUT that must return 200.
    fn put(&self, path: &str, body: &Value) -> Result<Response> {
        expect_ok("PUT", path, self.send("PUT", path, &body.to_string())?)
    }

    /// Sends a PUT to the catalog. Consul reads the datacenter of these requests only from the body.
    fn catalog(&self, verb: &str, mut body: Value) -> Result<Response> {
        if let Some(datacenter) = &self.datacenter {
            body["Datacenter"] = datacenter.as_str().into();
        }
        self.put(&format!("/v1/catalog/{verb}"), &body)
    }

    /// Sends a PUT to the local agent.
    fn put_locally(&self, path: &str, body: &str) -> Result<()> {
        expect_ok("PUT", path, Request::new("PUT", path).body(body).send(self.local_agent)?).map(drop)
    }

    /// Waits until the list at `path` has `count` elements.
    fn wait_for_count(&self, path: &str, count: usize) -> Result<()> {
        let mut last = Value::Null;
        let found = eventually(&format!("{count} elements of {path}"), SHOW_LIMIT, || {
            last = self.json(path)?;
            Ok(last.as_array().is_some_and(|list| list.len() == count))
        });
        found.with_context(|| format!("last seen: {last}"))
    }
}

fn expect_ok(method: &str, path: &str, response: Response) -> Result<Response> {
    ensure!(response.status != 500, "{method} {path}, {UNSERVED}: {}", response.text());
    if response.status != 200 {
        bail!("{method} {path} returned {}: {}", response.status, response.text());
    }
    Ok(response)
}

/// Returns the response's `X-Consul-Index`.
fn index(response: &Response) -> Result<u64> {
    let index = response.header("x-consul-index").context("response has no X-Consul-Index")?;
    Ok(index.parse()?)
}
