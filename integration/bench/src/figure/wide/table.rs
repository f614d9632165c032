//! The cases of the benchmark. A new path is one more entry.

use super::Change::{FailingCheck, Instance, NewKey, Node, Value};
use super::Interface::{
    BlockingQuery, Command, DnsTcp, DnsUdp, Http, Management, NacosHttp, NacosQuery, NacosSubscription, Ui, XdsRequest,
    XdsSubscription,
};
use super::Method::{FirstChange, HeldWrites, JustChanged, OneClient, Pushed, Rate};
use super::catalog::{FAILING, FOLDERS, INSTANCES, NACOS_CONFIGURATION, RACK_NODES, REMOTE_NAMES};
use super::{ALL, Change, FEW, Interface, Method, Place, Probe, RecordCount};

/// One client that repeats a few requests, whose answers can stay cached.
const REPEATED: Method = OneClient(FEW);
/// A new value for the first of the keys that `{key}` names.
const FIRST_KEY: Change = Value("bench/tree/000/000000");

const HEALTH: Probe = http("GET /v1/health/service/{service}?passing").has(INSTANCES, r#""Service":"{service}""#);
const HEALTH_WATCH: Probe = Probe { interface: BlockingQuery, request: "/v1/health/service/{service}?", ..HEALTH };
const RAW_KEY: Probe = http("GET /v1/kv/{key}?raw").has(1, "rev-");
const SRV: Probe = probe(DnsUdp, "SRV {service}.service").counts(INSTANCES);

/// A probe, and the rows that measure it.
pub(super) struct WideCase {
    pub(super) name: &'static str,
    pub(super) probe: Probe,
    pub(super) in_consul: Option<Probe>,
    pub(super) has_limit: bool,
    pub(super) rows: Vec<(Place, Method)>,
}

pub(super) fn cases() -> Vec<WideCase> {
    [dns(), catalog(), keys(), writes(), extensions(), nacos_and_xds(), ui(), commands()]
        .into_iter()
        .flatten()
        .collect()
}

fn dns() -> Vec<WideCase> {
    vec![
        case("DNS SRV over UDP", SRV)
            .beside_limit()
            .both([Rate(FEW), JustChanged(Instance)])
            .agent([Rate(900), Rate(1100), FirstChange(Instance)])
            .both([Rate(ALL)]),
        case("DNS SRV over TCP", Probe { interface: DnsTcp, ..SRV })
            .beside_limit()
            .both([Rate(FEW)])
            .server([Rate(ALL)]),
        case("DNS missing names", probe(DnsUdp, "SRV web-missing-{number}.service").counts(0)).both([Rate(ALL)]),
        case("DNS A of a node", probe(DnsUdp, "A {node}.node").counts(1)).agent([Rate(ALL)]),
        case("DNS A by tag", probe(DnsUdp, "A primary.{service}.service").counts(INSTANCES)).agent([REPEATED]),
        case("DNS PTR", probe(DnsUdp, "PTR {reverse}").counts(1)).both([REPEATED]),
        case("DNS prepared query", probe(DnsUdp, "SRV {service}.query").counts(INSTANCES))
            .agent([Rate(FEW), JustChanged(Instance)]),
        case("DNS failover to dc2", probe(DnsUdp, "SRV {remote}.query").counts(INSTANCES)).agent([REPEATED]),
        case("DNS SRV in dc2", probe(DnsUdp, "SRV {remote}.service.dc2").counts(INSTANCES)).agent([Rate(REMOTE_NAMES)]),
    ]
}

fn catalog() -> Vec<WideCase> {
    let rack = http("GET /v1/catalog/services?node-meta=rack:0").has(RACK_NODES + INSTANCES - 1, r#""primary""#);
    let filter = Probe { request: "GET /v1/health/service/{service}?filter=primary+in+Service.Tags", ..HEALTH };
    let remote = http("GET /v1/health/service/{remote}?dc=dc2").has(INSTANCES, r#""Service":"{remote}""#);
    let changed = JustChanged(Instance);
    vec![
        case("HTTP health", HEALTH).beside_limit().both([Rate(FEW), Rate(ALL), changed]),
        case("HTTP health ?cached", Probe { request: "GET /v1/health/service/{service}?cached", ..HEALTH })
            .agent([Rate(1100), changed]),
        case("HTTP health ?filter", filter).server([changed]),
        case("HTTP health ?index", HEALTH_WATCH).both([Pushed(Instance)]),
        case("HTTP health ?dc", remote).agent([Rate(REMOTE_NAMES)]),
        case("HTTP prepared query", Probe { request: "GET /v1/query/{service}/execute", ..HEALTH }.at_least())
            .agent([REPEATED, changed]),
        case("HTTP instances", http("GET /v1/catalog/service/{service}").has(INSTANCES, r#""ServiceID""#))
            .agent([REPEATED, changed]),
        case("HTTP checks of a service", http("GET /v1/health/checks/{service}").has(INSTANCES, r#""CheckID""#))
            .server([changed]),
        case("HTTP checks of a node", http("GET /v1/health/node/{node}").has(INSTANCES, r#""passing""#))
            .server([changed]),
        case("HTTP node", http("GET /v1/catalog/node/{node}").has(INSTANCES, r#""primary""#)).both([changed]),
        case("HTTP failing checks", http("GET /v1/health/state/critical").has(FAILING, r#""CheckID""#))
            .both([REPEATED, JustChanged(FailingCheck)]),
        case("HTTP services of one rack", rack).both([REPEATED, changed]),
        case("HTTP nodes of one rack", http("GET /v1/catalog/nodes?node-meta=rack:0").has(RACK_NODES, r#""Node":"#))
            .server([JustChanged(Node)]),
        case("HTTP all services", http("GET /v1/catalog/services").per_name(r#""primary""#))
            .server([changed])
            .agent([REPEATED]),
        case("HTTP all nodes", http("GET /v1/catalog/nodes").per_name(r#""Node":"#))
            .server([JustChanged(Node)])
            .agent([REPEATED]),
    ]
}

fn keys() -> Vec<WideCase> {
    let folders = http("GET /v1/kv/bench/tree/?keys&separator=/").has(FOLDERS, r#"/""#);
    vec![
        case("HTTP key", RAW_KEY).both([Rate(ALL), JustChanged(FIRST_KEY)]),
        case("HTTP key ?index", Probe { interface: BlockingQuery, request: "/v1/kv/{key}?raw&", ..RAW_KEY })
            .agent([Pushed(FIRST_KEY)]),
        case("HTTP keys of one folder", http("GET /v1/kv/bench/tree/001/?recurse").has(10, r#""Key":"#).at_least())
            .agent([REPEATED]),
        case("HTTP folder list", folders).server([REPEATED]).both([JustChanged(NewKey)]),
        case("HTTP deleting the tree", http("DELETE /v1/kv/bench/tree/?recurse").has(1, "true")).server([HeldWrites]),
    ]
}

fn writes() -> Vec<WideCase> {
    let transaction = r#"PUT /v1/txn [{"KV": {"Verb": "set", "Key": "bench/one", "Flags": {number}}},
        {"KV": {"Verb": "set", "Key": "bench/other", "Flags": {number}}}]"#;
    let in_catalog = r#"PUT /v1/catalog/register
        {"Node": "external", "Address": "10.250.0.1", "Service": {"Service": "web-written", "Port": 100{number}}}"#;
    let at_agent = r#"PUT /v1/agent/service/register {"Name": "own-written", "Port": 100{number}}"#;
    let token = r#"PUT /v1/acl/token {"ServiceIdentities": [{"ServiceName": "{service}"}]}"#;
    vec![
        case("HTTP key write", http("PUT /v1/kv/bench/written {number}").has(1, "true")).agent([REPEATED]),
        case("HTTP transaction", http(transaction).has(2, r#""Key":"#)).agent([REPEATED]),
        case("HTTP catalog registration", http(in_catalog).has(1, "true")).both([REPEATED]),
        case("HTTP agent registration", http(at_agent)).agent([REPEATED]),
        case("HTTP TTL check", http("PUT /v1/agent/check/pass/service:own-ttl?note={number}")).agent([REPEATED]),
        case("HTTP new session", http("PUT /v1/session/create").has(1, r#""ID""#)).agent([REPEATED]),
        case("HTTP session renewal", http("PUT /v1/session/renew/{session}").has(1, "{session}")).agent([REPEATED]),
        case("HTTP event", http("PUT /v1/event/fire/bench {number}").has(1, r#""Name":"bench""#)).agent([REPEATED]),
        case("HTTP new token", probe(Management, token).has(1, r#""SecretID""#)).server([REPEATED]),
    ]
}

/// The reads of operators, most of which only Tribune has.
fn extensions() -> Vec<WideCase> {
    let changed = JustChanged(Instance);
    vec![
        case("HTTP own token", http("GET /v1/acl/token/self").has(1, r#""SecretID""#)).agent([REPEATED]),
        case("HTTP usage", http("GET /v1/operator/usage").has(1, r#""ServiceInstances""#)).server([REPEATED]),
        case("HTTP service summaries", http("GET /v1/tribune/services").per_name(r#""primary""#))
            .in_consul(http("GET /v1/internal/ui/services").per_name(r#""primary""#))
            .server([changed]),
        case("HTTP history", http("GET /v1/tribune/history?service={service}&reverse&limit=3").has(3, r#""Kind""#))
            .without_peer()
            .server([REPEATED]),
        case("HTTP health ?dc=_all", Probe { request: "GET /v1/health/service/{service}?dc=_all", ..HEALTH })
            .without_peer()
            .agent([changed]),
    ]
}

fn nacos_and_xds() -> Vec<WideCase> {
    let list = probe(NacosHttp, "GET /nacos/v1/ns/instance/list?serviceName={service}&accessToken={token}")
        .has(INSTANCES, r#"#DEFAULT_GROUP@@{service}""#);
    let query = Probe { interface: NacosQuery, request: r#"{"serviceName": "{service}"}"#, ..list };
    let subscription = r#"{"serviceName": "{service}", "subscribe": true}"#;
    let configuration = "GET /nacos/v1/cs/configs?dataId=bench&group=DEFAULT_GROUP&accessToken={token}";
    vec![
        case("Nacos HTTP instances", list)
            .in_consul(HEALTH)
            .both([Rate(ALL), JustChanged(Instance)])
            .agent([Rate(FEW)]),
        case("Nacos gRPC instances", query).in_consul(HEALTH).agent([Rate(ALL)]),
        case("Nacos gRPC subscription", Probe { interface: NacosSubscription, request: subscription, ..list })
            .in_consul(HEALTH_WATCH)
            .agent([Pushed(Instance)]),
        case("Nacos configuration", probe(NacosHttp, configuration).has(1, "rev-"))
            .in_consul(http("GET /v1/kv/nacos/public/DEFAULT_GROUP/bench?raw").has(1, "rev-"))
            .agent([REPEATED, JustChanged(Value(NACOS_CONFIGURATION))]),
        case("xDS new stream", probe(XdsRequest, "{service}").counts(INSTANCES))
            .without_peer()
            .both([REPEATED, OneClient(ALL)]),
        case("xDS endpoints", probe(XdsSubscription, "{service}").counts(INSTANCES))
            .without_peer()
            .both([Pushed(Instance)]),
    ]
}

/// Consul's UI renders its pages in the browser, so a page is compared with the request for its data.
fn ui() -> Vec<WideCase> {
    let page = |request, text| probe(Ui, request).has(1, text).at_least();
    let changed = JustChanged(Instance);
    vec![
        case("UI overview", page("GET /ui/dc1", "web-failing")).without_peer().server([REPEATED]).both([changed]),
        case("UI services", page("GET /ui/dc1/services", "web-00001")).without_peer().server([changed]),
        case("UI nodes", page("GET /ui/dc1/nodes", "node-0000")).without_peer().server([JustChanged(FailingCheck)]),
        case("UI service page", page("GET /ui/dc1/services/{service}", "{service}-000002"))
            .in_consul(HEALTH)
            .server([OneClient(ALL), changed]),
        case("UI node page", page("GET /ui/dc1/nodes/{node}", "{service}-000000"))
            .in_consul(http("GET /v1/internal/ui/node/{node}").has(INSTANCES, r#""passing""#))
            .both([changed]),
        case("UI folder list", page("GET /ui/dc1/kv/bench/tree/", "000/")).without_peer().server([JustChanged(NewKey)]),
        case("UI key page", page("GET /ui/dc1/kv/{key}", "rev-")).without_peer().server([JustChanged(FIRST_KEY)]),
        case("UI search", page("GET /ui/dc1/search?q=web-0001", "web-00010")).without_peer().server([REPEATED]),
        case("UI history", page("GET /ui/dc1/history", r#"data-key="change "#))
            .without_peer()
            .server([JustChanged(FIRST_KEY)]),
        case("UI federation", page("GET /ui/dc1/federation", "web-failing")).without_peer().server([REPEATED]),
    ]
}

fn commands() -> Vec<WideCase> {
    let command = |arguments| probe(Command, arguments);
    vec![
        case("CLI kv get", command("kv get {key}").has(1, "rev-")).agent([JustChanged(FIRST_KEY)]),
        case("CLI kv put", command("kv put bench/written {number}").has(1, "Success")).agent([REPEATED]),
        case("CLI kv export", command("kv export bench/tree/001/").has(10, r#""key""#).at_least()).agent([REPEATED]),
        case("CLI catalog services", command("catalog services").per_name("web-")).agent([REPEATED]),
        case("CLI members", command("members").has(2, "alive")).agent([REPEATED]),
        case("CLI lock", command("lock bench/lock echo held").has(1, "held")).agent([REPEATED]),
        case("CLI health", command("health {service}").has(INSTANCES, "passing")).without_peer().agent([REPEATED]),
        case("CLI status", command("status").has(1, "web-failing").at_least()).without_peer().agent([REPEATED]),
    ]
}

/// Returns a case that Consul serves in the same way.
fn case(name: &'static str, probe: Probe) -> WideCase {
    WideCase { name, probe, in_consul: Some(probe), has_limit: false, rows: Vec::new() }
}

/// Returns a probe whose answer only has to report success.
const fn probe(interface: Interface, request: &'static str) -> Probe {
    Probe { interface, request, record: "", records: RecordCount::AtLeast(0) }
}

const fn http(request: &'static str) -> Probe {
    probe(Http, request)
}

impl Probe {
    const fn counts(self, records: usize) -> Self {
        Self { records: RecordCount::Exactly(records), ..self }
    }

    const fn has(self, records: usize, record: &'static str) -> Self {
        Self { record, ..self.counts(records) }
    }

    const fn per_name(self, record: &'static str) -> Self {
        Self { record, records: RecordCount::PerName, ..self }
    }

    /// Allows more records.
    const fn at_least(self) -> Self {
        match self.records {
            RecordCount::Exactly(records) => Self { records: RecordCount::AtLeast(records), ..self },
            RecordCount::AtLeast(_) | RecordCount::PerName => self,
        }
    }
}

impl WideCase {
    fn server(self, methods: impl IntoIterator<Item = Method>) -> Self {
        self.at(&[Place::Server], methods)
    }

    fn agent(self, methods: impl IntoIterator<Item = Method>) -> Self {
        self.at(&[Place::Agent], methods)
    }

    fn both(self, methods: impl IntoIterator<Item = Method>) -> Self {
        self.at(&[Place::Server, Place::Agent], methods)
    }

    fn at(mut self, places: &[Place], methods: impl IntoIterator<Item = Method>) -> Self {
        for method in methods {
            self.rows.extend(places.iter().map(|place| (*place, method)));
        }
        self
    }

    fn in_consul(self, probe: Probe) -> Self {
        Self { in_consul: Some(probe), ..self }
    }

    /// Leaves Consul out. Another build of Tribune is still measured.
    fn without_peer(self) -> Self {
        Self { in_consul: None, ..self }
    }

    /// Also measures the rates at the server on Knot or nginx.
    fn beside_limit(self) -> Self {
        Self { has_limit: true, ..self }
    }
}
