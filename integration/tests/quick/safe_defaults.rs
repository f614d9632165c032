//! Agents that are configured by hand, without the keys that `init` and `join` would write, lose nothing and return
//! complete answers.

use hickory_proto::rr::RecordType;
use nix::sys::signal::Signal;
use serde_json::{Value, json};
use tribune_integration::{DnsProbe, TestCluster, TestNode, eventually};

use crate::LIMIT;

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs several loopback addresses")]
fn a_client_agent_keeps_its_services_and_locks_when_a_signal_stops_it() {
    const SERVER: usize = 0;
    const CLIENT: usize = 1;
    let mut cluster = TestCluster::start(1, 1).unwrap();
    let client = cluster.node(CLIENT);
    client.put("/v1/agent/service/register", &json!({"Name": "web", "Port": 80})).unwrap();
    let instances = |cluster: &TestCluster| cluster.node(SERVER).json("/v1/catalog/service/web");
    eventually("the service is in the catalog", LIMIT, || Ok(instances(&cluster)?[0].is_object())).unwrap();
    // Without checks, only a departure can end the session, however long a restart takes on a busy machine.
    let session = client.put("/v1/session/create", &json!({"NodeChecks": []})).unwrap().json().unwrap()["ID"].clone();
    client.put(&format!("/v1/kv/leader?acquire={}", session.as_str().unwrap()), &Value::Null).unwrap();
    let registered_at = instances(&cluster).unwrap()[0]["CreateIndex"].clone();

    for signal in [Signal::SIGTERM, Signal::SIGINT] {
        let client = cluster.node_mut(CLIENT);
        client.signal(signal).unwrap();
        client.wait_end().unwrap();
        assert!(client.log().contains("the node stays in the catalog"), "{signal}: {}", client.log_tail());
        client.restart().unwrap();
        cluster.wait_formed().unwrap();

        assert_eq!(instances(&cluster).unwrap()[0]["CreateIndex"], registered_at, "{signal}");
        assert_eq!(cluster.node(SERVER).json("/v1/kv/leader").unwrap()[0]["Session"], session, "{signal}");
    }
}

#[test]
fn a_resolver_without_edns_gets_all_instances_or_the_truncation_flag() {
    let node = TestNode::start().unwrap();
    let dns = DnsProbe::new(node.dns());
    let register = |number: u8| {
        let instance =
            json!({"Node": format!("n{number}"), "Address": format!("10.0.0.{number}"), "Service": {"Service": "web"}});
        node.put("/v1/catalog/register", &instance).unwrap();
    };

    (1..=10).for_each(register);
    let answer = dns.query_without_edns("web.service.consul", RecordType::A).unwrap();
    assert_eq!((answer.answers.len(), answer.metadata.truncation), (10, false));

    (11..=40).for_each(register);
    assert!(dns.query_without_edns("web.service.consul", RecordType::A).unwrap().metadata.truncation);
    assert_eq!(dns.query_tcp("web.service.consul", RecordType::A).unwrap().answers.len(), 40);
}
