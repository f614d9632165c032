//! The spellings of keys and addresses that Consul accepts, against a running agent.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, TcpListener};
use std::process::Command;
use std::time::Duration;

use tokio::net::{TcpStream, UdpSocket};
use tokio::time::timeout;
use tribune_core::DatacenterName;
use tribune_net::ca::{self, CaRequest, CertificateHolder, CertificateRequest};

use crate::daemon::{get, json, put, start};

/// Timeout for one response on a busy machine.
const TEST_TIMEOUT: Duration = Duration::from_secs(30);

/// A query for the address of `one.node.consul`.
const QUESTION: &[u8] = b"\0\x07\0\0\0\x01\0\0\0\0\0\0\x03one\x04node\x06consul\0\0\x01\0\x01";

#[tokio::test(flavor = "multi_thread")]
async fn watches_ignore_a_leading_slash() {
    let dir = tempfile::tempdir().unwrap();
    let daemon = start(dir.path(), "").await.unwrap();
    put(daemon.http_addresses[0], "/v1/kv/app/limit", "1").await;
    let address = format!("-http-addr=:{}", daemon.http_addresses[0].port());
    for subject in ["-type=key -key=/app/limit", "-type=keyprefix -prefix=/ap", "-type=keyprefix -prefix=/"] {
        let mut command = Command::new(env!("CARGO_BIN_EXE_tribune"));
        command.args(["watch", &address]).args(subject.split(' '));
        let output = tokio::task::block_in_place(|| command.output()).unwrap();
        assert!(String::from_utf8_lossy(&output.stdout).contains("\"app/limit\""), "{subject}: {output:?}");
    }
    daemon.stop(false).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs IPv6; run .ci/run"]
async fn wildcards_cover_both_ip_versions() {
    TcpListener::bind("[::1]:0").expect("enable IPv6 on the loopback interface");
    // A port that the kernel has chosen for IPv6 may belong to a connection of another test on IPv4.
    let free = tribune_integration::free_port().unwrap();
    for (written, ports) in [("0.0.0.0", ""), ("::", ""), ("0.0.0.0 ::", &*format!("http = {free}"))] {
        let dir = tempfile::tempdir().unwrap();
        let more = format!(
            "client_addr = {written:?} ports {{ {ports} }} serf_lan = \"0.0.0.0\" advertise_addr = \"::1\" \
             unauthenticated_networks = [\"::1/128\", \"127.0.0.0/8\"]"
        );
        let daemon = start(dir.path(), &more).await.unwrap();
        let http = daemon.http_addresses[0].port();
        let dns = &daemon.dns_addresses;
        for (ip, dns) in [(IpAddr::from(Ipv4Addr::LOCALHOST), dns[0]), (Ipv6Addr::LOCALHOST.into(), dns[dns.len() - 1])]
        {
            assert!(get((ip, http).into(), "/v1/agent/self").await.starts_with("HTTP/1.1 200"), "{written} at {ip}");
            let socket = UdpSocket::bind((ip, 0)).await.unwrap();
            socket.send_to(QUESTION, (ip, dns.port())).await.unwrap();
            timeout(TEST_TIMEOUT, socket.recv(&mut [0; 512])).await.unwrap().unwrap();
        }

        let itself = json((Ipv4Addr::LOCALHOST, http).into(), "/v1/agent/self").await;
        let gossip = format!("[::1]:{}", itself["Member"]["Port"]);
        assert_eq!(itself["DebugConfig"]["SerfAdvertiseAddrLAN"], format!("tcp://{gossip}"));
        TcpStream::connect(gossip).await.expect("the advertised address is served");
        daemon.stop(false).await;
    }
}

/// Forwards each connection to a port of 127.0.0.1, like a NAT.
async fn forward(listener: tokio::net::TcpListener, port: u16) {
    let mut connections = tokio::task::JoinSet::new();
    while let Ok((mut outer, _)) = listener.accept().await {
        connections.spawn(async move {
            let mut inner = TcpStream::connect((Ipv4Addr::LOCALHOST, port)).await?;
            tokio::io::copy_bidirectional(&mut outer, &mut inner).await
        });
    }
}

#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(not(target_os = "linux"), ignore = "needs several loopback addresses")]
async fn datacenters_federate_through_mapped_ports() {
    let ca = ca::create_ca(&CaRequest::default()).unwrap();
    let mut forwarders = tokio::task::JoinSet::new();
    let mut servers = Vec::new();
    let mut mapped: Vec<String> = Vec::new();
    for dc in ["dc1", "dc2"] {
        let dir = tempfile::tempdir().unwrap();
        let listener = tokio::net::TcpListener::bind("127.0.0.2:0").await.unwrap();
        let outer = listener.local_addr().unwrap().to_string();
        let mut text = format!("datacenter = {dc:?} advertise_addr_wan = {outer:?} retry_join_wan = {mapped:?}");
        let request = CertificateRequest::new(CertificateHolder::Server, DatacenterName::new(dc).unwrap(), "consul");
        let own = ca::issue_certificate(&ca, &request).unwrap();
        for (key, pem) in [("ca_file", &ca.certificate), ("cert_file", &own.certificate), ("key_file", &own.key)] {
            std::fs::write(dir.path().join(key), pem).unwrap();
            text.push_str(&format!(" {key} = {:?}", dir.path().join(key)));
        }

        let daemon = start(&dir.path().join("data"), &text).await.unwrap();
        let itself = json(daemon.http_addresses[0], "/v1/agent/self").await;
        forwarders.spawn(forward(listener, itself["DebugConfig"]["SerfPortWAN"].to_string().parse().unwrap()));
        mapped.push(outer);
        servers.push((daemon, dir));
    }

    for ((daemon, _), path) in servers.iter().zip(["/v1/catalog/nodes?dc=dc2", "/v1/catalog/nodes?dc=dc1"]) {
        let reached = async {
            while !get(daemon.http_addresses[0], path).await.starts_with("HTTP/1.1 200") {
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
        };
        timeout(TEST_TIMEOUT, reached).await.expect(path);
    }
    for (daemon, _dir) in servers {
        daemon.stop(false).await;
    }
}
