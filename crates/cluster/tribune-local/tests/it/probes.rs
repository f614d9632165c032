//! Tests each probe against a real server on the loopback interface.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use axum::Router;
use axum::http::{HeaderMap, StatusCode, Uri, header};
use axum::response::Redirect;
use axum::routing::{any, get};
use bytes::Bytes;
use rustls::pki_types::CertificateDer;
use rustls::server::WebPkiClientVerifier;
use rustls::sign::CertifiedKey;
use smol_str::SmolStr;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, UdpSocket};
use tokio::task::JoinSet;
use tribune_core::check::{HostCheck, HostResource, PROBE_HEADER};
use tribune_core::{CheckDefinition, CheckSpec, HealthStatus};
use tribune_local::{
    CheckSettings, Config, LocalAgent, LocalAgentTasks, ProbeCertificate, ProbeCredentials, ScriptPolicy,
    TrustedAuthorities,
};

use crate::datacenter::Datacenter;
use crate::{check, eventually, memory, start};

const SECOND: Option<Duration> = Some(Duration::from_secs(1));

pub(crate) fn every_second() -> CheckDefinition {
    CheckDefinition { interval: SECOND, ..CheckDefinition::default() }
}

pub(crate) async fn agent() -> (LocalAgent, LocalAgentTasks) {
    let checks = CheckSettings { scripts: ScriptPolicy::Anyone, ..CheckSettings::default() };
    start(Config { checks, ..memory() }, &Datacenter::new()).await
}

/// Registers a check and returns the result of its first probe.
pub(crate) async fn probe_once(agent: &LocalAgent, spec: CheckSpec) -> (HealthStatus, String) {
    let id = spec.id.clone();
    agent.register_check(spec).await.unwrap();
    let output = eventually(agent, id.as_str(), |_, output| !output.is_empty()).await;
    let status = agent.snapshot().check(id.as_str()).unwrap().status;
    agent.deregister_check(&id).await.unwrap();
    (status, output)
}

pub(crate) async fn serve(router: Router) -> (SocketAddr, JoinSet<()>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let mut server = JoinSet::new();
    server.spawn(async move { axum::serve(listener, router).await.unwrap() });
    (address, server)
}

async fn echo(headers: HeaderMap, method: axum::http::Method, body: String) -> String {
    let text = |name: &str| headers.get(name).map(|value| value.to_str().unwrap().to_owned()).unwrap_or_default();
    assert!(headers.contains_key(PROBE_HEADER), "internal ports would accept the probe");
    format!("{method} {} {} {} {body}", text("host"), text("x-a"), text("user-agent"))
}

#[tokio::test]
async fn http_status_code_sets_check_status() {
    let (address, _server) = serve(
        Router::new()
            .route("/ok", get(async || "fine"))
            .route("/busy", get(async || StatusCode::TOO_MANY_REQUESTS))
            .route("/bad", get(async || (StatusCode::INTERNAL_SERVER_ERROR, "oops")))
            .route("/echo", any(echo))
            .route("/near", get(async || Redirect::to("/ok")))
            .route("/loop", get(async || Redirect::to("/loop")))
            .route("/long", get(async || "x".repeat(100_000))),
    )
    .await;

    let (agent, running) = agent().await;
    let http = |path: &str| CheckDefinition { http: format!("http://{address}{path}").into(), ..every_second() };
    let (status, output) = probe_once(&agent, check("ok", http("/ok"))).await;
    assert_eq!((status, output), (HealthStatus::Passing, format!("HTTP GET http://{address}/ok: 200 OK Output: fine")));
    assert_eq!(probe_once(&agent, check("busy", http("/busy"))).await.0, HealthStatus::Warning);
    let (status, output) = probe_once(&agent, check("bad", http("/bad"))).await;
    assert_eq!((status, output.ends_with("500 Internal Server Error Output: oops")), (HealthStatus::Critical, true));

    let value: Box<[SmolStr]> = ["v".into()].into();
    let host: Box<[SmolStr]> = ["web.test".into()].into();
    let definition = CheckDefinition {
        header: [("x-a".into(), value), ("Host".into(), host)].into_iter().collect(),
        method: "PUT".into(),
        body: "payload".into(),
        ..http("/echo")
    };
    let (_, output) = probe_once(&agent, check("echo", definition)).await;
    assert!(output.ends_with("Output: PUT web.test v Consul Health Check payload"), "{output}");

    assert_eq!(probe_once(&agent, check("near", http("/near"))).await.0, HealthStatus::Passing);
    let staying = CheckDefinition { disable_redirects: true, ..http("/near") };
    assert_eq!(probe_once(&agent, check("stay", staying)).await.0, HealthStatus::Critical);
    let (status, output) = probe_once(&agent, check("loop", http("/loop"))).await;
    assert_eq!((status, output.contains("after 10 redirects")), (HealthStatus::Critical, true), "{output}");
    let (_, output) =
        probe_once(&agent, check("long", CheckDefinition { output_max_size: Some(50), ..http("/long") })).await;
    assert!(output.len() < 120, "{output}");
    running.stop().await;
}

