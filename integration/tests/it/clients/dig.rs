//! DNS lookups with dig, as an operator would run them.

use std::process::Command;

use tribune_integration::Client;

use super::Web;

#[test]
#[ignore = "needs a client; run .ci/run"]
fn dig_finds_instances_over_udp_and_tcp() {
    let Some(dig) = Client::find("dig") else { return };
    let web = Web::start();
    let port = web.node.dns().port().to_string();
    let send_query = |arguments: &[&str]| {
        let output = Command::new(&dig).args(["@127.0.0.1", "-p", &port]).args(arguments).output().unwrap();
        assert!(output.status.success(), "dig failed: {output:?}");
        String::from_utf8(output.stdout).unwrap()
    };

    for transport in ["+notcp", "+tcp"] {
        let answer = send_query(&["_web._tcp.service.consul", "SRV", "+noall", "+answer", transport]);
        assert_eq!(answer.lines().count(), 3, "{answer}");
        for (last, backend) in (1..).zip(&web.backends) {
            let ending = format!("1 1 {} 7f00010{last}.addr.dc1.consul.", backend.address().port());
            assert!(answer.lines().any(|line| line.ends_with(&ending)), "{ending} is missing in\n{answer}");
        }
    }

    let addresses = send_query(&["web.service.consul", "A", "+short"]);
    assert_eq!(addresses.lines().count(), 3, "{addresses}");
    let tagged = send_query(&["two.web.service.consul", "SRV", "+short"]);
    assert!(tagged.contains(&web.backends[1].address().port().to_string()), "{tagged}");

    let missing = send_query(&["none.service.consul", "A"]);
    assert!(missing.contains("status: NXDOMAIN") && missing.contains("SOA"), "{missing}");
    let foreign = send_query(&["example.com", "A"]);
    assert!(foreign.contains("status: REFUSED"), "{foreign}");
    let odd_type = send_query(&["web.service.consul", "TYPE1000"]);
    assert!(odd_type.contains("status: NOERROR") && odd_type.contains("ANSWER: 0"), "{odd_type}");
}
