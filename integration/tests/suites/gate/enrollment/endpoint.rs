//! The requests that a caller without a certificate can make on the RPC and WAN ports.

use anyhow::ensure;
use tribune_integration::machine::Machine;
use tribune_integration::step::{step, wait};
use tribune_rpc::NodeCall;

use crate::fixtures::tls_client::TlsClient;

/// The calls of `join`, on both ports.
const ENROLLMENT_CALLS: [NodeCall; 3] = [NodeCall::Authorities, NodeCall::Enroll, NodeCall::ConfirmEnrollment];
/// The calls of `auto_encrypt` and the port check, which need a secret instead of a certificate.
const CERTIFICATE_CALLS: [NodeCall; 8] = [
    NodeCall::CheckPorts,
    NodeCall::CaHistory,
    NodeCall::CaKey,
    NodeCall::Certificate,
    NodeCall::HttpsCertificate,
    NodeCall::AgentAccess,
    NodeCall::GossipKeys,
    NodeCall::Retire,
];
/// Paths besides those of the calls.
const OTHER_PATHS: [&str; 6] =
    ["/v1/status/leader", "/v1/kv/ready", "/raft/vote", "/gossip/packet", "/gossip/exchange", "/ui/"];
/// Bodies that are not an enrollment request: nothing, an unused MessagePack marker, a map and a string that announce
/// four billion elements, and JSON.
const GARBAGE: [&[u8]; 5] = [b"", b"\xc1", b"\xdf\xff\xff\xff\xff", b"\xdb\xff\xff\xff\xff", b"{}"];

#[test]
#[ignore = "slow; run .ci/run"]
fn a_caller_without_a_certificate_can_only_enroll() {
    let server = Machine::new("server-1").initialized();
    let client = TlsClient::new(&server, None);
    let enroll = NodeCall::Enroll.path();
    let wan_status = || client.send(server.wan(), "POST", enroll, &[]);
    server.invite("-server");
    assert_eq!(wan_status().unwrap(), None, "the WAN port is open without a datacenter invitation");

    let invitation = server.invite("-datacenter=dc2");
    wait("the WAN port opens", || {
        ensure!(wan_status()?.is_some(), "the connection was closed");
        Ok(())
    });
    for port in [server.rpc(), server.wan()] {
        let status = |method: &str, path: &str, body: &[u8]| client.send(port, method, path, body).unwrap();
        for body in GARBAGE {
            assert_eq!(status("POST", enroll, body), Some(400), "{port}: {body:?}");
        }
        let oversized = vec![0; NodeCall::Enroll.spec().request_bytes_max + 1];
        assert_eq!(status("POST", enroll, &oversized), Some(413), "{port}");

        let is_offered = |call: &NodeCall| {
            ENROLLMENT_CALLS.contains(call) || (port == server.rpc() && CERTIFICATE_CALLS.contains(call))
        };
        let calls = NodeCall::ALL.into_iter().filter(|call| !is_offered(call)).map(NodeCall::path);
        for path in calls.chain(OTHER_PATHS) {
            assert_eq!(status("POST", path, &[]), Some(403), "{port}: {path}");
        }
        assert_eq!(status("GET", "/v1/status/leader", &[]), Some(403), "{port}");
    }
    step("the endpoint still works", || Machine::new("dc2-1").join("-wan", &invitation));
}

#[test]
#[ignore = "slow; run .ci/run"]
fn the_wan_port_demands_a_certificate_after_the_last_invitation_has_expired() {
    let server = Machine::new("server-1").initialized();
    let client = TlsClient::new(&server, None);
    let invitation = server.invite("-datacenter=dc2 -ttl=1s");
    wait("the invitation expires", || server.lists(&invitation, "expired", 0));
    wait("the WAN port closes", || {
        let status = client.send(server.wan(), "POST", NodeCall::Enroll.path(), &[])?;
        ensure!(status.is_none(), "it responded with {status:?}");
        Ok(())
    });
    let host = Machine::new("dc2-1");
    step("the host still learns the reason", || host.is_refused("-wan", &invitation, "the invitation has expired"));
}