/// Redirects to the query of the request, keeping the method and the body.
pub(crate) async fn redirect_to_query(uri: Uri) -> Redirect {
    Redirect::temporary(uri.query().unwrap())
}

/// Many simple servers close without the end that HTTP or TLS wants, and some streams have none.
#[tokio::test]
async fn http_status_applies_despite_incomplete_body() {
    let (agent, running) = agent().await;
    for (status, expected) in [("200 OK", HealthStatus::Passing), ("503 Busy", HealthStatus::Critical)] {
        for closes in [true, false] {
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let address = listener.local_addr().unwrap();
            let response = format!("HTTP/1.1 {status}\r\ncontent-length: 100\r\n\r\nfine");
            let mut server = JoinSet::new();
            server.spawn(async move {
                use tokio::io::{AsyncReadExt, AsyncWriteExt};
                let mut open = Vec::new();
                loop {
                    let (mut stream, _) = listener.accept().await.unwrap();
                    let _ = stream.read(&mut [0; 1024]).await;
                    let _ = stream.write_all(response.as_bytes()).await;
                    open.extend((!closes).then_some(stream));
                }
            });

            let timeout = Some(Duration::from_millis(500));
            let http = CheckDefinition { http: format!("http://{address}/").into(), timeout, ..every_second() };
            let (found, output) = probe_once(&agent, check("cut", http)).await;
            assert_eq!((found, output.ends_with("Output: fine")), (expected, true), "{output}");
        }
    }
    running.stop().await;
}

#[tokio::test]
async fn url_credentials_are_sent_but_redacted_in_output() {
    let seen = async |headers: HeaderMap| headers[header::AUTHORIZATION].to_str().unwrap().len().to_string();
    let (address, _server) = serve(Router::new().route("/", get(seen))).await;
    let (agent, running) = agent().await;
    let http = |to: &str| CheckDefinition { http: format!("http://u:PW@{to}/?key=PW").into(), ..every_second() };
    let (status, output) = probe_once(&agent, check("up", http(&address.to_string()))).await;
    let length = "Basic dTpQVw==".len();
    let shown = format!("HTTP GET http://u:***@{address}/?key=***: 200 OK Output: {length}");
    assert_eq!((status, output), (HealthStatus::Passing, shown));
    let down = check("down", http("127.0.0.1:2"));
    assert!(!format!("{down:?}").contains("PW"));
    let (status, output) = probe_once(&agent, down).await;
    assert_eq!((status, output.contains("PW")), (HealthStatus::Critical, false), "{output}");
    running.stop().await;
}

#[tokio::test]
async fn latency_thresholds_and_timeout_set_status() {
    let slow = async || tokio::time::sleep(Duration::from_millis(1100)).await;
    let (address, _server) = serve(
        Router::new()
            .route("/slow", get(slow))
            .route("/never", get(async || std::future::pending::<()>().await))
            .route("/", get(async || "")),
    )
    .await;

    let (agent, running) = agent().await;
    let http = |path: &str| CheckDefinition { http: format!("http://{address}{path}").into(), ..every_second() };
    let spec = |id, path| {
        let mut spec = check(id, http(path));
        spec.slow_warning = Some(Duration::from_secs(1));
        spec
    };

    let (status, output) = probe_once(&agent, spec("slow", "/slow")).await;
    assert_eq!((status, output.starts_with("slow response")), (HealthStatus::Warning, true), "{output}");
    let mut critical = spec("critical", "/slow");
    critical.slow_critical = Some(Duration::from_secs(1));
    assert_eq!(probe_once(&agent, critical).await.0, HealthStatus::Critical);
    assert_eq!(probe_once(&agent, check("patient", http("/slow"))).await.0, HealthStatus::Passing);

    let never = CheckDefinition { timeout: Some(Duration::from_millis(200)), ..http("/never") };
    let (status, output) = probe_once(&agent, check("never", never)).await;
    assert_eq!((status, output.as_str()), (HealthStatus::Critical, "no response within 200ms"));
    running.stop().await;
}

