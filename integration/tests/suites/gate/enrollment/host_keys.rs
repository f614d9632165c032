//! A host proves itself with its key. What a server sees of it is worthless to that server's thief.

use tribune_integration::machine::{AGENT_FILE, HOST_KEY_NAME, Machine};
use tribune_integration::sign_for_itself;
use tribune_integration::step::step;
use tribune_net::ca::CertificateAndKey;
use tribune_rpc::NodeCall;

use crate::fixtures::tls_client::{TlsClient, rpc_accepts, wan_accepts};

#[test]
#[ignore = "slow; run .ci/run"]
fn the_token_of_a_host_works_only_with_the_certificate_of_that_host() {
    let server = Machine::new("server-1").initialized();
    let invitation = server.invite("-client -uses=2");
    let [victim, thief] = ["victim", "thief"].map(Machine::new);
    for host in [&victim, &thief] {
        step("join", || host.join("", &invitation));
        assert!(!host.stores(&host.node_token()) && !host.read(AGENT_FILE).contains("tokens"));
    }

    let status_for = |sender: &Machine, token: &str| {
        let target = format!("/v1/acl/token/self?token={token}");
        TlsClient::new(&server, Some(&server.certificate_for(sender))).send(server.rpc(), "GET", &target, &[]).unwrap()
    };
    assert_eq!(status_for(&victim, &victim.node_token()), Some(200));
    for token in [victim.node_token(), format!("tribune-operator:{}", server.node_token())] {
        assert_eq!(status_for(&thief, &token), Some(403));
        step("nor does a client's port", || server.with_token(&token).fails("GET", "/v1/catalog/nodes", 403, "host"));
    }

    // A MessagePack map without fields.
    let call = |identity: Option<&CertificateAndKey>, call: NodeCall| {
        let target = format!("{}?token={}", call.path(), server.management_token());
        TlsClient::new(&server, identity).send(server.rpc(), "POST", &target, &[0x80]).unwrap()
    };
    assert_eq!(call(Some(&thief.host_identity()), NodeCall::GossipKeys), Some(200));
    assert_eq!(call(Some(&thief.host_identity()), NodeCall::CaKey), Some(403));
    assert_eq!(call(Some(&server.host_identity()), NodeCall::CaKey), Some(200));
    for secret in [NodeCall::GossipKeys, NodeCall::CaKey, NodeCall::Retire] {
        assert_eq!(call(None, secret), Some(403));
    }

    // No CA has checked the names in the certificate around a key.
    let key = thief.host_identity().key;
    let forged =
        CertificateAndKey { certificate: sign_for_itself(&key, HOST_KEY_NAME, &["server.dc1.consul"]).unwrap(), key };
    step("it has no role", || rpc_accepts(&server, &forged, false).and_then(|()| wan_accepts(&server, &forged, false)));
}
