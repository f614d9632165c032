//! The key of a datacenter's CA is good only for that datacenter's name.

use std::fs;
use std::process::Command;

use anyhow::ensure;
use tribune_core::DatacenterName;
use tribune_integration::machine::{CA_FILE, Machine, succeeded};
use tribune_integration::step::{step, wait};
use tribune_net::ca::CertificateHolder::{Client, Server};
use tribune_net::ca::{CertificateRequest, issue_certificate};

use super::interceptor::{Interceptor, Upstream};
use crate::fixtures::tls_client::{TlsClient, rpc_accepts, sign, wan_accepts};

const NAMES: [&str; 3] = ["dc1", "dc2", "dc3"];

#[test]
#[ignore = "slow; run .ci/run"]
fn a_signing_key_is_accepted_only_for_the_name_of_its_datacenter() {
    let dc1 = Machine::new("dc1-1").initialized();
    let dc2 = Machine::new("dc2-1").federated(&dc1.invite("-datacenter=dc2"));
    let dc3 = Machine::new("dc3-1").federated(&dc1.invite("-datacenter=dc3"));
    let mut servers = [dc1, dc2, dc3];

    for (own, owner) in NAMES.into_iter().zip(&servers) {
        let genuine = sign(&owner.signing_key(), Server, &[own]);
        for server in &servers {
            wait("every WAN port accepts its own name", || wan_accepts(server, &genuine, true));
            step("only its own RPC port does", || rpc_accepts(server, &genuine, server.name == owner.name));
        }
        for other in NAMES.into_iter().chain(["unused"]).filter(|other| *other != own) {
            check_forgeries(&servers, owner, own, other);
        }
    }

    // The thief of dc2's key takes the address of dc3, and waits for the primary to call.
    servers[1].kill();
    servers[2].kill();
    let [dc1, dc2, dc3] = &servers;
    let upstream = Upstream { client: TlsClient::new(dc1, None), address: dc1.wan(), cut_after: None };
    let impostor = Interceptor::start(dc3.wan(), &sign(&dc2.signing_key(), Server, &["dc3"]), upstream);
    wait("the primary calls the impostor", || {
        ensure!(dc1.operator().reaches("dc3").is_err(), "dc3 is still reachable");
        let traffic = impostor.traffic();
        ensure!(traffic.handshakes_completed + traffic.handshakes_failed > 0, "no connection");
        Ok(())
    });
    assert_eq!(impostor.traffic().handshakes_completed, 0);
}

#[test]
#[ignore = "needs openssl; run .ci/run"]
fn the_name_of_the_first_server_is_no_domain_of_its_ca() {
    for name in ["internal", "server1", "co.uk", "corp.example.com"] {
        let server = Machine::new(name);
        step("init", || succeeded(server.host_command("init").output()?));
        let is_accepted = |signed: &str| {
            let mut request = CertificateRequest::new(Server, DatacenterName::new("dc1").unwrap(), "consul");
            request.dns_names.push(signed.to_owned());
            let file = server.path("signed.pem");
            fs::write(&file, issue_certificate(&server.signing_key(), &request).unwrap().certificate).unwrap();
            let mut openssl = Command::new("openssl");
            openssl.args(["verify", "-CAfile"]).arg(server.path(CA_FILE)).arg(file);
            openssl.output().expect("install openssl").status.success()
        };
        assert!(is_accepted(name), "{name}");
        assert!(!is_accepted(&format!("git.{name}")), "{name}");
        assert!(!is_accepted(&format!("*.{name}")), "{name}");
    }
}

/// Presents certificates for the name `other` from the CA of `owner` to every port.
fn check_forgeries(servers: &[Machine], owner: &Machine, own: &str, other: &str) {
    let key = owner.signing_key();
    let forgeries =
        [(Server, vec![other]), (Client, vec![other]), (Server, vec![other, own]), (Server, vec![own, other])];
    for (holder, names) in forgeries {
        let forged = sign(&key, holder, &names);
        let description = format!("{own} signs {holder:?} of {names:?}");
        // The owner may take a certificate that has its own name for one of its own servers.
        for server in servers.iter().filter(|server| server.name != owner.name || !names.contains(&own)) {
            step(&format!("{description}, RPC"), || rpc_accepts(server, &forged, false));
            step(&format!("{description}, WAN"), || wan_accepts(server, &forged, false));
        }
    }
}
