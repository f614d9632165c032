//! Tests for certificate rotation under load.

use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst};
use std::time::Duration;

use tokio::task::JoinSet;
use tribune_core::CallError;
use tribune_net::ca::{CertificateAndKey, CertificateHolder};
use tribune_net::{ClientAuth, NodeClient, NodeClientConfig, TlsCredentials, TlsFiles};

use crate::node::{Node, ask, eventually};
use crate::pki::{self, issued};

fn bundle(authorities: &[&CertificateAndKey]) -> String {
    authorities.iter().map(|it| it.certificate.as_str()).collect()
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
    let answered = Arc::new(AtomicUsize::new(0));
    let mut load = JoinSet::new();
    for worker in 0..8 {
        let dialer = dialer.clone();
        let to = to.clone();
        let is_over = Arc::clone(&is_over);
        let answered = Arc::clone(&answered);
        load.spawn(async move {
            let path = if worker == 0 { "/wait/30" } else { "/who" };
            while !is_over.load(SeqCst) {
                let answer = ask(&dialer, &to, path).await.unwrap();
                assert!(answer == "server dc2" || answer == "waited", "{answer:?}");
                answered.fetch_add(1, SeqCst);
            }
        });
    }
    let long = {
        let dialer = dialer.clone();
        let to = to.clone();
        tokio::spawn(async move { ask(&dialer, &to, "/wait/1500").await })
    };
    let more = || {
        let before = answered.load(SeqCst);
        let answered = Arc::clone(&answered);
        eventually("more responses", move || answered.load(SeqCst) >= before + 50)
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
    assert_eq!(long.await.unwrap().unwrap(), "waited", "a request that is under way ends as it began");
    is_over.store(true, SeqCst);
    while let Some(worker) = load.join_next().await {
        worker.unwrap();
    }
    let left_behind = pki::from_pem(&both, Some(&issued(&old, CertificateHolder::Server, "dc2"))).unwrap();
    let error = ask(&NodeClient::tls(left_behind, true), &to, "/who").await.unwrap_err();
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
    assert_eq!(ask(&dialer, &to, "/who").await.unwrap(), "server dc2");
    pki::replace(&ours, &new.certificate, &issued(&new, CertificateHolder::Server, "dc1"));
    eventually("the connection is closed", || dialer.connection_count() == 0).await;
    let error = ask(&dialer, &to, "/who").await.unwrap_err();
    assert!(matches!(error, CallError::Refused(_)), "{error:?}");
}

fn put(folder: &Path, name: &str, text: &str) {
    fs::write(folder.join(name), text).unwrap();
}

/// Returns a copy of the dialer without its open connections.
fn anew(dialer: &NodeClient) -> NodeClient {
    dialer.clone().with_config(NodeClientConfig::default())
}

#[tokio::test]
async fn reload_applies_valid_files_and_rejects_invalid_ones() {
    let ca = pki::ca();
    let folder = tempfile::tempdir().unwrap();
    let folder = folder.path();
    let pair = |pem: &CertificateAndKey| {
        put(folder, "cert.pem", &pem.certificate);
        put(folder, "key.pem", &pem.key);
    };
    put(folder, "ca.pem", &ca.certificate);
    pair(&issued(&ca, CertificateHolder::Server, "dc1"));
    let path = |name: &str| Some(folder.join(name));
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
        assert_eq!(ask(&anew(&dialer), &node.endpoint(datacenter), "/").await.unwrap(), "hello");
        assert!(ask(&anew(&dialer), &node.endpoint(other), "/").await.is_err());
    };
    is_now("dc1").await;
    let refused = |expected: &str| {
        let error = tls.reload(&files).unwrap_err().to_string();
        assert!(error.contains(expected), "{error}");
    };
    let moved = issued(&ca, CertificateHolder::Server, "dc2");
    put(folder, "cert.pem", &moved.certificate);
    refused("does not match the key");
    put(folder, "key.pem", "-----BEGIN PRIVATE KEY-----\nMIG");
    refused("key.pem: contains no private key");
    put(folder, "cert.pem", &moved.certificate[..200]);
    refused("cert.pem: ");
    put(folder, "ca.pem", "");
    refused("ca.pem: contains no certificate");
    fs::remove_file(folder.join("ca.pem")).unwrap();
    refused("ca.pem: cannot be read");
    is_now("dc1").await;
    put(folder, "ca.pem", &ca.certificate);
    pair(&moved);
    tls.reload(&files).unwrap();
    is_now("dc2").await;
    assert!(tls.expiry().unwrap() > std::time::SystemTime::now());

    put(folder, "cert-2.pem", &issued(&ca, CertificateHolder::Server, "dc1").certificate);
    let elsewhere = TlsFiles { cert_file: path("cert-2.pem"), ..files.clone() };
    let error = tls.reload(&elsewhere).unwrap_err().to_string();
    assert!(error.contains("cert-2.pem does not match") || error.contains("cert-2.pem: does not match"), "{error}");
    for (given_up, key) in [
        (TlsFiles { cert_file: None, key_file: None, ..files.clone() }, "cert_file"),
        (TlsFiles { ca_file: None, ..files.clone() }, "ca_file"),
    ] {
        let error = tls.reload(&given_up).unwrap_err();
        assert_eq!(error.key, key, "{error}");
    }
    tls.reload(&files).unwrap();
    is_now("dc2").await;
    let again = issued(&ca, CertificateHolder::Server, "dc1");
    put(folder, "cert-2.pem", &again.certificate);
    put(folder, "key-2.pem", &again.key);
    let elsewhere = TlsFiles { cert_file: path("cert-2.pem"), key_file: path("key-2.pem"), ..files.clone() };
    tls.reload(&elsewhere).unwrap();
    is_now("dc1").await;
}

/// A federation one of whose certificates ends soon: its bundle, and the TLS of a server in dc1 and one in dc2.
fn short_lived(name: &str) -> (TlsCredentials, TlsCredentials) {
    let ca = pki::ca();
    let root = pki::root(pki::ca_params("short-lived"));
    let soon = std::time::SystemTime::now() + Duration::from_secs(8);
    let own = pki::Odd::named(&[name]).with(|it| it.not_after = soon.into()).signed_by(&root);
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
    assert_eq!(ask(&dialer, &to, "/who").await.unwrap(), "server dc2");
    eventually("the connection is closed", || dialer.connection_count() == 0).await;
    let error = ask(&dialer, &to, "/who").await.unwrap_err();
    assert!(matches!(error, CallError::Refused(_)), "{error:?}");
}

#[tokio::test]
async fn dialer_disconnects_when_server_certificate_expires() {
    let (theirs, ours) = short_lived("server.dc1.consul");
    let node = Node::tls(&theirs, ClientAuth::None).await;
    let dialer = NodeClient::tls(ours, true);
    let to = node.endpoint("dc1");
    assert_eq!(ask(&dialer, &to, "/").await.unwrap(), "hello");
    eventually("the connection is closed", || dialer.connection_count() == 0).await;
    let error = ask(&dialer, &to, "/").await.unwrap_err();
    assert!(matches!(&error, CallError::Refused(why) if why.contains("renew it")), "{error:?}");
}
