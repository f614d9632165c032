//! Tests of the CAs that are recorded for other datacenters.

use std::collections::BTreeMap;
use std::future::pending;
use std::time::Duration;

use tokio::time::timeout;
use tribune_net::ca::{self, CertificateAndKey, CertificateHolder, CertificateRequest};
use tribune_net::{ClientAuth, DatacenterRules, NodeClient, TlsCredentials, TwoWayTransport};

use crate::node::{Node, TIMEOUT, eventually, fetch, handle_request};
use crate::pki::{self, ca, dc};

/// Returns the credentials of a server that has its own CA, and has recorded that of one other datacenter.
fn site(name: &str, own: &CertificateAndKey, other_name: &str, other: &CertificateAndKey) -> TlsCredentials {
    let tls = pki::server(own, name);
    tls.set_rules(DatacenterRules {
        datacenter: dc(name),
        issues_certificates: true,
        awaits_certificate: false,
        has_own_ca: true,
        host_role: None,
    });
    let authorities = pki::from_pem(&other.certificate, None).unwrap().authority_certificates();
    tls.set_federation_trust(BTreeMap::from([(dc(other_name), authorities)]), None);
    tls
}

#[tokio::test]
async fn the_ca_of_another_datacenter_cannot_sign_for_a_local_server() {
    let other = ca();
    let client = NodeClient::tls(site("dc1", &ca(), "dc2", &other), true);
    for (name, is_valid_for_dc2) in [("*.dc1.consul", true), ("server.dc1.consul", false)] {
        let request = CertificateRequest::new(CertificateHolder::Server, dc("dc2"), "consul");
        let forged = ca::issue_certificate(&other, &CertificateRequest { dns_names: vec![name.to_owned()], ..request });
        let impostor = Node::tls(&pki::tls(&other, &forged.unwrap()), ClientAuth::None).await;
        assert_eq!(fetch(&client, &impostor.endpoint("dc2"), "/who").await.is_ok(), is_valid_for_dc2, "{name}");
        assert!(fetch(&client, &impostor.endpoint("dc1"), "/who").await.is_err(), "{name}");
    }
}

#[tokio::test]
async fn withdrawing_a_ca_closes_the_connections_and_tunnels_that_rely_on_it() {
    let [own_ca, other_ca] = [ca(), ca()];
    let own = site("dc1", &own_ca, "dc2", &other_ca);
    let other = site("dc2", &other_ca, "dc1", &own_ca);
    let transport = TwoWayTransport::new(NodeClient::plain());
    let gateway = Node::tls(&own, ClientAuth::Server(None)).await;
    let other_gateway = Node::with_reverse(&other, &transport).await;

    let tunnel = NodeClient::tls(own.clone(), true).open_reverse(&other_gateway.endpoint("dc2")).await.unwrap();
    let serving = tokio::spawn(tunnel.serve(tower::service_fn(handle_request), pending()));
    eventually("the tunnel is open", || transport.has_tunnel(&dc("dc1"))).await;

    // A graceful close would wait for this request until its deadline. The second one proves that it has arrived.
    let caller = NodeClient::tls(other, true);
    let to = gateway.endpoint("dc1");
    let endless = format!("/wait/{}", Duration::from_secs(3600).as_millis());
    let withdrawing = async {
        assert_eq!(fetch(&caller, &to, "/who").await.unwrap(), "server dc2");
        own.set_federation_trust(BTreeMap::new(), None);
    };
    let (waited, ()) = tokio::join!(timeout(TIMEOUT / 2, fetch(&caller, &to, &endless)), withdrawing);
    assert!(waited.unwrap().is_err());
    timeout(TIMEOUT, serving).await.unwrap().unwrap().unwrap();
    assert!(fetch(&caller, &to, "/who").await.is_err());
}
