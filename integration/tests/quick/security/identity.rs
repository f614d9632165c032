//! Verifies that what the holder of a certificate says about itself is not taken as fact.

use std::net::SocketAddr;

use anyhow::{Result, bail, ensure};
use serde_json::{Value, json};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::rustls::pki_types::ServerName;
use tribune_integration::{
    CertificateAuthority, CertificateFiles, ClusterSettings, Program, Request, TestCluster, eventually,
    long_election_timeout, skip,
};

use crate::LIMIT;
use crate::fixtures::wan_connector::connector;

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs several loopback addresses")]
fn a_client_certificate_cannot_choose_its_origin_in_the_audit_trail() {
    let Some((cluster, authority)) = start_server() else { return };
    let origin = json!({"node": "bastion", "datacenter": "dc9", "settings": {}, "writer": "192.0.2.1"});
    let request =
        http::Request::put("https://server.dc1.consul/v1/kv/a").header("x-tribune-origin", origin.to_string());
    call(&cluster, &authority.client("dc1").unwrap(), request, b"1".to_vec());

    let author = &first_change(&cluster, "key=a")["Author"];
    assert_eq!([&author["Address"], &author["Agent"], &author["Datacenter"]], ["127.0.0.1", "", "dc1"]);
    assert_eq!([&author["ReportedAddress"], &author["ReportedAgent"]], ["192.0.2.1", "bastion"]);
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs several loopback addresses")]
fn a_client_certificate_cannot_send_the_takeover_report_of_a_server() {
    let Some((cluster, authority)) = start_server() else { return };
    let is_refused = |identity: CertificateFiles| {
        let report = json!({"warnings": [], "serves_dns": true, "node_id": "", "registrations": [[], []]});
        let poll = rmp_serde::to_vec(&json!({"Poll": {"node": cluster.name(0), "report": report}})).unwrap();
        let reply = call(&cluster, &identity, http::Request::post("https://server.dc1.consul/rpc/takeover"), poll);
        String::from_utf8_lossy(&reply).contains("cannot speak for this node")
    };
    assert!(is_refused(authority.client("dc1").unwrap()));
    assert!(!is_refused(authority.server("dc1").unwrap()));
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs several loopback addresses")]
fn an_export_is_recorded_with_its_author() {
    let Some((cluster, _authority)) = start_server() else { return };
    let services = json!([{"Name": "billing", "Consumers": [{"Peer": "edge"}]}]);
    let entry = json!({"Kind": "exported-services", "Name": "default", "Services": services});
    cluster.send_until_ok(0, &Request::new("PUT", "/v1/config").body(entry.to_string())).unwrap();

    let change = first_change(&cluster, "kind=config&author=any");
    assert_eq!([&change["Object"], &change["What"]], ["exported-services", "added"]);
    assert_eq!(change["ValueBytes"], "billing: edge\n".len());
    assert_eq!(change["Author"]["Agent"], json!(cluster.name(0)));
}

fn start_server() -> Option<(TestCluster, CertificateAuthority)> {
    if Program::under_test().is_consul() {
        skip("it has no audit trail, and its ports speak another protocol");
        return None;
    }
    let authority = CertificateAuthority::create(&Program::under_test()).unwrap();
    let settings = ClusterSettings { servers: 1, configuration: long_election_timeout(), ..ClusterSettings::default() };
    let locations = settings.locations().unwrap();
    let tls = authority.server("dc1").unwrap().configuration();
    let mut cluster = TestCluster::launch(settings, locations, &[tls]).unwrap();
    cluster.wait_formed().unwrap();
    Some((cluster, authority))
}

fn first_change(cluster: &TestCluster, filter: &str) -> Value {
    let mut change = Value::Null;
    let found = eventually("the change is recorded", LIMIT, || {
        change = cluster.get(0, &format!("/v1/tribune/history?{filter}"))?.json()?["Changes"][0].clone();
        Ok(!change.is_null())
    });
    found.unwrap();
    change
}

/// Sends a request to the server's RPC port, and returns the body of a successful response.
fn call(cluster: &TestCluster, identity: &CertificateFiles, head: http::request::Builder, body: Vec<u8>) -> Vec<u8> {
    let location = cluster.location(0);
    let to = SocketAddr::from((location.host.address, location.ports.server));
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(async { timeout(LIMIT, Box::pin(exchange(to, identity, head, body))).await }).unwrap().unwrap()
}

async fn exchange(
    to: SocketAddr,
    identity: &CertificateFiles,
    head: http::request::Builder,
    body: Vec<u8>,
) -> Result<Vec<u8>> {
    let name = ServerName::try_from("server.dc1.consul")?;
    let stream = connector(identity)?.connect(name, TcpStream::connect(to).await?).await?;
    let (mut client, connection) = h2::client::handshake(stream).await?;
    let (response, mut sending) = client.send_request(head.body(())?, false)?;
    sending.send_data(body.into(), true)?;

    let read = async {
        let mut response = response.await?;
        let mut reply = Vec::new();
        while let Some(chunk) = response.body_mut().data().await {
            reply.extend_from_slice(&chunk?);
        }
        ensure!(response.status().is_success(), "{}: {}", response.status(), String::from_utf8_lossy(&reply));
        Ok(reply)
    };
    tokio::select! {
        reply = read => reply,
        closed = connection => bail!("the connection closed without a response: {closed:?}"),
    }
}