#[tokio::test]
async fn hanging_probes_do_not_block_others() {
    let (address, _server) = serve(
        Router::new()
            .route("/never", get(async || std::future::pending::<()>().await))
            .route("/", get(async || "fine")),
    )
    .await;
    let (agent, running) = agent().await;
    let http = |path: &str| CheckDefinition { http: format!("http://{address}{path}").into(), ..every_second() };
    for n in 0..100 {
        agent.register_check(check(&format!("hang{n}"), http("/never"))).await.unwrap();
    }
    agent.register_check(check("quick", http("/"))).await.unwrap();
    eventually(&agent, "quick", |status, _| status == HealthStatus::Passing).await;
    running.stop().await;
}

#[tokio::test]
async fn empty_host_defaults_to_localhost() {
    let (agent, running) = agent().await;
    let (address, _serving) = serve(Router::new().route("/", any(echo))).await;
    let target = format!(":{}", address.port());
    let tcp = CheckDefinition { tcp: target.as_str().into(), ..every_second() };
    let http = CheckDefinition { http: format!("http://{target}/").as_str().into(), ..every_second() };
    let (tcp, http) = tokio::join!(probe_once(&agent, check("t", tcp)), probe_once(&agent, check("h", http)));
    assert_eq!((tcp.0, http.0), (HealthStatus::Passing, HealthStatus::Passing), "{tcp:?} {http:?}");
    running.stop().await;
}

#[tokio::test]
async fn tcp_and_udp_probes_detect_closed_port() {
    let (agent, running) = agent().await;
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let tcp = |address: &str| CheckDefinition { tcp: address.into(), ..every_second() };
    let seen = probe_once(&agent, check("t", tcp(&address))).await;
    assert_eq!(seen, (HealthStatus::Passing, format!("TCP connect {address}: Success")));
    drop(listener);
    let (status, output) = probe_once(&agent, check("t", tcp(&address))).await;
    assert_eq!((status, output.contains("refused")), (HealthStatus::Critical, true), "{output}");

    let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let address = socket.local_addr().unwrap().to_string();
    let udp = CheckDefinition { udp: address.as_str().into(), timeout: SECOND, ..every_second() };
    assert_eq!(probe_once(&agent, check("u", udp.clone())).await.0, HealthStatus::Passing, "silence passes");
    drop(socket);
    assert_eq!(probe_once(&agent, check("u", udp)).await.0, HealthStatus::Critical);
    running.stop().await;
}

/// A certificate for this name that is its own CA.
pub(crate) fn certificate_for(name: &str) -> (CertificateDer<'static>, Arc<CertifiedKey>) {
    let made = rcgen::generate_simple_self_signed(vec![name.into()]).unwrap();
    let certificate = made.cert.der().clone();
    let key = rustls::pki_types::PrivateKeyDer::try_from(made.signing_key.serialize_der()).unwrap();
    let key = tribune_trust_store::crypto_provider().key_provider.load_private_key(key).unwrap();
    (certificate.clone(), Arc::new(CertifiedKey::new(vec![certificate], key)))
}

pub(crate) fn trusted(ca: &CertificateDer<'static>) -> TrustedAuthorities {
    TrustedAuthorities { configured: vec![ca.clone()], ..TrustedAuthorities::default() }
}

/// Responds with `fine` over TLS. With a CA, requires a client certificate issued by it.
pub(crate) async fn serve_tls(
    own: Arc<CertifiedKey>,
    client_ca: Option<CertificateDer<'static>>,
) -> (SocketAddr, JoinSet<()>) {
    let response = "HTTP/1.1 200 OK\r\ncontent-length: 4\r\nconnection: close\r\n\r\nfine";
    respond_over_tls(own, client_ca, response.to_owned()).await
}

