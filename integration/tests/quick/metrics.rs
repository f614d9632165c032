//! The metric and the log line for an address that DNS omits.

use hickory_proto::rr::RecordType;
use serde_json::json;
use tribune_integration::{DnsProbe, NodeSettings, TestNode, eventually};

use crate::LIMIT;

#[test]
fn an_address_that_dns_omits_is_counted_and_logged_once() {
    let configuration = json!({"telemetry": {"prometheus_retention_time": "10m", "disable_hostname": true}});
    let node = TestNode::start_with(NodeSettings { configuration, ..NodeSettings::default() }).unwrap();
    let service = json!({"ID": "web-7", "Service": "web", "Address": "http://localhost"});
    node.put("/v1/catalog/register", &json!({"Node": "n1", "Address": "10.0.0.1", "Service": service})).unwrap();

    let is_warning = |line: &&str| line.contains("web-7") && line.contains("http://localhost");
    let warnings = || node.log().lines().filter(is_warning).count();
    eventually("the instance is reported", LIMIT, || {
        for record_type in [RecordType::A, RecordType::SRV] {
            DnsProbe::new(node.dns()).query("web.service.consul.", record_type)?;
        }
        let metrics = node.get("/v1/agent/metrics?format=prometheus")?.text();
        Ok(metrics.contains("consul_tribune_dns_unusable_registrations") && warnings() > 0)
    })
    .unwrap();
    assert_eq!(warnings(), 1);
}
