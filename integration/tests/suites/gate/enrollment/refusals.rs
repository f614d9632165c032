//! Invitations that must not work: each gets its own error, and leaves nothing on the host or the servers.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;

use anyhow::ensure;
use serde_json::json;
use tribune_api::invitation::InvitationCode;
use tribune_core::DatacenterName;
use tribune_core::acl::{AclId, InvitedRole, TokenSecret};
use tribune_integration::free_port;
use tribune_integration::machine::{CA_FILE, Machine, altered, has_text, secret_of};
use tribune_integration::step::{step, wait};
use tribune_net::ca::{CaRequest, CertificateHolder, create_ca};

use super::interceptor::{Interceptor, Upstream};
use crate::fixtures::tls_client::{TlsClient, sign};

const ALTERED: &str = "the invitation was altered or truncated";
const IN_USE: &str = "is in use";

#[test]
#[ignore = "slow; run .ci/run"]
fn expired_used_revoked_and_altered_invitations_leave_nothing_behind() {
    let server = Machine::new("server-1").initialized();
    let expired = server.invite("-client -ttl=1s");
    let used = server.invite("-client");
    step("use one", || Machine::new("first").join("", &used));
    let revoked = server.invite("-client");
    step("revoke one", || server.run(&format!("invite revoke {}", InvitationCode::parse(&revoked)?.id)));
    let open = server.invite("-client");
    wait("one expires", || server.lists(&expired, "expired", 0));

    let mut mistyped = open.clone().into_bytes();
    let middle = mistyped.len() / 2;
    mistyped[middle] = if mistyped[middle] == b'A' { b'B' } else { b'A' };
    let extended = altered(&expired, |code| code.expires = code.expires.saturating_add(Duration::from_secs(3600)));
    let cases = [
        (expired.clone(), "the invitation has expired"),
        (extended, "the invitation has expired"),
        (used.clone(), "the invitation has been used"),
        (revoked.clone(), "the invitation was revoked"),
        (String::from_utf8(mistyped).unwrap(), ALTERED),
        (open[..open.len() - 4].to_owned(), ALTERED),
        (altered(&open, |code| code.secret = TokenSecret::new(secret_of(&used))), ALTERED),
        (altered(&open, |code| code.id = AclId::from_bytes([7; 16])), "the invitation is unknown to datacenter"),
    ];

    server.wait_for_dns();
    let before = tokens(&server);
    let host = Machine::new("host");
    for (number, (invitation, reason)) in cases.iter().enumerate() {
        step(&format!("case {number}"), || host.is_refused("", invitation, reason));
    }
    assert_eq!(tokens(&server), before);
    let states = [(&expired, "expired", 0), (&used, "used", 1), (&revoked, "revoked", 0), (&open, "open", 0)];
    for (invitation, status, uses) in states {
        step("no use is counted", || server.lists(invitation, status, uses));
    }
    step("the intact invitation still works", || host.join("", &open));
}

#[test]
#[ignore = "slow; run .ci/run"]
fn an_invitation_grants_no_other_role_or_datacenter_name() {
    let server = Machine::new("server-1").initialized();
    let for_client = server.invite("-client");
    let for_server = server.invite("-server");
    let for_shop = server.invite("-datacenter=shop -restricted");
    let site =
        |name: &str, is_restricted| InvitedRole::Datacenter { name: DatacenterName::new(name).unwrap(), is_restricted };
    let cases = [
        (&for_client, InvitedRole::Server),
        (&for_client, site("shop", true)),
        (&for_server, site("shop", true)),
        (&for_shop, site("shop", false)),
        (&for_shop, site("bank", true)),
        (&for_shop, InvitedRole::Server),
        (&for_shop, InvitedRole::Client),
    ];

    let host = Machine::new("host");
    for (invitation, role) in cases {
        let is_site = matches!(role, InvitedRole::Datacenter { .. });
        let (flags, port) = if is_site { ("-wan", server.wan()) } else { ("", server.rpc()) };
        let description = role.to_string();
        let raised = altered(invitation, |code| {
            code.role = role;
            code.addresses = vec![port.to_string()];
        });
        step(&description, || host.is_refused(flags, &raised, ALTERED));
    }
    for invitation in [&for_client, &for_server, &for_shop] {
        step("no use is counted", || server.lists(invitation, "open", 0));
    }
    let admitted = step("list the admissions", || server.operator().get("/v1/tribune/acl/datacenters")).text();
    assert!(!admitted.contains("shop") && !admitted.contains("bank"), "{admitted}");
}

