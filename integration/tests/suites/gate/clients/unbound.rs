//! Unbound with strict QNAME minimization: it queries every ancestor of a name, and stops at `NXDOMAIN` (RFC 8020).

use std::fs;
use std::net::{SocketAddr, TcpStream};
use std::process::Command;

use serde_json::json;
use tribune_integration::{Client, Request, TestNode, eventually, free_port};

use super::resolvers::register;
use crate::LIMIT;

/// One name of each form, without the datacenter and the domain.
const NAMES: [(&str, &str); 7] = [
    ("web.service", "A"),
    ("v1.2.web.service", "A"),
    ("_web._tcp.service", "SRV"),
    ("host.example.node", "A"),
    ("0a000001.addr", "A"),
    ("nearest.query", "A"),
    ("_nearest._tcp.query", "SRV"),
];

#[test]
#[ignore = "needs a client; run .ci/run"]
fn unbound_resolves_with_strict_qname_minimization() {
    let program = Client::find("unbound").unwrap();
    let dig = Client::find("dig").unwrap();
    let node = TestNode::start().unwrap();
    register(&node, "10.0.0.1");
    let query = json!({"Name": "nearest", "Service": {"Service": "web"}}).to_string();
    assert_eq!(Request::new("POST", "/v1/query").body(query).send(node.http()).unwrap().status, 200);

    let address = SocketAddr::from(([127, 0, 0, 1], free_port().unwrap()));
    let file = node.dir().join("unbound.conf");
    fs::write(&file, configuration(address.port(), node.dns().port())).unwrap();
    let _unbound = Client::start(&program, &["-d", "-c", file.to_str().unwrap()], &file.with_extension("log")).unwrap();
    eventually("Unbound listens", LIMIT, || Ok(TcpStream::connect(address).is_ok())).unwrap();

    let check = |name: &str, record_type: &str, status: &str, count: usize| {
        let port = address.port().to_string();
        let output = Command::new(&dig).args(["@127.0.0.1", "-p", &port, name, record_type]).output().unwrap();
        let answer = String::from_utf8(output.stdout).unwrap();
        assert!(answer.contains(status) && answer.contains(&format!("ANSWER: {count},")), "{answer}");
    };
    for domain in ["consul.", "dc1.consul."] {
        check(&format!("missing.service.{domain}"), "A", "NXDOMAIN", 0);
        for (prefix, record_type) in NAMES {
            check(&format!("{prefix}.{domain}"), record_type, "NOERROR", 1);
        }
        check(&format!("web.service.{domain}"), "TYPE1000", "NOERROR", 0);
    }
}

/// Uses a stub zone, because Unbound does not minimize the names that it forwards.
fn configuration(port: u16, agent_port: u16) -> String {
    format!(
        r#"server:
  interface: 127.0.0.1@{port}
  outgoing-interface: 127.0.0.1
  do-ip6: no
  username: ""
  chroot: ""
  pidfile: ""
  use-syslog: no
  module-config: "iterator"
  do-not-query-localhost: no
  qname-minimisation: yes
  qname-minimisation-strict: yes
  use-caps-for-id: yes
stub-zone:
  name: "consul."
  stub-addr: 127.0.0.1@{agent_port}
"#
    )
}
