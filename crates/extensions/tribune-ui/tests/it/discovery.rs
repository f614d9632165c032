//! A service's page shows the answer of DNS, as far as its reader may see it.

use tribune_ui::{AgentDns, SrvAnswer, SrvAnswerRecord, SrvStatus};

use super::*;

type DiscoveryResponse = (&'static str, fn() -> Value);

/// The prefix of the stub response that stands for the answer of DNS. Without one, that is NXDOMAIN.
const DNS: &str = "dns";
const WEB: DiscoveryResponse = ("/v1/health/service/web", || json!([on_node("n1")]));
const NO_ACCESS: DiscoveryResponse = ("/v1/internal/acl/authorize", || json!([{"Allow": false}]));

/// Returns a DNS server that has a record for the instance `web-1` on each of the `Nodes` of its stub response.
pub(super) fn stub_dns(responses: StubResponses) -> AgentDns {
    let resolve = move |name: &str| -> futures::future::BoxFuture<'static, _> {
        let stub = responses.iter().find(|(prefix, _)| *prefix == DNS).map_or(Value::Null, |(_, respond)| respond());
        let records: Vec<_> = stub["Nodes"].as_array().into_iter().flatten().map(record).collect();
        let answer = SrvAnswer {
            status: if records.is_empty() { SrvStatus::NxDomain } else { SrvStatus::NoError },
            service: name.split(".service.").next().unwrap().rsplit('.').next().map(str::to_owned),
            source: stub["Source"].as_str().map(str::to_owned),
            is_stale: stub["Stale"] == true,
            records,
        };
        Box::pin(async move { Some(answer) })
    };
    AgentDns { address: "127.0.0.2:8600".parse().unwrap(), resolve: Arc::new(resolve) }
}

fn record(node: &Value) -> SrvAnswerRecord {
    let node = node.as_str().unwrap().to_owned();
    let target = format!("{node}.node.consul.");
    SrvAnswerRecord { priority: 1, target, port: 80, weight: 1, ttl: 5, node, instance: "web-1".to_owned() }
}

fn on_node(node: &str) -> Value {
    json!({"Node": {"Node": node}, "Service": {"ID": "web-1", "Service": "web"}})
}

/// The header keeps a service without visible instances from being reported as not found.
async fn service_page(responses: StubResponses, name: &str) -> String {
    let request = Request::get(format!("/ui/dc1/services/{name}")).header("x-tribune-version", "1");
    read_text(&Site::over(responses).send(request, "").await)
}

#[tokio::test]
async fn records_of_hidden_instances_are_neither_shown_nor_counted() {
    let text = service_page(&[WEB, (DNS, || json!({"Nodes": ["secret", "n1"]}))], "web").await;
    assert!(text.contains("NOERROR, TTL 5 s 1 1 80 n1.node.consul. Records of instances that are not"), "{text}");
    assert!(!text.contains("secret"), "{text}");
}

#[tokio::test]
async fn a_reader_without_access_cannot_distinguish_a_healthy_service_from_none() {
    const HIDDEN: DiscoveryResponse = ("/v1/health/service/", || json!([]));
    let healthy = service_page(&[HIDDEN, NO_ACCESS, (DNS, || json!({"Nodes": ["n1"], "Source": "dc2"}))], "web").await;
    assert_eq!(healthy, service_page(&[HIDDEN, NO_ACCESS], "web").await);
    assert!(healthy.contains("The answer is not shown"), "{healthy}");
    assert!(service_page(&[HIDDEN], "web").await.contains("NXDOMAIN DNS sees no healthy instance"));
}

#[tokio::test]
async fn a_dotted_name_does_not_reveal_the_service_that_it_stands_for() {
    const RESPONSES: StubResponses = &[
        ("/v1/health/service/pay.v2", || json!([on_node("n1")])),
        ("/v1/health/service/v2", || json!(403)),
        (DNS, || json!({"Nodes": ["n1"]})),
        NO_ACCESS,
    ];
    let text = service_page(RESPONSES, "pay.v2").await;
    assert!(text.contains("This query is for service v2") && !text.contains("NOERROR"), "{text}");
}

#[tokio::test]
async fn the_records_of_a_failover_are_checked_in_their_datacenter() {
    const ANSWER: DiscoveryResponse = (DNS, || json!({"Nodes": ["n1", "far"], "Source": "dc2", "Stale": true}));
    const REMOTE: &str = "/v1/health/service/web?stale&cached&dc=dc2";
    let text = service_page(&[(REMOTE, || json!([on_node("far")])), WEB, ANSWER], "web").await;
    assert!(text.contains("far.node.consul.") && !text.contains("n1.node.consul."), "{text}");
    assert!(text.contains("DNS fails over to dc2 . Cached answer. dc2 has not confirmed"), "{text}");

    let text = service_page(&[(REMOTE, || json!(500)), WEB, ANSWER], "web").await;
    assert!(text.contains("unknown whether your token may read it") && !text.contains(".node.consul."), "{text}");
}

#[tokio::test]
async fn a_name_is_never_an_option_of_dig() {
    const ANY: StubResponses = &[("/v1/health/service/", || json!([on_node("n1")]))];
    let long = "a".repeat(64);
    for (name, expected) in [
        ("-fx", r"'\045fx.service.consul' SRV"),
        ("@a%20b", r"'\064a\032b.service.consul' SRV"),
        ("caf%C3%A9-1", r"'caf\195\169-1.service.consul' SRV"),
        ("a..b", "DNS cannot look this service up"),
        (&long, "DNS cannot look this service up"),
    ] {
        let text = service_page(ANY, name).await;
        assert!(text.contains(expected), "{text}");
    }
}

#[tokio::test]
async fn a_traffic_rule_is_shown_with_its_effect_and_explains_only_its_own_records() {
    const RULE: DiscoveryResponse = ("/v1/tribune/traffic?service=web", || {
        json!([{"Service": "web", "Shares": [
            {"Tag": "blue", "Share": 9, "WantedPercent": 90, "EffectivePercent": 100, "Healthy": 1, "Instances": 1},
            {"Tag": "green", "Share": 1, "WantedPercent": 10, "EffectivePercent": 0, "Healthy": 0, "Instances": 1},
        ]}])
    });
    let text = service_page(&[WEB, RULE, (DNS, || json!({"Nodes": ["n1"]}))], "web").await;
    assert!(text.contains("blue takes over from green 90% 100% 1 of 1 green no healthy instance 10% 0%"), "{text}");
    assert!(text.contains("The traffic rule blue=9 green=1 sets these weights"), "{text}");
    let text = service_page(&[WEB, RULE, (DNS, || json!({"Nodes": ["n1"], "Source": "dc2"}))], "web").await;
    assert!(text.contains("DNS fails over") && !text.contains("sets these weights"), "{text}");
}
