//! A datacenter without TLS admits only the hosts in `unauthenticated_networks`.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;

use serde_json::{Value, json};
use tribune_integration::agent::contains;
use tribune_integration::step::wait;
use tribune_integration::{Host, Network, NodeSettings, Ports, Ready, Request, TestNode};

use crate::LIMIT;

fn start_server(name: &str, host: &Host, arguments: &[String], mut configuration: Value) -> TestNode {
    configuration["node_name"] = json!(name);
    configuration["server"] = json!(true);
    configuration["ports"] = Ports::choose(host).unwrap().configuration(false);
    let arguments = arguments.to_vec();
    let settings =
        NodeSettings { host: host.clone(), arguments, configuration, ready: Ready::Responding, ..Default::default() };
    TestNode::start_with(settings).unwrap()
}

#[test]
#[ignore = "needs root; run .ci/run"]
fn only_a_listed_host_becomes_a_server() {
    let network = Network::create(3).unwrap();
    let [first, listed, neighbor] = network.hosts() else { unreachable!("the network has three hosts") };
    let flags = [first, listed].map(|host| format!("-unauthenticated-networks={}", host.address));
    let server = start_server("first", first, &flags, json!({"bootstrap_expect": 1, "unauthenticated_networks": []}));
    wait("write a secret", || server.put("/v1/kv/password", &json!("secret")).map(drop));

    let join = Request::new("PUT", &format!("/v1/agent/join/{}", first.address));
    let intruder = start_server("neighbor", neighbor, &[], json!({}));
    assert_eq!(join.send(intruder.http()).unwrap().status, 500);
    let member = start_server("listed", listed, &[], json!({}));
    assert_eq!(join.send(member.http()).unwrap().status, 200);
    wait("the listed server has the data", || contains(&member.get("/v1/kv/password?raw&stale")?.text(), &["secret"]));
    assert!(!server.get("/v1/agent/members").unwrap().text().contains("neighbor"));

    // The test's own address is not listed either. A caller that skips gossip gets no byte from the RPC port.
    let mut connection = TcpStream::connect((first.address, 8300)).unwrap();
    connection.set_read_timeout(Some(LIMIT)).unwrap();
    let _ = connection.write_all(b"GET /v1/kv/password HTTP/1.1\r\nHost: 127.0.0.1\r\nConnection: close\r\n\r\n");
    let mut response = String::new();
    let _ = connection.read_to_string(&mut response);
    assert_eq!(response, "");
}
