//! Tests what the probes of external checks connect to, and what they reveal.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::routing::get;
use tokio::io::AsyncWriteExt;
use tokio::net::{TcpListener, UdpSocket};
use tokio::task::JoinSet;
use tribune_core::HealthStatus::{Critical, Passing};
use tribune_core::check::{EXTERNAL_NODE_KEY, ExternalCheckRules, ExternalMonitor, ExternalProbe, ProbeContact};
use tribune_core::{
    Check, CheckDefinition, CheckId, HealthStatus, Index, InstanceId, Node, NodeName, Registration, ServiceInstance,
    ServiceName, State, Timestamp,
};
use tribune_local::{ExternalProber, ProbeCertificate, ProbeCredentials};

use crate::probes::{certificate_for, health, redirect_to_query, serve, serve_tls, trusted};

fn prober(networks: &str) -> ExternalProber {
    ExternalProber::new(networks.split(' ').map(|it| it.parse().unwrap()).collect(), ProbeCredentials::default())
}

fn definition(kind: &str, address: &str) -> CheckDefinition {
    let base = CheckDefinition::default();
    match kind {
        "http" | "https" => {
            CheckDefinition { http: format!("{kind}://{address}").into(), tls_skip_verify: true, ..base }
        }
        "tcp" => CheckDefinition { tcp: address.into(), ..base },
        "udp" => CheckDefinition { udp: address.into(), timeout: Some(Duration::from_secs(1)), ..base },
        "grpc" => CheckDefinition { grpc: address.into(), ..base },
        _ => CheckDefinition { h2ping: address.into(), ..base },
    }
}

fn planned_probe(node: &str, service: &str, definition: CheckDefinition) -> ExternalProbe {
    let meta = [(EXTERNAL_NODE_KEY.into(), "true".into())].into_iter().collect();
    let node = Node { meta, ..Node::new(NodeName::new(node).unwrap(), "db.test") };
    let service = ServiceInstance::new(InstanceId::new(service).unwrap(), ServiceName::new(service).unwrap());
    let check = Check::new(CheckId::new("db").unwrap(), "", Passing);
    let check = Check { service_id: Some(service.id.clone()), definition: Some(Arc::new(definition)), ..check };
    let mut state = State::default();
    state.apply(
        Index(1),
        &Registration { service: Some(service), checks: vec![check], ..Registration::new(node) }.into(),
    );

    let mut monitor = ExternalMonitor::new(ExternalCheckRules { is_enabled: true, ..ExternalCheckRules::default() });
    let mut probes = [0, 60_000].into_iter().flat_map(|now| monitor.plan(&state, Timestamp(now)).probes);
    probes.next().unwrap()
}

async fn probe(prober: &ExternalProber, definition: CheckDefinition) -> (HealthStatus, ProbeContact, String) {
    let (seen, contact) = prober.probe(&planned_probe("db", "db", definition)).await;
    (seen.status, contact, seen.output.to_string())
}

/// Returns a listener that fails the test when it is dropped after a connection has arrived.
fn trap() -> (SocketAddr, impl Drop) {
    struct Trap(std::net::TcpListener);
    impl Drop for Trap {
        fn drop(&mut self) {
            assert!(self.0.accept().is_err(), "a probe has connected to a forbidden address");
        }
    }
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    listener.set_nonblocking(true).unwrap();
    (listener.local_addr().unwrap(), Trap(listener))
}

#[tokio::test]
async fn no_spelling_of_loopback_is_allowed_by_a_wide_range() {
    let (address, _trap) = trap();
    let prober = prober("0.0.0.0/0 ::/0");
    for host in ["127.0.0.1", "localhost", "", "0.0.0.0", "[::]", "[::ffff:127.0.0.1]", "127.1", "2130706433", "0x7f.1"]
    {
        for kind in ["http", "https", "tcp", "udp", "grpc", "h2ping"] {
            let (_, contact, output) = probe(&prober, definition(kind, &format!("{host}:{}", address.port()))).await;
            assert_eq!(contact, ProbeContact::Forbidden, "{kind} {host}: {output}");
        }
    }
}

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs a second loopback address")]
async fn a_redirect_cannot_leave_the_allowed_networks() {
    let (forbidden, _trap) = trap();
    let listener = TcpListener::bind("127.0.0.2:0").await.unwrap();
    let front = listener.local_addr().unwrap();
    let router = Router::new().route("/", get(redirect_to_query)).route("/ok", get(async || ""));
    let mut server = JoinSet::new();
    server.spawn(async move { axum::serve(listener, router).await.unwrap() });

    let prober = prober("127.0.0.2/32 0.0.0.0/0");
    assert_eq!(probe(&prober, definition("http", &format!("{front}/?/ok"))).await.0, Passing);
    for target in [forbidden.to_string(), format!("localhost:{}", forbidden.port())] {
        let (status, contact, output) = probe(&prober, definition("http", &format!("{front}/?http://{target}/"))).await;
        assert_eq!((status, contact), (Critical, ProbeContact::Answered));
        assert!(output.contains("not in external_checks.networks"), "{output}");
    }
}

