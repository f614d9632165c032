//! The secret of a host or its operator is worthless at every entrance that takes a token.

use serde_json::json;
use tribune_integration::agent::contains;
use tribune_integration::machine::Machine;
use tribune_integration::step::step;
use tribune_integration::{Request, XDS_PORT, XdsSubscription, nacos};
use tribune_net::ca::CertificateHolder;
use tribune_rpc::NodeCall;

use crate::fixtures::tls_client::{TlsClient, block_on, sign};

fn secrets_of(host: &Machine) -> [String; 2] {
    [host.node_token(), format!("tribune-operator:{}", host.node_token())]
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs several loopback addresses")]
fn the_token_of_a_host_is_rejected_by_xds_and_nacos() {
    let ports = json!({"ports": {"xds": XDS_PORT, "nacos": nacos::PORT}});
    let server = Machine::new("server-1").configured(&ports).initialized();
    let subscribe = |token: &str| {
        block_on(Box::pin(async {
            XdsSubscription::open_with_node_token(server.http(), token, "consul").await?.next_ports().await
        }))
    };
    let list = |token: &str| {
        let request = Request::new("GET", &format!("/nacos/v1/ns/instance/list?serviceName=web&accessToken={token}"));
        request.send((server.http().ip(), nacos::PORT).into()).unwrap().status
    };
    step("another token works", || subscribe(&server.management_token()));
    assert_eq!(list(&server.management_token()), 200);
    for secret in secrets_of(&server) {
        step("xDS rejects it", || contains(&format!("{:?}", subscribe(&secret)), &["grpc-status", "not%20found"]));
        assert_eq!(list(&secret), 403);
    }
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs several loopback addresses")]
fn the_token_of_a_host_is_rejected_in_the_url_of_a_call_on_the_wan_port() {
    let server = Machine::new("server-1").initialized();
    let peer = TlsClient::new(&server, Some(&sign(&server.signing_key(), CertificateHolder::Server, &["dc1"])));
    let call = |token: &str| peer.send(server.wan(), "POST", &format!("{}?token={token}", NodeCall::Link.path()), &[]);
    // Only a call that has passed is decoded.
    assert_eq!(call(&server.management_token()).unwrap(), Some(400));
    for secret in secrets_of(&server) {
        assert_eq!(call(&secret).unwrap(), Some(403));
    }
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs several loopback addresses")]
fn the_token_of_a_host_cannot_hide_behind_one_that_its_agent_removes() {
    let server = Machine::new("server-1").initialized();
    let client = Machine::new("web1").joined(&server.invite("-client"));
    for secret in secrets_of(&client) {
        let request = Request::new("GET", "/v1/catalog/nodes").header("Authorization", &format!("Bearer {secret}"));
        let request = request.header("X-Consul-Token", "anonymous").header("Connection", "X-Consul-Token");
        let response = request.send(client.http()).unwrap();
        assert_eq!(response.status, 403, "{}", response.text());
    }
}
