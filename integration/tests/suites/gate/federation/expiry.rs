//! Expiry and replacement of a certificate that is in use.

use std::time::Duration;

use serde_json::json;
use tribune_integration::{CertificateFiles, Federation, Member, Program, eventually, skip};

use super::{assert_undisturbed, wait_healed};
use crate::LIMIT;
use crate::fixtures::federation::{query_succeeds, register_marker_service};

/// How long the certificate lasts: long enough to be loaded and used.
const LIFE: Duration = Duration::from_secs(25);

/// Has the server of the second datacenter show another certificate from now on.
fn show(federation: &mut Federation, identity: &CertificateFiles) {
    let node = federation.dc_mut(1).node_mut(0);
    node.configure(&identity.configuration()).unwrap();
    node.put("/v1/agent/reload", &json!(null)).unwrap();
}

#[test]
#[ignore = "slow; run .ci/run"]
fn expired_certificate_is_rejected_until_replaced() {
    if Program::under_test().is_consul() {
        return skip("Consul's gossip between datacenters has no certificates");
    }
    let mut federation = Federation::start(vec![Member::new("dc1", 1, 0), Member::new("dc2", 1, 0)]).unwrap();
    register_marker_service(&federation);

    let brief = federation.authority().issue_expiring_in(LIFE, "server", "dc2").unwrap();
    show(&mut federation, &brief);
    let directions = [(0, 1), (1, 0)];
    for (local, remote) in directions {
        let from = federation.dc(local);
        let to = federation.dc(remote);
        eventually("it is good yet", LIMIT, || Ok(query_succeeds(from, 0, to, ""))).unwrap();
    }
    eventually("both are cut off", LIMIT, || {
        Ok(directions
            .iter()
            .all(|(local, remote)| !query_succeeds(federation.dc(*local), 0, federation.dc(*remote), "")))
    })
    .unwrap();
    for _ in 0..20 {
        for (local, remote) in directions {
            assert!(!query_succeeds(federation.dc(local), 0, federation.dc(remote), ""), "{remote} accepted {local}");
            assert_undisturbed(federation.dc(local));
        }
    }

    let next = federation.authority().server("dc2").unwrap();
    show(&mut federation, &next);
    println!("healed after {:?}", wait_healed(&federation));
}