#[tokio::test]
async fn the_certificate_of_the_server_is_never_presented() {
    let (ca, own) = certificate_for("db.test");
    let (client_ca, shown) = certificate_for("server.test");
    let certificate = ProbeCertificate { certificate: Some(shown), agent_name: "server-1".into() };
    let credentials = ProbeCredentials::new(trusted(&ca), Some(certificate));
    let prober = ExternalProber::new(vec!["127.0.0.1/32".parse().unwrap()], credentials);
    for (client_ca, expected) in [(None, Passing), (Some(client_ca), Critical)] {
        let (address, _server) = serve_tls(own.clone(), client_ca).await;
        let https = definition("https", &address.to_string());
        let verified = CheckDefinition { tls_server_name: "db.test".into(), tls_skip_verify: false, ..https };
        assert_eq!(probe(&prober, verified).await.0, expected);
    }
}

#[tokio::test]
async fn no_response_is_quoted() {
    let prober = prober("127.0.0.0/8");
    let (address, _server) = serve(Router::new().route("/", get(async || "secret"))).await;
    let generous = CheckDefinition { output_max_size: Some(4096), ..definition("http", &format!("{address}/")) };
    assert_eq!(probe(&prober, generous).await.2, format!("HTTP GET http://{address}/: 200 OK"));

    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let mut server = JoinSet::new();
    server.spawn(async move {
        let mut connections = JoinSet::new();
        loop {
            connections.spawn(health(listener.accept().await.unwrap().0));
        }
    });
    assert_eq!(probe(&prober, definition("grpc", &format!("{address}/up"))).await.0, Passing);
    assert_eq!(probe(&prober, definition("h2ping", &address.to_string())).await.0, Passing);
    let (status, _, output) = probe(&prober, definition("grpc", &format!("{address}/other"))).await;
    assert!(status == Critical && output.contains("code 5") && !output.contains("unknown service"), "{output}");
}

#[tokio::test]
async fn the_data_of_a_goaway_frame_is_not_quoted() {
    // Empty SETTINGS, and GOAWAY with INTERNAL_ERROR.
    const FRAMES: &[u8] = b"\0\0\0\x04\0\0\0\0\0\0\0\x0e\x07\0\0\0\0\0\0\0\0\0\0\0\0\x02secret";
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let mut server = JoinSet::new();
    server.spawn(async move {
        let mut open = Vec::new();
        while let Ok((mut stream, _)) = listener.accept().await {
            stream.write_all(FRAMES).await.unwrap();
            open.push(stream);
        }
    });
    for kind in ["h2ping", "grpc"] {
        let (status, _, output) = probe(&prober("127.0.0.0/8"), definition(kind, &address)).await;
        assert!(status == Critical && !output.contains("secret"), "{output}");
    }
}

#[tokio::test]
async fn the_hanging_checks_of_one_node_or_service_do_not_delay_another() {
    let mute = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let udp = definition("udp", &mute.local_addr().unwrap().to_string());
    let hanging = CheckDefinition { timeout: Some(Duration::from_secs(60)), ..udp };
    let closed = TcpListener::bind("127.0.0.1:0").await.unwrap().local_addr().unwrap().to_string();
    for (node, service) in [("shared", "noisy"), ("other", "noisy-#"), ("node-#", "noisy")] {
        let prober = prober("127.0.0.0/8");
        let mut probes = JoinSet::new();
        for number in 0..1000 {
            let [node, service] = [node, service].map(|name| name.replace('#', &number.to_string()));
            probes.spawn(prober.probe(&planned_probe(&node, &service, hanging.clone())));
        }
        probes.spawn(prober.probe(&planned_probe("shared", "db", definition("tcp", &closed))));
        let (first, _) = probes.join_next().await.unwrap().unwrap();
        assert!(first.output.starts_with("TCP connect"), "{service} on {node}: {}", first.output);
        probes.shutdown().await;
    }
}

#[tokio::test]
async fn only_an_answer_proves_the_route() {
    let prober = prober("127.0.0.0/8");
    let hanging = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let mute = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let timeout = Some(Duration::from_secs(1));
    for (definition, expected) in [
        (definition("tcp", "127.0.0.1:1"), (Critical, ProbeContact::Answered)),
        (definition("udp", "127.0.0.1:1"), (Critical, ProbeContact::Answered)),
        (definition("http", &hanging.local_addr().unwrap().to_string()), (Critical, ProbeContact::Answered)),
        (definition("udp", &mute.local_addr().unwrap().to_string()), (Passing, ProbeContact::Inconclusive)),
        (definition("tcp", "127.0.0.1"), (Critical, ProbeContact::Inconclusive)),
        // The resolver rejects this name without asking anybody.
        (definition("tcp", "a\0b:80"), (Critical, ProbeContact::Silent)),
    ] {
        let (status, contact, output) = probe(&prober, CheckDefinition { timeout, ..definition }).await;
        assert_eq!((status, contact), expected, "{output}");
    }
}
