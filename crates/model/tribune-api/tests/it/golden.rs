//! Golden tests that compare responses line by line with the reference version's for the same registrations.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::PathBuf;

use tribune_api::agent::{self, ServiceDefinition};
use tribune_api::catalog::RegistrationBody;
use tribune_api::convert::ServiceSpec;
use tribune_api::health::HealthEntry;
use tribune_api::render::{
    AgentServiceJson, CatalogServiceJson, CheckJson, HealthEntryJson, NodeJson, NodeServiceListJson, NodeServicesJson,
    SecretVisibility, ServiceHealthJson, ServiceJson, render_services,
};
use tribune_api::{AddressTranslation, Layout, catalog, health, json};
use tribune_core::{Authority, Check, CheckSpec, Command, HealthStatus, Index, State};

const DC: &str = "dc1";
const EVERYTHING: &Authority = &Authority::Unrestricted;

fn golden(name: &str) -> String {
    let directory = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("testdata/consul-1.21.4");
    fs::read_to_string(directory.join(name)).expect("a golden file")
}

/// Index and body of each request to a path.
fn requests(path: &str) -> Vec<(u64, String)> {
    let text = golden("requests.txt");
    let fields = text.lines().map(|line| {
        let (index, rest) = line.split_once(' ').expect("an index");
        let (path, body) = rest.split_once(' ').expect("a path");
        (index.parse().expect("a number"), path, body)
    });
    let of_path = fields.filter(|(_, found, _)| *found == path);
    of_path.map(|(index, _, body)| (index, body.to_owned())).collect()
}

fn state() -> State {
    let mut state = State::default();
    for (index, body) in requests("catalog/register") {
        let body = RegistrationBody::from_body(body.as_bytes()).expect("a registration");
        let command = Command::try_from(body).expect("a command");
        state.apply(Index(index), &command);
    }
    state
}

fn local_services() -> BTreeMap<String, ServiceSpec> {
    let read = |(_, body): (u64, String)| {
        let body = ServiceDefinition::from_body(body.as_bytes()).expect("a definition");
        ServiceSpec::try_from(body).expect("a service")
    };
    let services = requests("agent/service/register").into_iter().map(read);
    services.map(|service| (service.instance.id.as_str().to_owned(), service)).collect()
}

#[track_caller]
fn assert_golden(name: &str, actual: Vec<u8>) {
    let actual = String::from_utf8(actual).expect("text");
    // Consul shows an unset interval or timeout in two ways, depending on the route that registered the check.
    let expected = golden(name).replace(r#""0s""#, r#""""#);
    let mut expected = expected.lines().enumerate().peekable();
    for line in actual.lines() {
        // Consul omits this from some responses. Tribune keeps it for clients that require a port.
        if line.trim_start() == r#""Port": 0,"# && expected.peek().is_none_or(|(_, next)| *next != line) {
            continue;
        }
        let (at, next) = expected.next().unwrap_or_default();
        assert_eq!(line, next, "{name}, line {}", at + 1);
    }
    assert_eq!(expected.next(), None, "{name} differs in length");
}

fn pretty_list<T: serde::Serialize>(items: impl IntoIterator<Item = T>) -> Vec<u8> {
    json::list_to_vec(items, Layout::Pretty).expect("JSON")
}

