//! Which services each kind of agent runs, so that a changed condition in `daemon/services.rs` shows in a review.

use std::collections::BTreeSet;

use tribune_agent::config::ConfigSource;
use tribune_core::DatacenterName;
use tribune_net::ca::{self, CaRequest, CertificateHolder, CertificateRequest};

use crate::daemon::{start_from, text};

const ON_EVERY_AGENT: &[&str] = &[
    "HTTP port",
    "DNS ports",
    "LAN joiner",
    "user events",
    "shortage tag",
    "coordinates",
    "roots for checks",
    "token sync",
    "sync requests",
    "replaced states",
    "sync lag tag",
    "provisional targets",
    "caller record",
    "readiness",
    "metrics",
    "recursors",
    "watches",
    "reload",
];
const ON_A_CLIENT: &[&str] = &["lookup reports"];
const ON_A_SERVER: &[&str] = &[
    "RPC port",
    "server tags",
    "server addresses",
    "leader announcements",
    "clock",
    "leases",
    "departures",
    "members",
    "ACL mismatches",
    "end of setup",
    "external check settings",
    "external checks",
    "backup status",
    "problems",
    "alerts",
    "provisional catalog",
    "provisional tag",
    "caller copies",
    "takeover coordinator",
];
const ON_A_FEDERATED_SERVER: &[&str] = &[
    "WAN port",
    "reverse tunnels",
    "datacenter CAs",
    "links",
    "server descriptions",
    "blocked datacenter tag",
    "primary disagreements",
    "mirror",
    "WAN joiner",
    "link history",
    "shared CA",
    "key replication",
];

/// Starts an agent with this configuration, and compares its services with the union of the lists.
async fn check(configuration: String, expected: &[&[&str]]) {
    let daemon = start_from(vec![ConfigSource::Fragment(configuration)]).await.unwrap();
    let started = BTreeSet::from_iter(daemon.service_names().to_vec());
    daemon.stop(false).await;
    assert_eq!(started, BTreeSet::from_iter(expected.concat()));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_client_agent_runs_no_service_of_a_server() {
    let dir = tempfile::tempdir().unwrap();
    let configuration = text(dir.path(), "").replace("server = true bootstrap_expect = 1", "");
    check(configuration, &[ON_EVERY_AGENT, ON_A_CLIENT]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_server_without_certificates_runs_no_federation() {
    let dir = tempfile::tempdir().unwrap();
    check(text(dir.path(), ""), &[ON_EVERY_AGENT, ON_A_SERVER]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_server_with_certificates_also_runs_the_federation() {
    let dir = tempfile::tempdir().unwrap();
    let ca = ca::create_ca(&CaRequest::default()).unwrap();
    let request = CertificateRequest::new(CertificateHolder::Server, DatacenterName::new("dc1").unwrap(), "consul");
    let own = ca::issue_certificate(&ca, &request).unwrap();
    let mut tls = "verify_incoming = true verify_outgoing = true verify_server_hostname = true".to_owned();
    for (key, pem) in [("ca_file", &ca.certificate), ("cert_file", &own.certificate), ("key_file", &own.key)] {
        let file = dir.path().join(key);
        std::fs::write(&file, pem).unwrap();
        tls.push_str(&format!(" {key} = {file:?}"));
    }
    check(text(&dir.path().join("data"), &tls), &[ON_EVERY_AGENT, ON_A_SERVER, ON_A_FEDERATED_SERVER]).await;
}
