//! The ways in which clients read the healthy instances of a service.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use hickory_proto::op::{Message, ResponseCode};
use hickory_proto::rr::{RData, RecordType};
use tokio::runtime::Runtime;
use tribune_integration::agent::extended_error;
use tribune_integration::{DnsProbe, Request, Response, XdsSubscription};

use super::get;

/// How long a watcher pauses before it retries after an error.
const RETRY_PAUSE: Duration = Duration::from_millis(500);
/// The timeout of a blocking query. It outlasts the test, so only a wakeup delivers a change.
const WATCH_LIMIT: Duration = Duration::from_secs(900);

/// The ports of the healthy instances.
pub(crate) type Ports = BTreeSet<u16>;

/// Returns what a client sees now.
pub(crate) type Reader<T = Ports> = Box<dyn Fn() -> Result<T>>;

/// Queries `NAME.consul` over TCP, with the agent's DNS token.
pub(super) fn query_srv(agent: SocketAddr, name: &str) -> Result<Message> {
    let probe = DnsProbe::new(agent);
    let name = format!("{name}.consul.");
    let response = probe.query_tcp(&name, RecordType::SRV)?;
    let code = response.metadata.response_code;
    // Extended DNS Error 18 says that the token may read nothing.
    if code == ResponseCode::ServFail && extended_error(&probe.query(&name, RecordType::SRV)?) == Some(18) {
        return Ok(response);
    }
    ensure!(matches!(code, ResponseCode::NoError | ResponseCode::NXDomain), "{code}");
    Ok(response)
}

/// Sends an SRV query for each read.
pub(crate) fn dns(agent: SocketAddr, name: &str) -> Reader {
    let name = name.to_owned();
    Box::new(move || {
        let response = query_srv(agent, &name)?;
        let records = response.answers.iter();
        Ok(records.filter_map(|it| if let RData::SRV(srv) = &it.data { Some(srv.port) } else { None }).collect())
    })
}

/// Sends a request for each read.
pub(super) fn polling(agent: SocketAddr, request: Request) -> Reader<Response> {
    Box::new(move || request.send(agent))
}

/// Follows a service with blocking queries.
pub(crate) fn blocking(agent: SocketAddr, service: &str, token: &str) -> Reader {
    let latest = watch(agent, &format!("/v1/health/service/{service}?passing"), token);
    Box::new(move || ports_in(&latest()?))
}

/// Follows a target that has a query string, on a thread that ends when the reader is dropped and the agent stops. The
/// reader returns the last response, whatever its status.
pub(crate) fn watch(agent: SocketAddr, target: &str, token: &str) -> Reader<Response> {
    let request = get(&format!("{target}&wait=10m"), token);
    let latest = Arc::new(Mutex::new(None));
    let shared = Arc::downgrade(&latest);
    std::thread::spawn(move || {
        while follow_http(agent, &request, &shared).is_err() && shared.strong_count() > 0 {
            std::thread::sleep(RETRY_PAUSE);
        }
    });
    read_latest(latest)
}

/// Follows a name over xDS until `runtime` is dropped.
pub(super) fn xds(runtime: &Runtime, agent: SocketAddr, name: &str, token: &str) -> Reader {
    let name = name.to_owned();
    let token = token.to_owned();
    let latest = Arc::new(Mutex::new(None));
    let shared = latest.clone();
    runtime.spawn(async move {
        while let Err(error) = follow_xds(agent, &name, &token, &shared).await {
            // The agent ends the stream of a token that may not read the service.
            *shared.lock().unwrap() = error.to_string().contains(r#""grpc-status": "7""#).then(Ports::new);
            tokio::time::sleep(RETRY_PAUSE).await;
        }
    });
    read_latest(latest)
}

/// Returns the ports in a health response.
fn ports_in(response: &Response) -> Result<Ports> {
    ensure!(response.status == 200, "{} {}", response.status, response.text());
    let instances = response.json()?;
    let instances = instances.as_array().context("health response is not a list")?;
    Ok(instances.iter().map(|it| u16::try_from(it["Service"]["Port"].as_u64().unwrap()).unwrap()).collect())
}

fn read_latest<T: Clone + 'static>(latest: Arc<Mutex<Option<T>>>) -> Reader<T> {
    Box::new(move || latest.lock().unwrap().clone().context("no response"))
}

fn follow_http(agent: SocketAddr, first: &Request, latest: &Weak<Mutex<Option<Response>>>) -> Result<()> {
    let mut request = first.clone();
    loop {
        let response = request.send_within(agent, WATCH_LIMIT)?;
        let index = if response.status == 200 { response.header("X-Consul-Index").map(str::to_owned) } else { None };
        let Some(latest) = latest.upgrade() else { return Ok(()) };
        *latest.lock().unwrap() = Some(response);
        let index = index.context("the query has failed")?;
        request.target = format!("{}&index={index}", first.target);
    }
}

async fn follow_xds(agent: SocketAddr, name: &str, token: &str, latest: &Mutex<Option<Ports>>) -> Result<()> {
    let mut subscription = XdsSubscription::open(agent, token, name).await?;
    loop {
        let ports = subscription.next_ports().await?;
        *latest.lock().unwrap() = Some(ports);
    }
}
