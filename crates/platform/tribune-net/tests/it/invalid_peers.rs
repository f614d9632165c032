//! Tests against clients and servers that do not follow the node protocol: plaintext, old TLS versions, garbage,
//! partial handshakes and silence.

use std::net::SocketAddr;
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::{Instant, timeout};
use tribune_core::CallError;
use tribune_net::ca::CertificateAndKey;
use tribune_net::{
    Acceptor, AcceptorLimits, ClientAuth, NodeClient, NodeClientConfig, NodeEndpoint, TlsCredentials, TlsFiles,
    TlsVersion,
};

use crate::node::{Node, TIMEOUT, acceptor, fetch};
use crate::pki::{self, dc};

/// Returns a client hello that offers nothing newer than `version`.
fn client_hello(version: [u8; 2]) -> Vec<u8> {
    let mut body = Vec::from(version);
    body.extend([7; 32]);
    // No session, two cipher suites of old, no compression, no extension.
    body.extend([0, 0, 4, 0xc0, 0x13, 0x00, 0x2f, 1, 0]);
    handshake(1, &body)
}

/// Returns the hello of a server that supports only this version.
fn server_hello(version: [u8; 2]) -> Vec<u8> {
    let mut body = Vec::from(version);
    body.extend([7; 32]);
    body.extend([0, 0xc0, 0x13, 0]);
    let mut record = handshake(2, &body);
    record[1..3].copy_from_slice(&version);
    record
}

fn handshake(kind: u8, body: &[u8]) -> Vec<u8> {
    let length = |bytes: usize| u16::try_from(bytes).unwrap().to_be_bytes();
    let mut record = vec![22, 3, 1];
    record.extend(length(body.len() + 4));
    record.extend([kind, 0]);
    record.extend(length(body.len()));
    record.extend(body);
    record
}

/// Sends these bytes and returns everything received until the peer closes.
async fn exchange(to: SocketAddr, bytes: &[u8]) -> Vec<u8> {
    let mut stream = TcpStream::connect(to).await.unwrap();
    stream.write_all(bytes).await.unwrap();
    let mut response = Vec::new();
    let _reset = timeout(TIMEOUT, stream.read_to_end(&mut response)).await.expect("the connection was not closed");
    response
}

/// Returns whether a response consists only of a fatal TLS alert.
fn is_alert(response: &[u8]) -> bool {
    matches!(response, [21, 3, _, 0, 2, 2, _])
}

async fn impatient(tls: &TlsCredentials, connections_max: usize) -> Node {
    let limits = AcceptorLimits {
        handshake_timeout: Duration::from_millis(300),
        connections_max,
        ..AcceptorLimits::for_nodes()
    };
    let acceptor = Acceptor::new(TcpListener::bind("127.0.0.1:0").await.unwrap(), limits);
    Node::start(acceptor.with_tls(tls.clone(), ClientAuth::Server(None)).unwrap())
}

/// A valid client is served as soon as it is fast enough for a node with short timeouts.
async fn assert_accepts_client(node: &Node, ca: &CertificateAndKey) {
    let good = NodeClient::tls(pki::server(ca, "dc2"), true);
    let deadline = Instant::now() + TIMEOUT;
    let response = loop {
        match fetch(&good, &node.endpoint("dc1"), "/who").await {
            Ok(response) => break response,
            Err(error) => assert!(error.is_unprocessed() && Instant::now() < deadline, "{error:?}"),
        }
    };
    assert_eq!(response, "server dc2");
}