pub(crate) async fn respond_over_tls(
    own: Arc<CertifiedKey>,
    client_ca: Option<CertificateDer<'static>>,
    response: String,
) -> (SocketAddr, JoinSet<()>) {
    let provider = tribune_trust_store::crypto_provider();
    let versions = rustls::ServerConfig::builder_with_provider(provider.clone()).with_safe_default_protocol_versions();
    let builder = match client_ca {
        None => versions.unwrap().with_no_client_auth(),
        Some(ca) => {
            let mut roots = rustls::RootCertStore::empty();
            roots.add(ca).unwrap();
            let verifier = WebPkiClientVerifier::builder_with_provider(Arc::new(roots), provider).build();
            versions.unwrap().with_client_cert_verifier(verifier.unwrap())
        }
    };

    let server = builder.with_cert_resolver(Arc::new(rustls::sign::SingleCertAndKey::from(own)));
    let acceptor = tokio_rustls::TlsAcceptor::from(Arc::new(server));
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let mut tasks = JoinSet::new();
    tasks.spawn(async move {
        loop {
            let (stream, _) = listener.accept().await.unwrap();
            let Ok(mut stream) = acceptor.accept(stream).await else { continue };
            use tokio::io::{AsyncReadExt, AsyncWriteExt};
            let mut request = [0; 1024];
            let _ = stream.read(&mut request).await;
            let _ = stream.write_all(response.as_bytes()).await;
            let _ = stream.shutdown().await;
        }
    });
    (address, tasks)
}

#[tokio::test]
async fn tls_is_verified_by_default() {
    let (ca, own) = certificate_for("web.test");
    let (address, _server) = serve_tls(own, None).await;
    let config = Config { probe_credentials: ProbeCredentials::new(trusted(&ca), None), ..memory() };
    let credentials = config.probe_credentials.clone();
    let (agent, running) = start(config, &Datacenter::new()).await;
    let https = CheckDefinition { http: format!("https://{address}/").into(), ..every_second() };
    assert_eq!(probe_once(&agent, check("name", https.clone())).await.0, HealthStatus::Critical);

    // The server name is not where the probe connects, even if it is an IP address.
    let skip = CheckDefinition { tls_skip_verify: true, tls_server_name: "127.0.0.9".into(), ..https.clone() };
    assert_eq!(probe_once(&agent, check("skip", skip)).await.0, HealthStatus::Passing);
    let named = CheckDefinition { tls_server_name: "web.test".into(), ..https };
    let (status, output) = probe_once(&agent, check("named", named.clone())).await;
    assert_eq!(status, HealthStatus::Passing, "{output}");

    let tcp = CheckDefinition { tcp: address.to_string().into(), tcp_use_tls: true, ..every_second() };
    assert_eq!(probe_once(&agent, check("tcp", tcp.clone())).await.0, HealthStatus::Critical);
    let tcp_named = CheckDefinition { tls_server_name: "web.test".into(), ..tcp };
    assert_eq!(probe_once(&agent, check("tcp-named", tcp_named)).await.0, HealthStatus::Passing);

    // Old devices have certificates that can hardly be read.
    let malformed =
        CertifiedKey::new(vec![CertificateDer::from(vec![0; 8])], certificate_for("odd.test").1.key.clone());
    let (address, _server) = serve_tls(Arc::new(malformed), None).await;
    let malformed =
        CheckDefinition { http: format!("https://{address}/").into(), tls_skip_verify: true, ..every_second() };
    let (status, output) = probe_once(&agent, check("odd", malformed)).await;
    assert_eq!(status, HealthStatus::Passing, "{output}");

    // After the CA changes, the output explains the remedy.
    credentials.replace(trusted(&certificate_for("other.test").0), None);
    let (status, output) = probe_once(&agent, check("untrusted", named)).await;
    assert_eq!((status, output.contains("check_ca_bundle")), (HealthStatus::Critical, true), "{output}");
    running.stop().await;
}

#[tokio::test]
async fn probe_presents_agent_certificate() {
    let (ca, own) = certificate_for("node-1");
    let (client_ca, shown) = certificate_for("agent.test");
    let (address, _server) = serve_tls(own, Some(client_ca)).await;
    let config = Config { probe_credentials: ProbeCredentials::new(trusted(&ca), None), ..memory() };
    let credentials = config.probe_credentials.clone();
    let (agent, running) = start(config, &Datacenter::new()).await;

    // The service bears the name of the node, not that of the check.
    let https = CheckDefinition { http: format!("https://{address}/").into(), ..every_second() };
    assert_eq!(probe_once(&agent, check("without", https.clone())).await.0, HealthStatus::Critical);
    let certificate = ProbeCertificate { certificate: Some(shown), agent_name: "node-1".into() };
    credentials.replace(trusted(&ca), Some(certificate));

    let (status, output) = probe_once(&agent, check("with", https.clone())).await;
    assert_eq!(status, HealthStatus::Passing, "{output}");
    let skip = CheckDefinition { tls_skip_verify: true, ..https };
    let (front, _front) = serve(Router::new().route("/", get(redirect_to_query))).await;
    let redirected = |host: &str| CheckDefinition {
        http: format!("http://{front}/?https://{host}:{}/", address.port()).into(),
        ..skip.clone()
    };
    let same = Box::pin(probe_once(&agent, check("same", redirected("127.0.0.1"))));
    let other = Box::pin(probe_once(&agent, check("other", redirected("localhost"))));
    let (same, other) = tokio::join!(same, other);
    assert_eq!((same.0, other.0), (HealthStatus::Passing, HealthStatus::Critical), "{same:?} {other:?}");
    running.stop().await;
}

