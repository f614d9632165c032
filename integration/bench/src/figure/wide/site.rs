//! The running agents of one product: a server and a client agent, and a second datacenter of one server.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::atomic::{AtomicU32, Ordering};
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use tribune_integration::{Federation, FederationSettings, Member, Request, Response, XDS_PORT, nacos};

use super::catalog::{self, Revision};
use super::{Place, WideSize};
use crate::access::MANAGEMENT;
use crate::figure::block_on;
use crate::figure::production::setup::{self, LOCAL};
use crate::figure::wan::DATACENTER;
use crate::process;
use crate::server::Program;
use crate::wire::TOKEN;

/// The agents count as idle once they use less than a fifth of a core for this long.
const IDLE_TIME: Duration = Duration::from_millis(250);
/// How long the measurements wait for that.
const IDLE_LIMIT: Duration = Duration::from_secs(10);

/// The agents of one product, with the data set.
pub(crate) struct WideSite {
    federation: Federation,
    pub(super) is_consul: bool,
    pub(super) size: WideSize,
    /// The ID of a session with a TTL.
    pub(super) session: String,
    server: Endpoint,
    agent: Endpoint,
    revision: AtomicU32,
}

/// What a client needs to reach one agent.
#[derive(Debug, Clone)]
pub(super) struct Endpoint {
    pub(super) http: SocketAddr,
    pub(super) dns: SocketAddr,
    /// The binary whose commands are run.
    pub(super) program: PathBuf,
    pub(super) management_token: String,
    /// The cookie of a login to the UI. Empty for Consul.
    pub(super) cookie: String,
}

impl WideSite {
    /// Starts the agents and loads the data set. Blocks.
    pub(crate) fn start(program: &Program, size: WideSize) -> Result<Self> {
        let is_consul = program.under_test().is_consul();
        // Without the metadata of nodes, an answer has the records that an authoritative server would send.
        let mut configuration = json!({
            "ui_config": {"enabled": true}, "dns_config": {"enable_additional_node_meta_txt": false},
        });
        if !is_consul {
            configuration["ports"] = json!({"nacos": nacos::PORT, "xds": XDS_PORT});
        }
        let federation = setup::start_with(FederationSettings {
            program: program.under_test(),
            members: vec![Member::new(LOCAL, 1, 1), Member::new(DATACENTER, 1, 0)],
            configuration,
            linked: false,
        })?;
        let local = federation.dc(0);
        block_on(catalog::load_remote(federation.dc(1).http(0), size))?;
        block_on(catalog::load_local(local.http(0), size))?;

        let management_token = if is_consul { MANAGEMENT.to_owned() } else { local.management_token()? };
        let endpoint = |number| {
            let http = local.http(number);
            anyhow::Ok(Endpoint {
                http,
                dns: local.node(number).dns(),
                program: program.path.clone(),
                management_token: management_token.clone(),
                cookie: if is_consul { String::new() } else { log_in(http)? },
            })
        };
        let server = endpoint(0)?;
        let agent = endpoint(local.clients().start)?;
        let session = create_objects(&agent)?;
        Ok(Self { federation, is_consul, size, session, server, agent, revision: AtomicU32::new(1) })
    }

    /// Waits until the agents have finished the work that the loading has caused, or for a while. Blocks.
    pub(crate) fn settle(&self) -> Result<()> {
        let local = self.federation.dc(0);
        let nodes = [local.node(0), local.node(local.clients().start), self.federation.dc(1).node(0)];
        let used = || nodes.iter().map(|node| process::processor_time(node.pid())).sum::<Result<Duration>>();
        let started = Instant::now();
        loop {
            let before = used()?;
            sleep(IDLE_TIME);
            if used()? - before < IDLE_TIME / 5 || started.elapsed() > IDLE_LIMIT {
                return Ok(());
            }
        }
    }

    pub(super) fn endpoint(&self, place: Place) -> &Endpoint {
        match place {
            Place::Server => &self.server,
            Place::Agent => &self.agent,
        }
    }

    /// Returns a revision that no answer has had.
    pub(super) fn next_revision(&self) -> Revision {
        Revision(self.revision.fetch_add(1, Ordering::Relaxed))
    }
}

/// Creates a prepared query for all services, a TTL check and a session. Returns the ID of the session.
fn create_objects(agent: &Endpoint) -> Result<String> {
    let create = |method, target, body: Value| {
        let request = Request::new(method, target).header("X-Consul-Token", &agent.management_token);
        send(&request.body(body.to_string()), agent.http, 200)
    };
    let service = json!({"Service": "${name.full}", "Failover": {"Datacenters": [DATACENTER]}});
    create(
        "POST",
        "/v1/query",
        json!({"Name": "web-", "Template": {"Type": "name_prefix_match"}, "Service": service}),
    )?;
    create(
        "PUT",
        "/v1/agent/service/register",
        json!({"Name": "own-ttl", "Check": {"TTL": "1h", "Status": "passing"}}),
    )?;
    let session = create("PUT", "/v1/session/create", json!({"TTL": "1h"}))?.json()?;
    Ok(session["ID"].as_str().context("the session has no ID")?.to_owned())
}

/// Submits the UI's login form with [`TOKEN`], and returns the cookie.
fn log_in(agent: SocketAddr) -> Result<String> {
    let page = send(&Request::new("GET", "/ui/login"), agent, 200)?.text();
    let field = page.split_once(r#"name="form_token" value=""#).and_then(|(_, rest)| rest.split('"').next());
    let form = format!("form_token={}&token={TOKEN}", field.context("the login form has no CSRF token")?);
    let request = Request::new("POST", "/ui/login").header("Content-Type", "application/x-www-form-urlencoded");
    let response = send(&request.body(form), agent, 303)?;
    let cookie = response.header("Set-Cookie").and_then(|cookie| cookie.split(';').next());
    Ok(cookie.context("the login set no cookie")?.to_owned())
}

fn send(request: &Request, address: SocketAddr, status: u16) -> Result<Response> {
    let response = request.send(address)?;
    ensure!(response.status == status, "{} returned {}: {:.200}", request.target, response.status, response.text());
    Ok(response)
}