#[test]
fn catalog_lists() {
    let state = state();
    let view = state.view(EVERYTHING);
    assert_golden(
        "catalog-nodes.json",
        pretty_list(view.nodes().map(|node| NodeJson::new(&node, DC, AddressTranslation::Off))),
    );

    // The reference version gives tags in no particular order.
    let tags = |text: &str| -> BTreeMap<String, BTreeSet<String>> { serde_json::from_str(text).unwrap() };
    let actual = render_services(view.services(), Layout::Compact).expect("JSON");
    let actual = String::from_utf8(actual).expect("text");
    assert_eq!(tags(&actual), tags(&golden("catalog-services.json")));
    assert_eq!(actual, r#"{"mesh":[],"web":["\u003c\u0026\u003e","primary","v1"]}"#);

    for service in ["web", "mesh", "unknown"] {
        let instances = view.instances(service);
        let entries = instances.map(|instance| CatalogServiceJson {
            instance,
            datacenter: DC,
            addresses: AddressTranslation::Off,
        });
        assert_golden(&format!("catalog-service-{service}.json"), pretty_list(entries));
    }
}

#[test]
fn catalog_nodes() {
    let state = state();
    let view = state.view(EVERYTHING);
    for name in ["alpha", "beta", "unknown"] {
        let node = view.node(name);
        let services: Vec<_> = node
            .iter()
            .flat_map(|node| node.instances().map(|instance| ServiceJson(instance.service, AddressTranslation::Off)))
            .collect();

        let body = node.map(|node| NodeServicesJson {
            node: NodeJson::new(&node, DC, AddressTranslation::Off),
            services: &services,
        });
        let text = json::to_vec(&body, Layout::Pretty).expect("JSON");
        assert_golden(&format!("catalog-node-{name}.json"), text);

        if name != "alpha" {
            let text = json::to_vec(&NodeServiceListJson(body), Layout::Pretty).expect("JSON");
            assert_golden(&format!("catalog-node-services-{name}.json"), text);
        }
    }
}

#[test]
fn health_lists() {
    let state = state();
    let view = state.view(EVERYTHING);
    for name in ["alpha", "gamma"] {
        let node = view.node(name).expect("a node");
        assert_golden(&format!("health-node-{name}.json"), pretty_list(node.checks().map(CheckJson::from)));
    }
    let of_web = view.checks().filter(|check| check.service.is_some_and(|s| s.name.as_str() == "web"));
    assert_golden("health-checks-web.json", pretty_list(of_web.map(CheckJson::from)));

    let critical = view.checks().filter(|check| check.check.value.status == HealthStatus::Critical);
    assert_golden("health-state-critical.json", pretty_list(critical.map(CheckJson::from)));
    let entries = view.instances("web").map(|instance| HealthEntryJson {
        instance,
        datacenter: DC,
        addresses: AddressTranslation::Off,
    });
    assert_golden("health-service-web.json", pretty_list(entries));
}

#[test]
fn check_secrets_are_visible_only_to_external_check_runners() {
    let mut state = State::default();
    for (index, node, meta) in [(1, "plain", "{}"), (2, "external", r#"{"external-node":"true"}"#)] {
        let definition =
            r#"{"HTTP":"http://u:PW@h/?token=PW","Header":{"Authorization":["PW"],"Accept":["*/*"]},"Interval":"9s"}"#;
        let body = format!(
            r#"{{"Node":"{node}","Address":"10.0.0.1","NodeMeta":{meta},"Check":{{"Name":"c","Definition":{definition}}}}}"#
        );
        let command = Command::try_from(RegistrationBody::from_body(body.as_bytes()).unwrap()).unwrap();
        state.apply(Index(index), &command);
    }

    let view = state.view(EVERYTHING);
    let shown = |node: &str| {
        let checks: Vec<_> = view.node(node).unwrap().checks().map(CheckJson::from).collect();
        serde_json::to_value(checks).unwrap()[0]["Definition"].clone()
    };
    let plain = shown("plain");
    let external = shown("external");
    assert_eq!(plain["HTTP"], "http://u:***@h/?token=***");
    assert_eq!(plain["Header"], serde_json::json!({"Accept": ["*/*"], "Authorization": ["***"]}));
    assert_eq!(external["HTTP"], "http://u:PW@h/?token=PW");
    assert_eq!(external["Header"]["Authorization"][0], "PW");
}

#[test]
fn agent_services() {
    let services = local_services();
    let shown = services.iter().map(|(id, service)| {
        (id, AgentServiceJson { service: &service.instance, datacenter: "dc1", content_hash: None })
    });
    assert_golden("agent-services.json", json::object_to_vec(shown, Layout::Pretty).expect("JSON"));
    let one = golden("agent-service-api-1.json");
    let one: serde_json::Value = serde_json::from_str(&one).expect("JSON");
    let hash = one["ContentHash"].as_str().expect("a hash");
    let shown = AgentServiceJson { service: &services["api-1"].instance, datacenter: "dc1", content_hash: Some(hash) };
    assert_golden("agent-service-api-1.json", json::to_vec(&shown, Layout::Pretty).expect("JSON"));
}

#[test]
fn agent_checks() {
    let services = local_services();
    let body = requests("agent/check/register").remove(0).1;
    let body = agent::AgentCheckDefinition::from_body(body.as_bytes()).expect("a definition");
    let own = (CheckSpec::try_from(body).expect("a check"), None);
    let of_services = services
        .values()
        .flat_map(|service| service.checks.iter().map(move |check| (check.clone(), Some(&service.instance))));
    let mut checks: Vec<(Check, _)> = of_services
        .chain([own])
        .map(|(spec, service)| (spec.to_check(spec.kind().expect("a kind"), spec.status, "".into()), service))
        .collect();
    checks.sort_by(|a, b| a.0.id.cmp(&b.0.id));

    let shown = checks.iter().map(|(check, service)| {
        let service = *service;
        let secrets = Some(SecretVisibility::Masked);
        (check.id.as_str(), CheckJson { node: "n1", check, service, indexes: (0, 0), secrets })
    });
    assert_golden("agent-checks.json", json::object_to_vec(shown, Layout::Pretty).expect("JSON"));

    let unknown = ServiceHealthJson { status: "critical", service: None, checks: None };
    assert_golden("agent-health-unknown.json", json::to_vec(&unknown, Layout::Pretty).expect("JSON"));
}

#[test]
fn status_responses() {
    let address: String = serde_json::from_str(&golden("status-leader.json")).expect("a string");
    assert_golden("status-leader.json", json::to_vec(&address, Layout::Pretty).expect("JSON"));
    assert_golden("status-peers.json", json::list_to_vec([&address], Layout::Pretty).expect("JSON"));
    assert_eq!(json::to_vec("", Layout::Compact).expect("JSON"), b"\"\"");
}

/// Decodes the same golden files with the client types.
#[test]
fn client_types_decode_server_responses() {
    let entries: Vec<HealthEntry> = serde_json::from_str(&golden("health-service-web.json")).unwrap();
    assert_eq!(entries.len(), 2);
    assert_eq!(entries[0].service.weights, catalog::WeightsBody { passing: 10, warning: 2 });
    assert_eq!(entries[0].service.tagged_addresses["wan"].port, 80);
    assert_eq!(entries[0].checks[1].definition.http.expose_secret(), "http://10.0.0.11:8080/health?a=1&b=2");
    assert!(entries[1].service.tags.is_empty() && entries[1].service.meta.is_empty());

    let nodes: Vec<catalog::NodeBody> = serde_json::from_str(&golden("catalog-nodes.json")).unwrap();
    assert_eq!(nodes[0].tagged_addresses["wan"], "192.0.2.1");
    let listed: Vec<catalog::CatalogService> = serde_json::from_str(&golden("catalog-service-web.json")).unwrap();
    assert_eq!(listed[0].service_port, 8080);

    let on_node: catalog::NodeServices = serde_json::from_str(&golden("catalog-node-beta.json")).unwrap();
    assert_eq!(on_node.services["native"].port, 9000);
    let checks: Vec<health::HealthCheck> = serde_json::from_str(&golden("health-node-gamma.json")).unwrap();
    assert_eq!(checks[0].definition.ttl.unwrap().as_secs(), 15);
    let services: BTreeMap<String, catalog::NodeService> =
        serde_json::from_str(&golden("agent-services.json")).unwrap();
    assert_eq!(services["six"].tagged_addresses["wan_ipv6"].port, 82);
    let members: Vec<agent::MemberBody> = serde_json::from_str(&golden("agent-members.json")).unwrap();
    assert_golden("agent-members.json", json::to_vec(&members, Layout::Pretty).unwrap());
}
