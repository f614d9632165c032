//! The Nacos ports, used by scripted clients. The tests that wait for Nacos's timeouts are run by
//! `.ci/suite nacos`, and real clients are in `clients/nacos.rs`.

mod access;
mod configs;
mod drains;
mod failover;
mod fields;
mod grpc_client;
mod naming;
mod pushes;

use std::net::SocketAddr;

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use tribune_integration::nacos::PORT;
use tribune_integration::{
    Federation, Host, Member, NodeSettings, Request, Response, TestNode, eventually, long_election_timeout,
};

use crate::LIMIT;
use crate::outages::start_secured;
pub(crate) use grpc_client::GrpcClient;

/// Starts a server without ACLs.
pub(crate) fn start_node(configuration: Value) -> TestNode {
    let mut settings = NodeSettings { host: Host::loopback(), configuration, ..NodeSettings::default() };
    settings.configuration["ports"] = json!({"nacos": PORT});
    TestNode::start_with(settings).unwrap()
}

/// Starts datacenters with TLS, default-deny ACLs and the Nacos ports.
pub(crate) fn start_datacenters(members: Vec<Member>) -> Federation {
    let members = members.into_iter().map(|member| member.configured(&json!({"ports": {"nacos": PORT}})));
    start_secured(members.collect(), &long_election_timeout()["performance"])
}

pub(crate) fn address(node: &TestNode) -> SocketAddr {
    SocketAddr::new(node.http().ip(), PORT)
}

/// Sends a request below `/nacos/v1/`, with `form` as its body.
fn send(node: &TestNode, method: &str, target: &str, form: &[(&str, &str)]) -> Response {
    try_send(address(node), method, target, form).unwrap()
}

fn try_send(address: SocketAddr, method: &str, target: &str, form: &[(&str, &str)]) -> Result<Response> {
    let body = form_urlencoded::Serializer::new(String::new()).extend_pairs(form).finish();
    Request::new(method, &format!("/nacos/v1/{target}")).body(body).send(address)
}

#[track_caller]
fn assert_response(response: &Response, status: u16, part: &str) {
    assert!(response.status == status && response.text().contains(part), "{} {}", response.status, response.text());
}

/// Repeats `attempt` until it succeeds, and panics with its last error otherwise. The limit covers the time for which
/// the catalog keeps the instances of a failed agent.
#[track_caller]
pub(crate) fn retry<T>(mut attempt: impl FnMut() -> Result<T>) -> T {
    let mut result = attempt();
    let waited = eventually("an attempt succeeds", 2 * LIMIT, || {
        if result.is_err() {
            result = attempt();
        }
        Ok(result.is_ok())
    });
    result.context(format!("{waited:?}")).unwrap()
}

/// Returns the ports of the healthy hosts in a `serviceInfo`.
fn healthy_ports(info: &Value) -> Vec<u64> {
    let hosts = info["hosts"].as_array().unwrap().iter().filter(|host| host["healthy"] == true);
    hosts.map(|host| host["port"].as_u64().unwrap()).collect()
}

/// Waits until the HTTP API lists exactly these healthy ports, and returns the list.
#[track_caller]
fn wait_for_list(node: &TestNode, service: &str, ports: &[u64]) -> Value {
    retry(|| {
        let response = send(node, "GET", &format!("ns/instance/list?serviceName={service}"), &[]);
        ensure!(response.status == 200 && healthy_ports(&response.json()?) == ports, "{}", response.text());
        response.json()
    })
}

/// Waits until the catalog has this many entries of a service, and returns them.
#[track_caller]
pub(crate) fn wait_for_catalog(node: &TestNode, service_and_query: &str, count: usize) -> Vec<Value> {
    retry(|| {
        let entries: Vec<Value> =
            serde_json::from_value(node.json(&format!("/v1/health/service/{service_and_query}"))?)?;
        ensure!(entries.len() == count, "{}", json!(entries));
        Ok(entries)
    })
}
