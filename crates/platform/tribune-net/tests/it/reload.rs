//! Tests for certificate rotation under load.

use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst};
use std::time::Duration;

use bytes::Bytes;
use tokio::task::JoinSet;
use tokio::time::Instant;
use tribune_core::CallError;
use tribune_net::ca::{CertificateAndKey, CertificateHolder};
use tribune_net::{
    ClientAuth, NodeClient, NodeClientConfig, NodeEndpoint, NodeTransport, RepeatableWait, TlsCredentials, TlsFiles,
};

use crate::node::{ENDLESS, Node, TIMEOUT, eventually, fetch, is_aborted, request};
use crate::pki::{self, issued};

fn bundle(authorities: &[&CertificateAndKey]) -> String {
    authorities.iter().map(|it| it.certificate.as_str()).collect()
}

/// Sends a request that waits as a blocking query, and any other as one that must not be repeated.
async fn query(dialer: &NodeClient, to: &NodeEndpoint, path: &str) -> Result<Bytes, CallError> {
    let until = Instant::now() + TIMEOUT;
    let mut sent = request(path);
    if path.starts_with("/wait/") {
        sent.extensions_mut().insert(RepeatableWait { until, with_wait: |request, _| request.clone() });
    }
    dialer.fetch(to, sent, until).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ca_rotation_under_load_drops_no_request() {
    let old = pki::ca();
    let new = pki::ca();
    let ours = pki::from_pem(&old.certificate, Some(&issued(&old, CertificateHolder::Server, "dc1"))).unwrap();
    let theirs = pki::from_pem(&old.certificate, Some(&issued(&old, CertificateHolder::Server, "dc2"))).unwrap();
    let node = Node::tls(&ours, ClientAuth::Server(None)).await;
    let dialer = NodeClient::tls(theirs.clone(), true);
    let to = node.endpoint("dc1");
    let is_over = Arc::new(AtomicBool::new(false));
    let completed = Arc::new(AtomicUsize::new(0));
    let mut load = JoinSet::new();
    for worker in 0..8 {
        let dialer = dialer.clone();
        let to = to.clone();
        let is_over = Arc::clone(&is_over);
        let completed = Arc::clone(&completed);
        load.spawn(async move {
            let path = if worker == 0 { "/wait/30" } else { "/who" };
            while !is_over.load(SeqCst) {
                let response = query(&dialer, &to, path).await.unwrap();
                assert!(response == "server dc2" || response == "waited", "{response:?}");
                completed.fetch_add(1, SeqCst);
            }
        });
    }

    let long = {
        let dialer = dialer.clone();
        let to = to.clone();
        tokio::spawn(async move { query(&dialer, &to, "/wait/1500").await })
    };
    let more = || {
        let before = completed.load(SeqCst);
        let completed = Arc::clone(&completed);
        eventually("more responses", move || completed.load(SeqCst) >= before + 50)
    };

    more().await;
    // First everyone believes both, then certificates change hands, then the old CA is forgotten.
    let both = bundle(&[&old, &new]);
    let new_only = bundle(&[&new]);
    let mut certificates =
        [issued(&old, CertificateHolder::Server, "dc1"), issued(&old, CertificateHolder::Server, "dc2")];
    let renewed = [issued(&new, CertificateHolder::Server, "dc1"), issued(&new, CertificateHolder::Server, "dc2")];
    for authorities in [&both, &both, &new_only] {
        for (at, tls) in [&ours, &theirs].into_iter().enumerate() {
            pki::replace(tls, authorities, &certificates[at]);
            more().await;
        }
        certificates.clone_from(&renewed);
    }
    assert_eq!(long.await.unwrap().unwrap(), "waited", "an in-flight request survives the rotation");

    is_over.store(true, SeqCst);
    while let Some(worker) = load.join_next().await {
        worker.unwrap();
    }

    let left_behind = pki::from_pem(&both, Some(&issued(&old, CertificateHolder::Server, "dc2"))).unwrap();
    let error = fetch(&NodeClient::tls(left_behind, true), &to, "/who").await.unwrap_err();
    assert!(matches!(error, CallError::Refused(_)), "{error:?}");
}

#[tokio::test]
async fn reload_disconnects_untrusted_peer() {
    let old = pki::ca();
    let new = pki::ca();
    let ours = pki::server(&old, "dc1");
    let node = Node::tls(&ours, ClientAuth::Server(None)).await;
    let both = bundle(&[&old, &new]);
    let theirs = pki::from_pem(&both, Some(&issued(&old, CertificateHolder::Server, "dc2"))).unwrap();
    let dialer = NodeClient::tls(theirs, true);
    let to = node.endpoint("dc1");
    assert_eq!(fetch(&dialer, &to, "/who").await.unwrap(), "server dc2");
    pki::replace(&ours, &new.certificate, &issued(&new, CertificateHolder::Server, "dc1"));
    eventually("the connection is closed", || dialer.connection_count() == 0).await;
    let error = fetch(&dialer, &to, "/who").await.unwrap_err();
    assert!(matches!(error, CallError::Refused(_)), "{error:?}");
}

fn put(directory: &Path, name: &str, text: &str) {
    fs::write(directory.join(name), text).unwrap();
}

/// Returns a copy of the dialer without its open connections.
fn without_connections(dialer: &NodeClient) -> NodeClient {
    dialer.clone().with_config(NodeClientConfig::default())
}

#[tokio::test]
async fn reload_applies_valid_files_and_rejects_invalid_ones() {
    let ca = pki::ca();
    let directory = tempfile::tempdir().unwrap();
    let directory = directory.path();
    let pair = |pem: &CertificateAndKey| {
        put(directory, "cert.pem", &pem.certificate);
        put(directory, "key.pem", &pem.key);
    };

    put(directory, "ca.pem", &ca.certificate);
    pair(&issued(&ca, CertificateHolder::Server, "dc1"));
    let path = |name: &str| Some(directory.join(name));
    let files = TlsFiles {
        ca_file: path("ca.pem"),
        cert_file: path("cert.pem"),
        key_file: path("key.pem"),
        ..TlsFiles::default()
    };

    let tls = TlsCredentials::load(&files, "consul").unwrap();
    let node = Node::tls(&tls, ClientAuth::Server(None)).await;
    let dialer = NodeClient::tls(pki::server(&ca, "dc2"), true);
    let is_now = async |datacenter: &str| {
        let other = if datacenter == "dc1" { "dc2" } else { "dc1" };
        assert_eq!(fetch(&without_connections(&dialer), &node.endpoint(datacenter), "/").await.unwrap(), "hello");
        assert!(fetch(&without_connections(&dialer), &node.endpoint(other), "/").await.is_err());
    };

    is_now("dc1").await;
    let refused = |expected: &str| {
        let error = tls.reload(&files).unwrap_err().to_string();
        assert!(error.contains(expected), "{error}");
    };
    let moved = issued(&ca, CertificateHolder::Server, "dc2");
    put(directory, "cert.pem", &moved.certificate);
    refused("does not match the key");
    put(directory, "key.pem", "-----BEGIN PRIVATE KEY-----\nMIG");
    refused("key.pem: contains no private key");
    put(directory, "cert.pem", &moved.certificate[..200]);
    refused("cert.pem: ");
    put(directory, "ca.pem", "");
    refused("ca.pem: contains no certificate");
    fs::remove_file(directory.join("ca.pem")).unwrap();
    refused("ca.pem: cannot be read");
    is_now("dc1").await;
    put(directory, "ca.pem", &ca.certificate);
    pair(&moved);
    tls.reload(&files).unwrap();
    is_now("dc2").await;
    assert!(tls.expiry().unwrap() > std::time::SystemTime::now());

    put(directory, "cert-2.pem", &issued(&ca, CertificateHolder::Server, "dc1").certificate);
    let elsewhere = TlsFiles { cert_file: path("cert-2.pem"), ..files.clone() };
    let error = tls.reload(&elsewhere).unwrap_err().to_string();
    assert!(error.contains("cert-2.pem does not match") || error.contains("cert-2.pem: does not match"), "{error}");

    for (incomplete, key) in [
        (TlsFiles { cert_file: None, key_file: None, ..files.clone() }, "cert_file"),
        (TlsFiles { ca_file: None, ..files.clone() }, "ca_file"),
    ] {
        let error = tls.reload(&incomplete).unwrap_err();
        assert_eq!(error.key, key, "{error}");
    }

    tls.reload(&files).unwrap();
    is_now("dc2").await;
    let again = issued(&ca, CertificateHolder::Server, "dc1");
    put(directory, "cert-2.pem", &again.certificate);
    put(directory, "key-2.pem", &again.key);

    let elsewhere = TlsFiles { cert_file: path("cert-2.pem"), key_file: path("key-2.pem"), ..files.clone() };
    tls.reload(&elsewhere).unwrap();
    is_now("dc1").await;
}

/// A federation one of whose certificates ends soon: its bundle, and the TLS of a server in dc1 and one in dc2.
fn short_lived(name: &str) -> (TlsCredentials, TlsCredentials) {
    let ca = pki::ca();
    let root = pki::root(pki::ca_params("short-lived"));
    let soon = std::time::SystemTime::now() + Duration::from_secs(8);
    let own = pki::CustomCertificate::named(&[name]).with(|it| it.not_after = soon.into()).signed_by(&root);
    let roots = format!("{}{}", ca.certificate, root.pem());
    let short = pki::from_pem(&roots, Some(&own)).unwrap();
    let datacenter = if name.contains("dc1") { "dc2" } else { "dc1" };
    let long = pki::from_pem(&roots, Some(&issued(&ca, CertificateHolder::Server, datacenter))).unwrap();
    (short, long)
}

#[tokio::test]
async fn listener_disconnects_when_client_certificate_expires() {
    let (theirs, ours) = short_lived("server.dc2.consul");
    let node = Node::tls(&ours, ClientAuth::Server(None)).await;
    let dialer = NodeClient::tls(theirs, true);
    let to = node.endpoint("dc1");
    assert_eq!(fetch(&dialer, &to, "/who").await.unwrap(), "server dc2");
    let waited = fetch(&dialer, &to, ENDLESS).await;
    assert!(is_aborted(&waited), "{waited:?}");
    eventually("the connection is closed", || dialer.connection_count() == 0).await;
    let error = fetch(&dialer, &to, "/who").await.unwrap_err();
    assert!(matches!(error, CallError::Refused(_)), "{error:?}");
}

#[tokio::test]
async fn dialer_disconnects_when_server_certificate_expires() {
    let (theirs, ours) = short_lived("server.dc1.consul");
    let node = Node::tls(&theirs, ClientAuth::None).await;
    let dialer = NodeClient::tls(ours, true);
    let to = node.endpoint("dc1");
    assert_eq!(fetch(&dialer, &to, "/").await.unwrap(), "hello");
    let waited = fetch(&dialer, &to, ENDLESS).await;
    assert!(is_aborted(&waited), "{waited:?}");
    eventually("the connection is closed", || dialer.connection_count() == 0).await;
    let error = fetch(&dialer, &to, "/").await.unwrap_err();
    assert!(matches!(&error, CallError::Refused(reason) if reason.contains("renew it")), "{error:?}");
}