#[test]
#[ignore = "slow; run .ci/run"]
fn an_invitation_cannot_take_the_name_of_a_live_node_a_server_or_an_external_node() {
    let server = Machine::new("server-1").initialized();
    let invitation = server.invite("-client -uses=9");
    let for_server = server.invite("-server");
    let client = Machine::new("live").joined(&invitation);
    step("enroll a host that does not start", || Machine::new("starting").join("", &invitation));
    let external = json!({"Node": "external", "Address": "10.1.0.1"});
    step("register an external node", || server.operator().ok("PUT", "/v1/catalog/register", &external));

    let before = tokens(&server);
    for name in ["live", "LIVE", "starting", "server-1", "external"] {
        let host = Machine::new(name);
        step(name, || host.is_refused("", &invitation, IN_USE));
        step(name, || host.is_refused("", &for_server, IN_USE));
    }
    step("the role decides, not the health", || Machine::new("server-1").is_refused("", &invitation, "by a server"));
    assert_eq!(tokens(&server), before);
    client.wait_for_dns();
    step("no use is counted", || server.lists(&invitation, "open", 2));
}

#[test]
#[ignore = "slow; run .ci/run"]
fn the_secret_of_an_invitation_is_sent_only_to_a_server_of_its_ca() {
    let server = Machine::new("server-1").initialized();
    let foreign = Machine::new("server-1").initialized();
    let proxy = SocketAddr::from((server.address, free_port().unwrap()));
    let invitation = server.invite(&format!("-client -address={proxy}"));
    let secret = secret_of(&invitation);
    let host = Machine::new("host");

    let misdirected = altered(&invitation, |code| code.addresses = vec![foreign.rpc().to_string()]);
    step("a datacenter of the same name", || host.is_refused("", &misdirected, "belongs to another datacenter"));

    // The CA certificate is public, so an impostor can put it in its chain or pass it on from a real server.
    let mut impostor = sign(&create_ca(&CaRequest::default()).unwrap(), CertificateHolder::Server, &["dc1"]);
    impostor.certificate.push_str(&server.read(CA_FILE));
    let client_host = sign(&server.signing_key(), CertificateHolder::Client, &["dc1"]);
    let upstream = Upstream { client: TlsClient::new(&server, None), address: server.rpc(), cut_after: None };
    for identity in [impostor, client_host] {
        let interceptor = Interceptor::start(proxy, &identity, upstream.clone());
        step("an impostor", || host.is_refused("", &invitation, ""));
        wait("the host has called it", || {
            let traffic = interceptor.traffic();
            ensure!(traffic.handshakes_completed + traffic.handshakes_failed > 0, "no connection");
            Ok(())
        });
        assert!(!has_text(&interceptor.traffic().received, &secret));
    }
    step("the invitation is unused", || server.lists(&invitation, "open", 0));

    let genuine = sign(&server.signing_key(), CertificateHolder::Server, &["dc1"]);
    let client = TlsClient::new(&server, Some(&host.prepare_key()));
    let interceptor = Interceptor::start(proxy, &genuine, Upstream { client, ..upstream });
    step("a server of the CA", || host.join("", &invitation));
    assert!(has_text(&interceptor.traffic().received, &secret), "the search would not have found the secret");
}

/// Returns the ID and version of each token.
fn tokens(server: &Machine) -> BTreeSet<String> {
    let list = step("list the tokens", || server.operator().get("/v1/acl/tokens")?.json());
    list.as_array().unwrap().iter().map(|token| format!("{} {}", token["AccessorID"], token["ModifyIndex"])).collect()
}
