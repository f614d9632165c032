//! Tests of a complete in-process node: serving, persistence and startup errors.

use std::net::SocketAddr;
use std::path::Path;
use std::sync::{Arc, Barrier};
use std::time::{Duration, Instant};

use tempfile::TempDir;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpStream, UnixStream};
use tokio::runtime::{Builder, Handle};
use tribune_agent::Daemon;
use tribune_agent::config::settings::Settings;
use tribune_agent::config::{ConfigSource, ConfigSources};
use tribune_agent::logging::LogHandle;
use tribune_net::ca::{self, CaRequest, CertificateHolder, CertificateRequest};

pub(crate) async fn start(data_dir: &Path, more: &str) -> anyhow::Result<Daemon> {
    start_from(vec![ConfigSource::Fragment(text(data_dir, more))]).await
}

pub(crate) fn text(data_dir: &Path, more: &str) -> String {
    format!(
        "server = true bootstrap_expect = 1 node_name = \"one\" bind_addr = \"127.0.0.1\" data_dir = {data_dir:?} \
         ports {{ http = \"auto\" dns = \"auto\" server = \"auto\" serf_lan = \"auto\" serf_wan = \"auto\" }} {more}"
    )
}

pub(crate) async fn start_from(files: Vec<ConfigSource>) -> anyhow::Result<Daemon> {
    start_beside(files, Handle::current()).await
}

async fn start_beside(files: Vec<ConfigSource>, requests: Handle) -> anyhow::Result<Daemon> {
    tribune_trust_store::install_crypto_provider();
    let sources = ConfigSources { files, ..ConfigSources::default() };
    let (settings, _) = Settings::read(&sources).unwrap();
    Daemon::start(settings, LogHandle::silent(tracing::Level::INFO), Some(sources), requests).await
}

async fn send_request(address: SocketAddr, request: &str) -> String {
    let mut stream = TcpStream::connect(address).await.unwrap();
    stream.write_all(request.as_bytes()).await.unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).await.unwrap();
    response
}

pub(crate) async fn get(address: SocketAddr, path: &str) -> String {
    send_request(address, &format!("GET {path} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n")).await
}