#[tokio::test]
async fn obsolete_tls_and_plaintext_are_rejected() {
    let ca = pki::ca();
    let node = impatient(&pki::server(&ca, "dc1"), 64).await;
    for (name, version) in [("ssl 3", [3, 0]), ("tls 1.0", [3, 1]), ("tls 1.1", [3, 2])] {
        let response = exchange(node.address, &client_hello(version)).await;
        assert!(is_alert(&response), "{name}: {response:?}");
    }

    let ssl_2 = [0x80, 0x2e, 1, 0, 2, 0, 0x15, 0, 0, 0, 0x10];
    let mut half = client_hello([3, 3]);
    half.truncate(20);
    let cases: [(&str, &[u8]); 7] = [
        ("http/1", b"GET /who HTTP/1.1\r\nHost: x\r\n\r\n"),
        ("http/2", b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0"),
        ("ssl 2", &ssl_2),
        ("garbage", &[0xa5; 4096]),
        ("an empty record", &[22, 3, 1, 0, 0]),
        ("half a handshake", &half),
        ("nothing", b""),
    ];

    for (name, bytes) in cases {
        let response = exchange(node.address, bytes).await;
        let is_clean = response.is_empty() || (response.len() == 7 && response[0] == 21);
        assert!(is_clean, "{name}: {}", String::from_utf8_lossy(&response));
    }

    let error = fetch(&NodeClient::plain(), &node.endpoint("dc1"), "/who").await.unwrap_err();
    assert!(error.is_unprocessed(), "plain text: {error:?}");
    assert_accepts_client(&node, &ca).await;
}

#[tokio::test]
async fn stalled_handshakes_do_not_block_other_clients() {
    let ca = pki::ca();
    let node = impatient(&pki::server(&ca, "dc1"), 4).await;
    let mut stalled = Vec::new();
    for _ in 0..12 {
        let mut stream = TcpStream::connect(node.address).await.unwrap();
        stream.write_all(&client_hello([3, 3])[..20]).await.unwrap();
        stalled.push(stream);
    }
    assert_accepts_client(&node, &ca).await;
    for mut stream in stalled {
        let mut rest = Vec::new();
        let _reset = timeout(TIMEOUT, stream.read_to_end(&mut rest)).await.expect("a stalled one was kept");
    }
}

#[tokio::test]
async fn minimum_tls_version_is_enforced() {
    let ca = pki::ca();
    let directory = tempfile::tempdir().unwrap();
    let own = pki::issued(&ca, tribune_net::ca::CertificateHolder::Server, "dc1");
    let put = |name: &str, text: &str| {
        let path = directory.path().join(name);
        std::fs::write(&path, text).unwrap();
        Some(path)
    };

    let files = TlsFiles {
        ca_file: put("ca.pem", &ca.certificate),
        cert_file: put("cert.pem", &own.certificate),
        key_file: put("key.pem", &own.key),
        ..TlsFiles::default()
    };

    let newest = TlsFiles { min_version: TlsVersion::V1_3, ..files.clone() };
    let both = TlsCredentials::load(&files, "consul").unwrap();
    let newest = TlsCredentials::load(&newest, "consul.").unwrap();
    let lenient = Node::tls(&both, ClientAuth::None).await;
    let strict = Node::tls(&newest, ClientAuth::None).await;
    for (node, version, is_taken) in [
        (&lenient, &rustls::version::TLS12, true),
        (&lenient, &rustls::version::TLS13, true),
        (&strict, &rustls::version::TLS12, false),
        (&strict, &rustls::version::TLS13, true),
    ] {
        assert_eq!(handshakes(node.address, &ca.certificate, version).await, is_taken, "{version:?}");
    }
    let dialer = NodeClient::tls(newest, true);
    assert_eq!(fetch(&dialer, &lenient.endpoint("dc1"), "/").await.unwrap(), "hello");
}

async fn handshakes(to: SocketAddr, ca: &str, version: &'static rustls::SupportedProtocolVersion) -> bool {
    connect_tls(to, ca, version, &[]).await.is_ok()
}

/// The TLS of an ordinary client without a certificate.
async fn connect_tls(
    to: SocketAddr,
    ca: &str,
    version: &'static rustls::SupportedProtocolVersion,
    alpn: &[&[u8]],
) -> std::io::Result<tokio_rustls::client::TlsStream<TcpStream>> {
    use rustls_pki_types::pem::PemObject;
    let mut roots = rustls::RootCertStore::empty();
    roots.add(rustls_pki_types::CertificateDer::from_pem_slice(ca.as_bytes()).unwrap()).unwrap();
    let provider = tribune_trust_store::crypto_provider();
    let mut config = rustls::ClientConfig::builder_with_provider(provider)
        .with_protocol_versions(&[version])
        .unwrap()
        .with_root_certificates(roots)
        .with_no_client_auth();
    config.alpn_protocols = alpn.iter().map(|it| it.to_vec()).collect();
    let stream = TcpStream::connect(to).await.unwrap();
    let name = rustls_pki_types::ServerName::try_from("server.dc1.consul").unwrap();
    let connector = tokio_rustls::TlsConnector::from(std::sync::Arc::new(config));
    timeout(TIMEOUT, connector.connect(name, stream)).await.unwrap()
}

#[tokio::test]
async fn https_clients_are_served_and_limited() {
    let ca = pki::ca();
    let limits = AcceptorLimits { per_client_max: Some(2), loopback_limited: true, ..AcceptorLimits::new("too many") };
    let acceptor = Acceptor::new(TcpListener::bind("127.0.0.1:0").await.unwrap(), limits);
    let node = Node::start(acceptor.with_tls(pki::server(&ca, "dc1"), ClientAuth::Optional).unwrap());
    let connect =
        async |alpn: &[&[u8]]| connect_tls(node.address, &ca.certificate, &rustls::version::TLS13, alpn).await;
    let mut open = Vec::new();
    for alpn in [&[][..], &[b"h2".as_slice(), b"http/1.1"]] {
        let mut stream = connect(alpn).await.unwrap();
        if alpn.is_empty() {
            stream.write_all(b"GET /who HTTP/1.1\r\nHost: x\r\n\r\n").await.unwrap();
            let mut response = [0; 1024];
            let read = timeout(TIMEOUT, stream.read(&mut response)).await.unwrap().unwrap();
            let response = String::from_utf8_lossy(&response[..read]).into_owned();
            assert!(response.starts_with("HTTP/1.1 200") && response.ends_with("nobody"), "{response}");
        }
        open.push(stream);
    }
    assert_eq!(open[1].get_ref().1.alpn_protocol(), Some(b"h2".as_slice()));
    assert!(connect(&[]).await.is_err(), "beyond the share");

    drop(open);
    let deadline = Instant::now() + TIMEOUT;
    while connect(&[b"http/1.1"]).await.is_err() {
        assert!(Instant::now() < deadline, "the permits were not released");
    }
}

/// Listens, sends these bytes on every connection and closes it, or stays silent forever.
async fn fake(greeting: Option<Vec<u8>>) -> (NodeEndpoint, tokio::task::JoinHandle<()>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let task = tokio::spawn(async move {
        let mut kept = Vec::new();
        loop {
            let (mut stream, _) = listener.accept().await.unwrap();
            match &greeting {
                None => kept.push(stream),
                Some(bytes) => {
                    let _read = stream.read(&mut [0; 2048]).await;
                    let _result = stream.write_all(bytes).await;
                    let _closed = stream.shutdown().await;
                    let _rest = timeout(Duration::from_secs(1), stream.read(&mut [0; 2048])).await;
                }
            }
        }
    });
    (NodeEndpoint { address, datacenter: dc("dc1") }, task)
}

#[tokio::test]
async fn invalid_peer_receives_no_request() {
    let ca = pki::ca();
    let config = NodeClientConfig { connect_timeout: Duration::from_millis(500), ..NodeClientConfig::default() };
    let tls = || NodeClient::tls(pki::server(&ca, "dc2"), true).with_config(config);
    let plain = || NodeClient::plain().with_config(config);
    let http = b"HTTP/1.1 400 Bad Request\r\nContent-Length: 0\r\n\r\n".to_vec();
    let cases: Vec<(&str, NodeClient, Option<Vec<u8>>)> = vec![
        ("closes, tls", tls(), Some(Vec::new())),
        ("closes, plain", plain(), Some(Vec::new())),
        ("is silent, tls", tls(), None),
        ("is silent, plain", plain(), None),
        ("speaks http/1, tls", tls(), Some(http.clone())),
        ("speaks http/1, plain", plain(), Some(http)),
        ("speaks garbage, tls", tls(), Some(vec![0xa5; 4096])),
        ("speaks garbage, plain", plain(), Some(vec![0xa5; 4096])),
        ("speaks tls 1.0, tls", tls(), Some(server_hello([3, 1]))),
        ("speaks tls 1.1, tls", tls(), Some(server_hello([3, 2]))),
        ("stops in the middle, tls", tls(), Some(server_hello([3, 3])[..20].to_vec())),
        ("stops in the middle, plain", plain(), Some(vec![0, 0])),
        ("alerts, tls", tls(), Some(vec![21, 3, 3, 0, 2, 2, 40])),
    ];

    for (name, dialer, greeting) in cases {
        let (to, task) = fake(greeting).await;
        let error = fetch(&dialer, &to, "/").await.unwrap_err();
        assert!(error.is_unprocessed(), "{name}: {error:?}");
        assert!(error.reason().starts_with(&format!("{to}: ")), "{name}: {error}");
        task.abort();
    }

    let secured = Node::tls(&pki::server(&ca, "dc1"), ClientAuth::None).await;
    let error = fetch(&plain(), &secured.endpoint("dc1"), "/").await.unwrap_err();
    assert!(matches!(error, CallError::Refused(_) | CallError::NotSent(_)), "{error:?}");
    let open = Node::apart().await;
    let error = fetch(&tls(), &open.endpoint("dc1"), "/").await.unwrap_err();
    assert!(error.is_unprocessed(), "{error:?}");

    let gone = open.endpoint("dc1");
    open.stop().await;
    let error = fetch(&plain(), &gone, "/").await.unwrap_err();
    assert!(matches!(error, CallError::NotSent(_)), "{error:?}");
}

/// Host by host a datacenter gets certificates, and all the time its nodes talk to each other.
#[tokio::test]
async fn optional_tls_interoperates_with_plaintext_nodes() {
    let ca = pki::ca();
    let tls = pki::server(&ca, "dc1");
    let acceptor = acceptor().await.with_optional_tls().with_tls(tls.clone(), ClientAuth::Optional).unwrap();
    let mixed = Node::start(acceptor);
    let old = Node::plain().await;
    let secured = NodeClient::tls(tls.clone(), true);
    assert_eq!(fetch(&NodeClient::plain(), &mixed.endpoint("dc1"), "/who").await.unwrap(), "nobody");
    assert_eq!(fetch(&secured, &mixed.endpoint("dc1"), "/who").await.unwrap(), "server dc1");
    assert!(fetch(&secured, &old.endpoint("dc1"), "/who").await.is_err(), "plaintext must be enabled explicitly");

    let optional = secured.with_optional_tls();
    assert_eq!(fetch(&optional, &old.endpoint("dc1"), "/who").await.unwrap(), "nobody");
    assert_eq!(fetch(&optional, &mixed.endpoint("dc1"), "/who").await.unwrap(), "server dc1");
    // An invalid certificate does not cause a fallback to plaintext.
    let untrusted = Node::tls(&pki::server(&pki::ca(), "dc1"), ClientAuth::None).await;
    assert!(fetch(&optional, &untrusted.endpoint("dc1"), "/who").await.is_err());
}