/// Speaks the gRPC health protocol: `up` serves, `down` does not, others are unknown.
pub(crate) async fn health<T: AsyncRead + AsyncWrite + Unpin>(stream: T) {
    let mut connection = h2::server::handshake(stream).await.unwrap();
    while let Some(Ok((request, mut respond))) = connection.accept().await {
        assert_eq!(request.uri().path(), "/grpc.health.v1.Health/Check");
        assert_eq!(request.headers()["content-type"], "application/grpc");
        assert!(request.headers().contains_key(PROBE_HEADER), "internal ports would accept the probe");
        let mut body = request.into_body();

        // The body moves only while the connection is polled; it is small enough to be there already or soon.
        let message = tokio::select! {
            data = body.data() => data.unwrap().unwrap(),
            _ = std::future::poll_fn(|context| connection.poll_closed(context)) => return,
        };
        let head = http::Response::builder().header("content-type", "application/grpc");
        let status: u8 = match &message[5..] {
            b"\x0a\x02up" | b"" => 1,
            b"\x0a\x04down" => 2,
            _ => {
                let head = head.header("grpc-status", "5").header("grpc-message", "unknown service");
                respond.send_response(head.body(()).unwrap(), true).unwrap();
                continue;
            }
        };

        let mut stream = respond.send_response(head.body(()).unwrap(), false).unwrap();
        stream.send_data(Bytes::from(vec![0, 0, 0, 0, 2, 8, status]), false).unwrap();
        let mut trailers = http::HeaderMap::new();
        trailers.insert("grpc-status", "0".parse().unwrap());
        stream.send_trailers(trailers).unwrap();
    }
}

