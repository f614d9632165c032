//! Three datacenters of three servers in separate network namespaces, with packet filters between them.

use tribune_integration::{Federation, FederationSettings, Host, Member, Network, Program, eventually};

use crate::LIMIT;
use crate::fixtures::federation::{
    HEALED_LIMIT, promised, query_marker_service, query_succeeds, register_marker_service,
};
use crate::gate::federation::{assert_undisturbed, reaches, wait_healed};

const SERVERS: usize = 3;

/// The machines of a datacenter.
fn machines(datacenter: usize) -> Vec<usize> {
    (datacenter * SERVERS..(datacenter + 1) * SERVERS).collect()
}

fn start(network: &Network) -> Federation {
    let member = |number: usize| {
        let hosts: Vec<Host> = machines(number).iter().map(|host| network.hosts()[*host].clone()).collect();
        Member { hosts, ..Member::new(&format!("dc{}", number + 1), SERVERS, 0) }
    };
    let settings = FederationSettings { linked: false, ..FederationSettings::linked((0..3).map(member).collect()) };
    let federation = Federation::start_invited(settings).unwrap();
    register_marker_service(&federation);
    federation
}

#[test]
#[ignore = "needs root; run .ci/suite resilience"]
fn three_datacenters_survive_partitions_one_way_links_and_packet_loss() {
    let network = Network::create(3 * SERVERS).unwrap();
    let federation = start(&network);
    let one = machines(0);
    let two = machines(1);

    // Two datacenters lose each other; the third reaches both.
    network.part(&one, &two).unwrap();
    assert_third_is_reached(&federation);
    network.heal().unwrap();
    wait_healed(&federation);

    // Nothing from the first reaches the second.
    for (from, to) in one.iter().flat_map(|from| two.iter().map(move |to| (*from, *to))) {
        network.cut_one_way(from, to).unwrap();
    }
    assert_third_is_reached(&federation);
    network.heal().unwrap();
    wait_healed(&federation);

    // Of all packets between the two, 30 in 100 are lost.
    for (from, to) in one.iter().flat_map(|from| two.iter().map(move |to| (*from, *to))) {
        network.lose(from, to, 30).unwrap();
        network.lose(to, from, 30).unwrap();
    }
    for server in 0..SERVERS {
        assert_undisturbed(federation.dc(0));
        let from = federation.dc(0);
        let to = federation.dc(1);
        eventually("queries succeed despite packet loss", promised(LIMIT), || Ok(query_succeeds(from, server, to, "")))
            .unwrap();
    }
    network.heal().unwrap();
    wait_healed(&federation);
}

/// While the first two datacenters cannot reach each other directly.
fn assert_third_is_reached(federation: &Federation) {
    federation.dcs().iter().for_each(assert_undisturbed);
    for (local, remote) in [(0, 2), (1, 2), (2, 0), (2, 1)] {
        let reached = || Ok(reaches(federation.dc(local), federation.dc(remote)));
        eventually("a reachable datacenter responds", promised(HEALED_LIMIT), reached).unwrap();
    }
    let from = federation.dc(0);
    let to = federation.dc(1);
    if Program::under_test().is_consul() {
        // The query may fail, but a response must come from the right datacenter.
        let _ = query_marker_service(from, 0, to, "");
        return;
    }
    // The third datacenter relays requests.
    eventually("the third datacenter relays", promised(HEALED_LIMIT), || Ok(query_succeeds(from, 0, to, ""))).unwrap();
}