pub(crate) async fn put(address: SocketAddr, path: &str, body: &str) -> String {
    let head = format!("PUT {path} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\nContent-Length: {}", body.len());
    send_request(address, &format!("{head}\r\n\r\n{body}")).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_keeps_its_services_and_its_id() {
    let dir = tempfile::tempdir().unwrap();
    tribune_agent::telemetry::metrics();
    let daemon = start(dir.path(), "telemetry { prometheus_retention_time = \"60s\" }").await.unwrap();
    let id = daemon.node_id().to_owned();
    let body = "{\"Name\":\"web\",\"Port\":80}";
    let put = put(daemon.http_addresses[0], "/v1/agent/service/register", body).await;
    assert!(put.starts_with("HTTP/1.1 200"), "{put}");
    let metrics = get(daemon.http_addresses[0], "/v1/agent/metrics?format=prometheus").await;
    let timer = "consul_api_http_count{method=\"PUT\",path=\"v1_agent_service_register\"} 1";
    assert!(metrics.contains(timer), "{metrics}");
    assert!(metrics.contains("consul_raft_apply "), "{metrics}");
    daemon.stop(false).await;

    let again = start(dir.path(), "").await.unwrap();
    assert_eq!(again.node_id(), id);
    assert!(get(again.http_addresses[0], "/v1/catalog/service/web").await.contains("\"ServicePort\":80"));
    again.reload().await.unwrap();
    again.stop(false).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn reload_changes_kv_limits() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("one.hcl");
    let limit = |bytes: u32| text(dir.path(), &format!("limits {{ kv_max_value_size = {bytes} }}"));
    std::fs::write(&file, limit(8)).unwrap();
    let daemon = start_from(vec![ConfigSource::Path(file.clone())]).await.unwrap();
    let address = daemon.http_addresses[0];
    let refused = put(address, "/v1/kv/a", "123456789").await;
    assert!(refused.starts_with("HTTP/1.1 413"), "{refused}");
    std::fs::write(&file, limit(16)).unwrap();
    daemon.reload().await.unwrap();
    let taken = put(address, "/v1/kv/a", "123456789").await;
    assert!(taken.starts_with("HTTP/1.1 200"), "{taken}");
    daemon.stop(false).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn startup_error_names_the_data_dir_or_port_in_use() {
    let dir = tempfile::tempdir().unwrap();
    let other = tempfile::tempdir().unwrap();
    let daemon = start(dir.path(), "").await.unwrap();
    let error = start(dir.path(), "").await.err().unwrap().to_string();
    assert!(error.contains("another agent is running in it"), "{error}");
    let port = daemon.http_addresses[0].port();
    let error = start(other.path(), &format!("ports {{ http = {port} }}")).await.err().unwrap().to_string();
    assert!(error.contains("ports.http") && error.contains(&port.to_string()), "{error}");
    daemon.stop(false).await;
}

/// The key of the gossip in the test below.
const GOSSIP_KEY: &str = "cg8StVXbQJ0gPvMd9o7yrg==";

/// Starts a server and a client agent that knows its CA and has no certificate, and registers a service there.
async fn agent_without_certificate(server: &str, agent: &str) {
    let (_dir, server, agent) = start_pair(server, agent).await;
    register(&agent, &server, "web").await;
    agent.stop(false).await;
    server.stop(false).await;
}

/// Registers a service at the agent, and waits until the server has it.
async fn register(agent: &Daemon, server: &Daemon, name: &str) {
    let body = format!("{{\"Name\":{name:?},\"Port\":80}}");
    put(agent.http_addresses[0], "/v1/agent/service/register", &body).await;
    let path = format!("/v1/catalog/service/{name}");
    let registered = async {
        while !get(server.http_addresses[0], &path).await.contains("\"ServicePort\":80") {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    };
    tokio::time::timeout(BOOTSTRAP_TIMEOUT, registered).await.expect("the service is in the catalog");
}

/// Returns the certificate directory, a server, and a client agent that trusts its CA.
async fn start_pair(server: &str, agent: &str) -> (TempDir, Daemon, Daemon) {
    let dir = tempfile::tempdir().unwrap();
    let ca = ca::create_ca(&CaRequest::default()).unwrap();
    let issue = |holder, datacenter: &str| {
        let datacenter = tribune_core::DatacenterName::new(datacenter).unwrap();
        ca::issue_certificate(&ca, &CertificateRequest::new(holder, datacenter, "consul")).unwrap()
    };
    let own = issue(CertificateHolder::Server, "dc1");
    let elsewhere = issue(CertificateHolder::Client, "dc2");
    for (name, text) in [
        ("ca.pem", &ca.certificate),
        ("cert.pem", &own.certificate),
        ("key.pem", &own.key),
        ("elsewhere.pem", &elsewhere.certificate),
        ("elsewhere-key.pem", &elsewhere.key),
    ] {
        std::fs::write(dir.path().join(name), text).unwrap();
    }

    let agent = agent.replace('@', dir.path().to_str().unwrap());
    for name in ["server", "agent"] {
        std::fs::create_dir(dir.path().join(name)).unwrap();
    }

    let common = format!("encrypt = \"{GOSSIP_KEY}\" ca_file = {:?}", dir.path().join("ca.pem"));
    let [cert, key] = ["cert.pem", "key.pem"].map(|name| dir.path().join(name));
    let server = format!("{common} cert_file = {cert:?} key_file = {key:?} {server}");
    let server = start(&dir.path().join("server"), &server).await.unwrap();
    let itself = json(server.http_addresses[0], "/v1/agent/self").await;
    let agent = format!(
        "{common} node_name = \"agent\" bind_addr = \"127.0.0.1\" data_dir = {:?} retry_join = [\"127.0.0.1:{}\"] \
         ports {{ http = \"auto\" dns = \"auto\" serf_lan = \"auto\" }} {agent}",
        dir.path().join("agent"),
        itself["Member"]["Port"]
    );
    let agent = start_from(vec![ConfigSource::Fragment(agent)]).await.unwrap();
    (dir, server, agent)
}

/// The agent's certificate was issued by the server's old one, so the server no longer accepts it.
#[tokio::test(flavor = "multi_thread")]
async fn agents_stay_connected_after_the_ca_is_replaced() {
    let (dir, server, agent) =
        start_pair("verify_incoming = true auto_encrypt { allow_tls = true }", "auto_encrypt { tls = true }").await;
    register(&agent, &server, "before").await;
    let ca = ca::create_ca(&CaRequest::default()).unwrap();
    let datacenter = tribune_core::DatacenterName::new("dc1").unwrap();
    let request = CertificateRequest::new(CertificateHolder::Server, datacenter, "consul");
    let own = ca::issue_certificate(&ca, &request).unwrap();
    for (name, text) in [("ca.pem", &ca.certificate), ("cert.pem", &own.certificate), ("key.pem", &own.key)] {
        std::fs::write(dir.path().join(name), text).unwrap();
    }

    agent.reload().await.unwrap();
    server.reload().await.unwrap();
    let since = Instant::now();
    register(&agent, &server, "after").await;
    assert!(since.elapsed() < REFUSED_MAX, "{:?}", since.elapsed());
    agent.stop(false).await;
    server.stop(false).await;
}

/// How long servers may reject an agent whose certificate they no longer accept.
const REFUSED_MAX: Duration = Duration::from_secs(15);

#[tokio::test(flavor = "multi_thread")]
async fn https_uses_the_auto_encrypt_certificate() {
    let (_dir, server, agent) = start_pair(
        "verify_incoming = true auto_encrypt { allow_tls = true }",
        "auto_encrypt { tls = true } ports { https = \"auto\" }",
    )
    .await;
    register(&agent, &server, "web").await;
    let address = format!("https://{}", agent.https_addresses[0]);
    let tls = tribune_client::ClientTls { skip_verify: true, ..Default::default() };
    let config = tribune_client::Config { addresses: vec![address.parse().unwrap()], tls, ..Default::default() };
    let client = tribune_client::Client::new(config).unwrap();
    let services = client.query(&tribune_client::agent::services()).await.unwrap();
    assert!(services.value.contains_key("web"));
    agent.stop(false).await;
    server.stop(false).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_server_without_federation_lists_itself() {
    let dir = tempfile::tempdir().unwrap();
    let server = start(dir.path(), "").await.unwrap();
    let members = json(server.http_addresses[0], "/v1/agent/members?wan=1").await;
    let fields = ["Name", "Addr", "Status"].map(|field| members[0][field].to_string());
    assert_eq!(fields, ["\"one.dc1\"", "\"127.0.0.1\"", "1"], "{members}");
    assert_eq!(members.as_array().map(Vec::len), Some(1));
    server.stop(false).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn recursors_may_be_names() {
    let dir = tempfile::tempdir().unwrap();
    let recursor = tokio::net::UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let name = format!("localhost:{}", recursor.local_addr().unwrap().port());
    let server = start(dir.path(), &format!("recursors = [\"no.such.invalid\", {name:?}]")).await.unwrap();
    let client = tokio::net::UdpSocket::bind("127.0.0.1:0").await.unwrap();

    // A recursive query for the address of `a.example`.
    let query = b"\x00\x07\x01\x00\x00\x01\x00\x00\x00\x00\x00\x00\x01a\x07example\x00\x00\x01\x00\x01";
    let mut bytes = [0; 512];
    let queried = async {
        loop {
            client.send_to(query, server.dns_addresses[0]).await.unwrap();
            let forwarded = tokio::time::timeout(Duration::from_millis(200), recursor.recv(&mut bytes)).await;
            if let Ok(length) = forwarded {
                return length.unwrap();
            }
        }
    };
    let length = tokio::time::timeout(JOIN_TIMEOUT, queried).await.expect("the recursor is queried");
    assert!(bytes[..length].windows(8).any(|part| part == b"\x07example"));
    server.stop(false).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn servers_issue_certificates_to_client_agents() {
    let server = "verify_incoming = true verify_server_hostname = true auto_encrypt { allow_tls = true }";
    agent_without_certificate(server, "verify_server_hostname = true auto_encrypt { tls = true }").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn client_agents_need_no_certificate_without_verify_incoming() {
    agent_without_certificate("verify_incoming = false", "verify_outgoing = true").await;
    // One for another datacenter does no harm either.
    let elsewhere = "cert_file = \"@/elsewhere.pem\" key_file = \"@/elsewhere-key.pem\"";
    agent_without_certificate("verify_incoming = false", elsewhere).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_unix_socket_serves_programs_of_this_host() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("http.sock");
    let sockets = format!(
        "addresses {{ http = \"unix://{} 127.0.0.1\" }} unix_sockets {{ mode = \"0600\" }} \
         limits {{ http_max_conns_per_client = 1 }}",
        path.display()
    );
    let daemon = start(dir.path(), &sockets).await.unwrap();

    // Clients send arbitrary `Host` headers.
    let mut stream = UnixStream::connect(&path).await.unwrap();
    stream.write_all(b"GET /v1/agent/self HTTP/1.1\r\nHost: some.name\r\n\r\n").await.unwrap();
    let mut response_prefix = [0; 12];
    stream.read_exact(&mut response_prefix).await.unwrap();
    assert_eq!(String::from_utf8_lossy(&response_prefix), "HTTP/1.1 200");

    // All local processes count as one client, however they connect.
    let refused = get(daemon.http_addresses[0], "/v1/agent/self").await;
    assert!(refused.starts_with("HTTP/1.1 429"), "{refused}");
    drop(stream);
    daemon.stop(false).await;
    assert!(!path.exists());
}

#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(not(target_os = "linux"), ignore = "needs several loopback addresses")]
async fn join_addresses_default_to_the_agents_own_port() {
    let dir = tempfile::tempdir().unwrap();
    let other = tempfile::tempdir().unwrap();
    let first = start(dir.path(), "").await.unwrap();
    let port = json(first.http_addresses[0], "/v1/agent/self").await["Member"]["Port"].clone();
    let second = format!(
        "node_name = \"two\" bind_addr = \"127.0.0.2\" data_dir = {:?} retry_join = [\"127.0.0.1\"] \
         ports {{ http = \"auto\" dns = -1 serf_lan = {port} }}",
        other.path()
    );
    let second = start_from(vec![ConfigSource::Fragment(second)]).await.unwrap();
    let joined = async {
        while json(first.http_addresses[0], "/v1/agent/members").await.as_array().map_or(0, Vec::len) < 2 {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    tokio::time::timeout(JOIN_TIMEOUT, joined).await.unwrap();
    second.stop(false).await;
    first.stop(false).await;
}

/// How long a client agent may take to join a server.
const JOIN_TIMEOUT: Duration = Duration::from_secs(30);

/// Number of request threads in the test below.
const REQUEST_THREADS: usize = 2;

/// How long those threads are blocked: more than twice the longest election timeout in this test.
const BLOCKED_FOR: Duration = Duration::from_secs(5);

/// Timeout for three servers to bootstrap a datacenter.
const BOOTSTRAP_TIMEOUT: Duration = Duration::from_secs(60);

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
#[ignore = "slow; run .ci/run"]
async fn request_overload_causes_no_election_or_member_failure() {
    let requests = Builder::new_multi_thread().worker_threads(REQUEST_THREADS).enable_all().build().unwrap();
    let dirs: Vec<_> = (0..3).map(|_| tempfile::tempdir().unwrap()).collect();
    let mut servers = Vec::new();
    for (number, dir) in dirs.iter().enumerate() {
        let one_of_three =
            format!("bootstrap_expect = 3 node_name = \"server-{number}\" performance {{ raft_multiplier = 7 }}");
        let files = Vec::from([text(dir.path(), ""), one_of_three].map(ConfigSource::Fragment));
        servers.push(start_beside(files, requests.handle().clone()).await.unwrap());
    }

    let first = json(servers[0].http_addresses[0], "/v1/agent/self").await;
    let join = format!("/v1/agent/join/127.0.0.1:{}", first["Member"]["Port"]);
    for server in &servers[1..] {
        assert!(put(server.http_addresses[0], &join, "").await.starts_with("HTTP/1.1 200"));
    }

    let voters = async || {
        let configuration = json(servers[0].http_addresses[0], "/v1/operator/raft/configuration").await;
        configuration["Servers"].as_array().map_or(0, Vec::len)
    };
    let bootstrapped = async {
        while voters().await < servers.len() {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    };
    tokio::time::timeout(BOOTSTRAP_TIMEOUT, bootstrapped).await.unwrap();
    let before = term(&servers[0]).await;

    let blocked = Arc::new(Barrier::new(REQUEST_THREADS + 1));
    let freed = Arc::new(Barrier::new(REQUEST_THREADS + 1));
    for _ in 0..REQUEST_THREADS {
        let blocked = blocked.clone();
        let freed = freed.clone();
        requests.spawn(async move {
            blocked.wait();
            freed.wait();
        });
    }
    tokio::task::block_in_place(|| blocked.wait());
    tokio::time::sleep(BLOCKED_FOR).await;
    tokio::task::block_in_place(|| freed.wait());

    for server in &servers {
        assert_eq!(term(server).await, before, "there was an election");
        let members = json(server.http_addresses[0], "/v1/agent/members").await;
        let alive = members.as_array().unwrap().iter().filter(|member| member["Status"] == 1);
        assert_eq!(alive.count(), dirs.len(), "{members}");
    }
    // Stop last, because stopping the leader causes an election.
    for server in servers {
        server.stop(false).await;
    }
    requests.shutdown_background();
}

async fn term(server: &Daemon) -> serde_json::Value {
    json(server.http_addresses[0], "/v1/agent/self").await["Stats"]["raft"]["term"].clone()
}

pub(crate) async fn json(address: SocketAddr, path: &str) -> serde_json::Value {
    let response = get(address, path).await;
    let (_, body) = response.split_once("\r\n\r\n").unwrap();
    serde_json::from_str(body).unwrap_or_default()
}