#[tokio::test]
async fn grpc_and_h2ping_probes_use_http2() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let mut server = JoinSet::new();
    server.spawn(async move {
        let mut connections = JoinSet::new();
        loop {
            let (stream, _) = listener.accept().await.unwrap();
            connections.spawn(health(stream));
        }
    });

    let (agent, running) = agent().await;
    let grpc = |service: &str| CheckDefinition { grpc: format!("{address}{service}").into(), ..every_second() };
    let seen = probe_once(&agent, check("all", grpc(""))).await;
    assert_eq!(seen, (HealthStatus::Passing, format!("gRPC check {address}: success")));
    assert_eq!(probe_once(&agent, check("up", grpc("/up"))).await.0, HealthStatus::Passing);

    let (status, output) = probe_once(&agent, check("down", grpc("/down"))).await;
    assert_eq!((status, output.contains("NOT_SERVING")), (HealthStatus::Critical, true), "{output}");
    let (status, output) = probe_once(&agent, check("other", grpc("/other"))).await;
    assert_eq!((status, output.contains("unknown service")), (HealthStatus::Critical, true), "{output}");

    let ping = CheckDefinition { h2ping: address.as_str().into(), ..every_second() };
    let seen = probe_once(&agent, check("ping", ping)).await;
    assert_eq!(seen, (HealthStatus::Passing, "HTTP2 ping was successful".into()));
    let (plain, _server) = serve(Router::new()).await;
    let silent = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = silent.local_addr().unwrap().to_string();
    let ping = CheckDefinition { h2ping: address.into(), timeout: Some(Duration::from_millis(200)), ..every_second() };
    assert_eq!(probe_once(&agent, check("deaf", ping)).await.0, HealthStatus::Critical);
    let wrong = CheckDefinition { grpc: plain.to_string().into(), ..every_second() };
    assert_eq!(probe_once(&agent, check("wrong", wrong)).await.0, HealthStatus::Critical);
    running.stop().await;
}

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs /proc")]
async fn script_exit_code_sets_status_and_timeout_kills_children() {
    let (agent, running) = agent().await;
    let script = |args: &[&str]| CheckDefinition {
        script_args: args.iter().map(|arg| SmolStr::from(*arg)).collect(),
        ..every_second()
    };
    let shell = |text: &str| script(&["/bin/sh", "-c", text]);
    let seen = probe_once(&agent, check("ok", shell("echo fine; echo also >&2"))).await;
    assert_eq!(seen.0, HealthStatus::Passing);
    assert!(seen.1.contains("fine\n") && seen.1.contains("also\n"), "{}", seen.1);
    assert_eq!(probe_once(&agent, check("warn", shell("echo w; exit 1"))).await.0, HealthStatus::Warning);
    assert_eq!(probe_once(&agent, check("crit", shell("echo c; exit 2"))).await.0, HealthStatus::Critical);

    let seen = probe_once(&agent, check("literal", script(&["echo", "$HOME; ls"]))).await;
    assert_eq!(seen, (HealthStatus::Passing, "$HOME; ls\n".into()), "no shell stands in between");
    let (status, output) = probe_once(&agent, check("none", script(&["/no/such/program"]))).await;
    assert_eq!((status, output.contains("/no/such/program")), (HealthStatus::Critical, true), "{output}");

    let long = CheckDefinition { output_max_size: Some(20), ..shell("seq 1 10000") };
    let (_, output) = probe_once(&agent, check("long", long)).await;
    assert!(output.starts_with("Captured 20 of 48894 bytes\n...\n") && output.len() < 80, "{output}");

    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("pid");
    let text = format!("sleep 1000 & echo $! > {}; wait", file.display());
    let hanging = CheckDefinition { timeout: Some(Duration::from_secs(3)), ..shell(&text) };
    let (status, output) = probe_once(&agent, check("hang", hanging)).await;
    assert_eq!((status, output.as_str()), (HealthStatus::Critical, "Timed out (3s) running check"));

    let sleeper: i32 = std::fs::read_to_string(&file).unwrap().trim().parse().unwrap();
    let process = format!("/proc/{sleeper}/stat");
    let until = tokio::time::Instant::now() + Duration::from_secs(30);
    // The process is gone, or is a zombie that its new parent has not reaped yet.
    while std::fs::read_to_string(&process).is_ok_and(|stat| !stat.contains(") Z ")) {
        assert!(tokio::time::Instant::now() < until, "the grandchild still runs");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    running.stop().await;
}

#[tokio::test]
async fn host_and_os_service_checks_report_status() {
    let (agent, running) = agent().await;
    let host = |resource, warning_percent, critical_percent| {
        let mut spec = check("host", every_second());
        spec.host = Some(HostCheck { resource, warning_percent, critical_percent });
        spec
    };

    let (_, output) = probe_once(&agent, host(HostResource::Cpu, 0, 100)).await;
    assert!(output.starts_with("cpu ") && output.ends_with(" % used"), "{output}");
    let (status, output) = probe_once(&agent, host(HostResource::Memory, 1, 0)).await;
    assert_eq!(status, HealthStatus::Warning, "{output}");

    let (status, output) = probe_once(&agent, host(HostResource::Disk("/no/such/place".into()), 0, 100)).await;
    assert_eq!((status, output.contains("failed to measure")), (HealthStatus::Critical, true), "{output}");
    let (_, output) = probe_once(&agent, host(HostResource::Disk("/".into()), 0, 100)).await;
    assert!(output.starts_with("disk / "), "{output}");

    let unit = CheckDefinition { os_service: "no-such-unit.service".into(), ..every_second() };
    assert_eq!(probe_once(&agent, check("unit", unit)).await.0, HealthStatus::Critical);
    running.stop().await;
}

#[tokio::test]
async fn failures_before_critical_counts_consecutive_failures() {
    let requests = Arc::new(AtomicUsize::new(0));
    let count = requests.clone();
    let (address, _server) = serve(Router::new().route(
        "/",
        get(move || async move {
            match count.fetch_add(1, Ordering::SeqCst) {
                0 | 3 => StatusCode::OK,
                _ => StatusCode::INTERNAL_SERVER_ERROR,
            }
        }),
    ))
    .await;

    let (agent, running) = agent().await;
    let http = CheckDefinition { http: format!("http://{address}/").into(), ..every_second() };
    let mut spec = check("c", http);
    spec.failures_before_critical = 3;
    agent.register_check(spec).await.unwrap();
    eventually(&agent, "c", |status, _| status == HealthStatus::Passing).await;
    eventually(&agent, "c", |status, _| status == HealthStatus::Critical).await;

    // One good, two bad, one good, three bad: any fewer would have been too few.
    assert_eq!(requests.load(Ordering::SeqCst), 7);
    running.stop().await;
}
