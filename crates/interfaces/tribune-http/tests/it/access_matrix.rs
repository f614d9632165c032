//! Tests every route with every kind of token. The cases are generated from a table of required permissions, and a
//! route or method without a row fails the test.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write;
use std::sync::atomic::{AtomicU32, Ordering};

use bytes::Bytes;
use http::Request;
use tribune_core::acl::{
    AccessLevel, AclChange, AclId, AclObject, AclPolicy, AclToken, Grants, Resource, Rule, TokenSecret,
};
use tribune_core::kv_replication::{KvGrant, KvOrigin, KvReplicationChange};
use tribune_core::{Authority, Command, CommonFeatureLevel, DatacenterName, FeatureLevel, KvKey, Timestamp};

use crate::node::{TestNode, TestResponse};

/// The management token.
const ROOT: &str = "00000000-aaaa-4000-8000-000000000000";
const SESSION: &str = "11111111-2222-4333-8444-555555555555";

/// The response to a caller that lacks a permission.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Without {
    /// An error that names the missing permission.
    Refused,
    /// A list that omits this text, and is marked as filtered. For an anonymous caller, only a list of keys is.
    Hidden(&'static str),
    /// As `Refused` if the rules alone decide it. Otherwise, such as with the right to another node, as `Hidden`.
    Undiscovered(&'static str),
    /// A response that omits this text without a mark: a field of an entry, or a change in the history.
    Redacted(&'static str),
    /// The same response for all callers, except for unknown tokens.
    Same,
    /// The same response for all callers, regardless of the token.
    Open,
}

use Without::{Hidden, Open, Redacted, Refused, Same, Undiscovered};

/// A request: method and path, body, all required permissions, and the response without them.
type Row = (&'static str, &'static str, &'static str, Without);

const AGENT: &[Row] = &[
    ("GET /v1/agent/version", "", "", Open),
    ("GET /v1/agent/self", "", "agent:n1 r", Refused),
    ("GET /v1/agent/metrics", "", "agent:n1 r", Refused),
    ("GET /v1/agent/metrics/stream", "", "agent:n1 r", Refused),
    ("GET /v1/agent/monitor", "", "agent:n1 r", Refused),
    ("GET /v1/agent/host", "", "operator: r", Refused),
    ("GET /v1/agent/members", "", "node:n1 r", Hidden("n1")),
    ("PUT /v1/agent/reload", "", "agent:n1 w", Refused),
    ("PUT /v1/tribune/alerts/test", "", "agent:n1 w", Refused),
    ("PUT /v1/agent/leave", "", "agent:n1 w", Refused),
    ("PUT /v1/agent/join/10.0.0.1", "", "agent:n1 w", Refused),
    ("PUT /v1/agent/token/x", r#"{"Token":""}"#, "agent:n1 w", Refused),
    ("PUT /v1/agent/force-leave/n9", "", "operator: w", Refused),
    ("PUT /v1/agent/maintenance?enable=false", "", "node:n1 w", Refused),
    ("GET /v1/agent/services", "", "service:web r", Hidden("web-1")),
    ("GET /v1/agent/service/web-1", "", "service:web r", Refused),
    ("PUT /v1/agent/service/register", r#"{"Name":"new"}"#, "service:new w", Refused),
    (
        "PUT /v1/agent/service/register?takes-the-place",
        r#"{"ID":"web-1","Name":"api"}"#,
        "service:api w, service:web w",
        Refused,
    ),
    ("PUT /v1/agent/service/deregister/web-1", "", "service:web w", Refused),
    ("PUT /v1/agent/service/maintenance/web-1?enable=false", "", "service:web w", Refused),
    ("GET /v1/agent/checks", "", "node:n1 r", Hidden("local-check")),
    ("GET /v1/agent/checks?of-services", "", "service:web r", Hidden("web-check")),
    ("PUT /v1/agent/check/register", r#"{"Name":"c","TTL":"10s"}"#, "node:n1 w", Refused),
    (
        "PUT /v1/agent/check/register?of-service",
        r#"{"Name":"d","TTL":"10s","ServiceID":"web-1"}"#,
        "service:web w",
        Refused,
    ),
    ("PUT /v1/agent/check/deregister/web-check", "", "service:web w", Refused),
    ("PUT /v1/agent/check/pass/local-check", "", "node:n1 w", Refused),
    ("PUT /v1/agent/check/run/local-check", "", "node:n1 w", Refused),
    ("PUT /v1/agent/check/warn/web-check", "", "service:web w", Refused),
    ("PUT /v1/agent/check/fail/local-check", "", "node:n1 w", Refused),
    ("PUT /v1/agent/check/update/local-check", r#"{"Status":"passing"}"#, "node:n1 w", Refused),
    ("GET /v1/agent/health/service/id/web-1", "", "service:web r", Refused),
    ("GET /v1/agent/health/service/name/web", "", "service:web r", Refused),
    ("GET /v1/agent/health/service/name/none", "", "service:none r", Refused),
    ("GET /v1/agent/connect/ca/roots", "", "", Open),
    ("GET /v1/agent/connect/ca/leaf/web", "", "", Same),
    ("POST /v1/agent/connect/authorize", "{}", "", Same),
];

const CATALOG: &[Row] = &[
    ("GET /v1/catalog/datacenters", "", "", Open),
    ("GET /v1/catalog/nodes", "", "node:far r", Hidden("far")),
    ("GET /v1/catalog/services", "", "service:db r, node:far r", Hidden("db")),
    ("GET /v1/catalog/service/db", "", "service:db r, node:far r", Undiscovered("db-1")),
    ("GET /v1/catalog/connect/db", "", "service:db r, node:far r", Undiscovered("db-1")),
    ("GET /v1/catalog/node/far", "", "node:far r", Refused),
    ("GET /v1/catalog/node/far?services", "", "node:far r, service:db r", Undiscovered("db-1")),
    ("GET /v1/catalog/node-services/far", "", "node:far r", Refused),
    ("GET /v1/catalog/gateway-services/x", "", "", Same),
    ("PUT /v1/catalog/register", r#"{"Node":"new","Address":"10.0.0.9"}"#, "node:new w", Refused),
    (
        "PUT /v1/catalog/register?takes-the-place",
        r#"{"Node":"far","SkipNodeUpdate":true,"Service":{"ID":"db-1","Service":"api"}}"#,
        "service:api w, service:db w",
        Refused,
    ),
    ("PUT /v1/catalog/deregister", r#"{"Node":"far","ServiceID":"db-1"}"#, "service:db w", Refused),
    ("PUT /v1/catalog/deregister?node", r#"{"Node":"far"}"#, "node:far w", Refused),
    ("GET /v1/health/service/db", "", "service:db r, node:far r", Undiscovered("db-1")),
    ("GET /v1/health/connect/db", "", "service:db r, node:far r", Undiscovered("db-1")),
    ("GET /v1/health/ingress/db", "", "", Same),
    ("GET /v1/health/checks/db", "", "service:db r, node:far r", Undiscovered("db-check")),
    ("GET /v1/health/node/far", "", "node:far r", Refused),
    ("GET /v1/health/state/any", "", "node:far r", Hidden("far-check")),
    ("GET /v1/coordinate/datacenters", "", "", Open),
    ("GET /v1/coordinate/nodes", "", "node:far r", Hidden("far")),
    ("GET /v1/coordinate/node/far", "", "node:far r", Refused),
    ("PUT /v1/coordinate/update", COORDINATE, "node:far w", Refused),
    ("GET /v1/tribune/services", "", "service:db r", Hidden("db")),
    ("GET /v1/tribune/services/db/datacenters", "", "service:db r, node:far r", Undiscovered("dc1")),
    ("GET /v1/tribune/nodes", "", "node:far r", Hidden("far")),
    ("GET /v1/tribune/instances", "", "node:far r, service:db r", Hidden("db")),
    ("GET /v1/tribune/search?matching=db", "", "service:db r", Hidden("db")),
    ("GET /v1/tribune/traffic?service=db", "", "service:db r", Refused),
    ("GET /v1/tribune/locks", "", "", Same),
    ("GET /v1/tribune/history?author=any", "", "acl: r", Refused),
    ("GET /v1/tribune/history?kind=acl", "", "acl: r", Redacted("ObjectID")),
    ("GET /v1/tribune/datacenters", "", "operator: r", Redacted("ClusterID")),
    ("GET /v1/tribune/clients", "", "node: r", Refused),
    ("GET /v1/tribune/callers?service=db", "", "node: r, service:db r", Refused),
    ("PUT /v1/tribune/maintenance?node=far&enable=false", "", "node:far w", Refused),
    ("PUT /v1/tribune/maintenance?node=far&service-id=db-1&enable=false", "", "service:db w", Refused),
    ("GET /v1/tribune/servers", "", "operator: r", Redacted("DataBytes")),
    ("GET /v1/tribune/state-size", "", "operator: r", Refused),
    ("GET /v1/tribune/history?service=db", "", "node:far r, service:db r", Redacted("db-check")),
    ("GET /v1/tribune/history?kind=check&node=ill", "", "node:ill r", Redacted("ill-check")),
    ("GET /v1/tribune/history?key=a/1", "", "key:a/1 r", Redacted("written")),
    ("PUT /v1/tribune/history/purge?key=gone", "", "key:gone w", Refused),
    ("PUT /v1/tribune/history/purge?prefix=gone/", "", "key_prefix:gone/ w", Refused),
    ("GET /v1/tribune/history?kind=session", "", "session:n1 r", Redacted("began")),
    ("GET /v1/tribune/since", "", "node:ill r", Hidden("ill-check")),
    ("GET /v1/tribune/live", "", "", Open),
    ("GET /v1/tribune/ready", "", "", Open),
    ("PUT /v1/tribune/lease/far?ttl=1h", "", "node:far w", Refused),
    ("DELETE /v1/tribune/lease/far", "", "node:far w", Refused),
    ("GET /v1/tribune/stranded", "", "", Same),
    ("GET /v1/tribune/leases", "", "", Same),
    ("GET /v1/tribune/services?indexes", "", "service:db r", Hidden("db")),
    ("GET /v1/tribune/takeover", "", "", Open),
    ("GET /v1/tribune/takeover/site", "", "", Open),
    ("PUT /v1/tribune/takeover/consul-reload", "", "", Open),
    ("PUT /v1/tribune/takeover/run", "", "", Open),
    ("GET /v1/tribune/takeover/jobs/1", "", "", Open),
    ("PUT /v1/tribune/takeover/jobs/1", "", "", Open),
    ("DELETE /v1/tribune/takeover/jobs/1", "", "", Open),
    ("GET /v1/status/leader", "", "", Open),
    ("GET /v1/status/peers", "", "", Open),
    ("GET /v1/query/named/execute", "", "service:db r, node:far r", Undiscovered("db-1")),
    ("GET /v1/query/named/explain", "", "query:named r", Refused),
    ("GET /v1/query", "", "query:named r", Hidden("named")),
    ("POST /v1/query", r#"{"Name":"new","Service":{"Service":"db"}}"#, "query:new w", Refused),
];

const COORDINATE: &str = r#"{"Node":"far","Coord":{"Vec":[0,0,0,0,0,0,0,0],"Error":1,"Adjustment":0,"Height":0.001}}"#;

const KEYS: &[Row] = &[
    ("GET /v1/kv/a/1", "", "key:a/1 r", Refused),
    ("GET /v1/kv/a/1?raw", "", "key:a/1 r", Refused),
    ("GET /v1/kv/a/?recurse", "", "key:a/1 r", Hidden("a/1")),
    ("GET /v1/kv/?keys", "", "key:a/1 r", Hidden("a/1")),
    ("PUT /v1/kv/a/1", "x", "key:a/1 w", Refused),
    ("DELETE /v1/kv/a/1", "", "key:a/1 w", Refused),
    ("DELETE /v1/kv/a/?recurse", "", "key_prefix:a/ w", Refused),
    ("PUT /v1/txn", r#"[{"KV":{"Verb":"set","Key":"a/1","Value":""}}]"#, "key:a/1 w", Refused),
    ("PUT /v1/txn?reads", r#"[{"KV":{"Verb":"get","Key":"a/1"}}]"#, "key:a/1 r", Hidden("a/1")),
    ("GET /v1/tribune/kv-replication", "", "key_prefix:shared/ r", Hidden("shared/")),
    ("GET /v1/tribune/kv-replication?as-operator", "", "operator: r", Hidden("shared/")),
    ("PUT /v1/tribune/kv-replication/allowed?prefix=shared/&to=dc9", "", "key_prefix:shared/ r, operator: w", Refused),
    ("DELETE /v1/tribune/kv-replication/allowed?prefix=shared/&to=dc9", "", "key_prefix:shared/ w", Refused),
    ("PUT /v1/tribune/kv-replication/copies?prefix=b/&from=dc9", "", "key_prefix:b/ w, operator: w", Refused),
    ("DELETE /v1/tribune/kv-replication/copies?prefix=b/", "", "key_prefix:b/ w", Refused),
    ("PUT /v1/session/create", "{}", "session:n1 w", Refused),
    ("PUT /v1/session/renew/11111111-2222-4333-8444-555555555555", "", "session:n1 w", Refused),
    ("PUT /v1/session/destroy/11111111-2222-4333-8444-555555555555", "", "session:n1 w", Refused),
    ("GET /v1/session/info/11111111-2222-4333-8444-555555555555", "", "session:n1 r", Hidden(SESSION)),
    ("GET /v1/session/node/n1", "", "session:n1 r", Hidden(SESSION)),
    ("GET /v1/session/list", "", "session:n1 r", Hidden(SESSION)),
    ("PUT /v1/event/fire/deploy", "", "event:deploy w", Refused),
    ("GET /v1/event/list", "", "event:deploy r", Hidden("deploy")),
    ("GET /v1/snapshot", "", "acl: w", Refused),
    ("PUT /v1/snapshot", "no archive", "acl: w", Refused),
];

const OPERATORS: &[Row] = &[
    ("GET /", "", "", Open),
    ("GET /v1/operator/raft/configuration", "", "operator: r", Refused),
    ("DELETE /v1/operator/raft/peer?id=s2", "", "operator: w", Refused),
    ("POST /v1/operator/raft/transfer-leader", "", "operator: w", Refused),
    ("PUT /v1/operator/raft/transfer-leader", "", "operator: w", Refused),
    ("GET /v1/operator/autopilot/configuration", "", "operator: r", Refused),
    ("PUT /v1/operator/autopilot/configuration", "{}", "operator: w", Refused),
    ("GET /v1/operator/autopilot/health", "", "operator: r", Refused),
    ("GET /v1/operator/autopilot/state", "", "operator: r", Refused),
    ("GET /v1/tribune/restrictions", "", "operator: r", Refused),
    ("PUT /v1/tribune/restrictions/dc9", "", "operator: w", Refused),
    ("DELETE /v1/tribune/restrictions/dc9", "", "operator: w, acl: w", Refused),
    ("PUT /v1/tribune/datacenters/dc9/add", "", "operator: w, acl: w", Refused),
    ("DELETE /v1/tribune/datacenters/dc9", "", "operator: w", Refused),
    ("PUT /v1/tribune/datacenters/dc1/drain", "", "operator: w", Refused),
    ("DELETE /v1/tribune/datacenters/dc1/drain", "", "operator: w", Refused),
    ("PUT /v1/tribune/datacenters/dc1/primary", "", "operator: w, acl: w", Refused),
    ("GET /v1/operator/usage", "", "operator: r", Refused),
    ("GET /v1/operator/keyring", "", "keyring: r", Refused),
    ("PUT /v1/operator/keyring", r#"{"Key":"x"}"#, "keyring: w", Refused),
    ("POST /v1/operator/keyring", r#"{"Key":"x"}"#, "keyring: w", Refused),
    ("DELETE /v1/operator/keyring", r#"{"Key":"x"}"#, "keyring: w", Refused),
    ("GET /v1/operator/other", "", "operator: w", Refused),
    ("PUT /v1/operator/other", "", "operator: w", Refused),
    ("POST /v1/operator/other", "", "operator: w", Refused),
    ("DELETE /v1/operator/other", "", "operator: w", Refused),
    ("GET /v1/connect/ca/roots", "", "", Open),
    ("GET /v1/connect/ca/configuration", "", "operator: w", Refused),
    ("PUT /v1/connect/ca/configuration", "{}", "operator: w", Refused),
    ("GET /v1/connect/intentions", "", "", Same),
    ("POST /v1/connect/intentions", "{}", "", Same),
    ("GET /v1/connect/intentions/match?by=source&name=a", "", "service:a r", Refused),
    ("GET /v1/connect/intentions/check?source=a&destination=b", "", "service:b r", Refused),
    ("GET /v1/connect/intentions/x", "", "", Same),
    ("PUT /v1/connect/intentions/x", "{}", "", Same),
    ("DELETE /v1/connect/intentions/x", "", "", Same),
    ("PUT /v1/config", r#"{"Kind":"exported-services","Name":"default"}"#, "operator: w", Refused),
    ("GET /v1/config/exported-services", "", "mesh: r", Hidden("default")),
    ("GET /v1/config/exported-services/default", "", "mesh: r", Refused),
    ("GET /v1/config/sameness-group/x", "", "", Same),
    ("GET /v1/config/service-defaults", "", "", Same),
    ("DELETE /v1/config/exported-services/default", "", "operator: w", Refused),
    (
        "PUT /v1/config?of-a-service",
        r#"{"Kind":"service-traffic","Name":"db","Shares":[{"Tag":"blue","Share":1}]}"#,
        "service:db w",
        Refused,
    ),
    ("GET /v1/config/service-traffic", "", "service:db r", Hidden("blue")),
    ("GET /v1/config/service-traffic/db", "", "service:db r", Refused),
    ("DELETE /v1/config/service-traffic/db", "", "service:db w", Refused),
    ("GET /v1/discovery-chain/x", "", "", Same),
    ("POST /v1/discovery-chain/x", "{}", "", Same),
    ("GET /v1/exported-services", "", "mesh: r", Refused),
    ("GET /v1/peerings", "", "peering: r", Refused),
    ("GET /v1/peering/x", "", "peering: r", Refused),
    ("PUT /v1/peering/x", "", "peering: w", Refused),
    ("POST /v1/peering/x", "", "peering: w", Refused),
    ("DELETE /v1/peering/x", "", "peering: w", Refused),
    ("GET /v1/internal/ui/services", "", "", Same),
];

const ACCESS: &[Row] = &[
    ("GET /v1/acl/replication", "", "", Open),
    ("GET /v1/tribune/sign-in/methods", "", "", Open),
    ("POST /v1/internal/acl/authorize", "[]", "", Same),
    ("GET /v1/tribune/acl/refusals", "", "acl: r", Refused),
    ("GET /v1/tribune/hosts", "", "acl: r", Refused),
    ("DELETE /v1/tribune/hosts/n9", "", "acl: w", Refused),
    ("GET /v1/tribune/ca", "", "acl: r", Refused),
    ("POST /v1/tribune/ca/rotate", "", "acl: w", Refused),
    ("GET /v1/tribune/backup-secret", "", "acl: w", Refused),
    ("PUT /v1/tribune/backup-secret", "no secret", "acl: w", Refused),
    ("GET /v1/tribune/acl/usage", "", "acl: r", Refused),
    ("GET /v1/tribune/acl/usage?accessor=99999999-0000-4000-8000-000000000000", "", "acl: w", Refused),
    ("GET /v1/tribune/acl/credentials", "", "acl: w", Refused),
    ("GET /v1/tribune/invitations", "", "acl: r", Refused),
    ("POST /v1/tribune/invitations", r#"{"Role":"client"}"#, "acl: w", Refused),
    ("DELETE /v1/tribune/invitations/99999999-0000-4000-8000-000000000000", "", "acl: w", Refused),
    ("GET /v1/tribune/acl/datacenters", "", "acl: r", Refused),
    ("DELETE /v1/tribune/acl/datacenters/dc2", "", "acl: w", Refused),
    ("POST /v1/tribune/acl/explain", r#"{"Resource":"key","Segment":"a","Access":"read"}"#, "", Same),
    ("POST /v1/tribune/acl/holders", r#"{"Resource":"key","Segment":"a","Access":"read"}"#, "acl: r", Refused),
    ("GET /v1/acl/tokens", "", "acl: r", Refused),
    ("PUT /v1/acl/token", "{}", "acl: w", Refused),
    ("GET /v1/acl/token/99999999-0000-4000-8000-000000000000", "", "acl: r", Refused),
    ("PUT /v1/acl/token/99999999-0000-4000-8000-000000000000", "{}", "acl: w", Refused),
    ("DELETE /v1/acl/token/99999999-0000-4000-8000-000000000000", "", "acl: w", Refused),
    ("GET /v1/acl/policies", "", "acl: r", Refused),
    ("PUT /v1/acl/policy", "{}", "acl: w", Refused),
    ("GET /v1/acl/policy/name/x", "", "acl: r", Refused),
    ("GET /v1/acl/policy/99999999-0000-4000-8000-000000000000", "", "acl: r", Refused),
    ("PUT /v1/acl/policy/99999999-0000-4000-8000-000000000000", "{}", "acl: w", Refused),
    ("DELETE /v1/acl/policy/99999999-0000-4000-8000-000000000000", "", "acl: w", Refused),
    ("GET /v1/acl/roles", "", "acl: r", Refused),
    ("PUT /v1/acl/role", "{}", "acl: w", Refused),
    ("GET /v1/acl/role/name/x", "", "acl: r", Refused),
    ("GET /v1/acl/role/99999999-0000-4000-8000-000000000000", "", "acl: r", Refused),
    ("PUT /v1/acl/role/99999999-0000-4000-8000-000000000000", "{}", "acl: w", Refused),
    ("DELETE /v1/acl/role/99999999-0000-4000-8000-000000000000", "", "acl: w", Refused),
    ("GET /v1/acl/auth-methods", "", "acl: r", Refused),
    ("PUT /v1/acl/auth-method", "{}", "acl: w", Refused),
    ("GET /v1/acl/auth-method/x", "", "acl: r", Refused),
    ("PUT /v1/acl/auth-method/x", "{}", "acl: w", Refused),
    ("DELETE /v1/acl/auth-method/x", "", "acl: w", Refused),
    ("GET /v1/acl/binding-rules", "", "acl: r", Refused),
    ("PUT /v1/acl/binding-rule", "{}", "acl: w", Refused),
    ("GET /v1/acl/binding-rule/99999999-0000-4000-8000-000000000000", "", "acl: r", Refused),
    ("PUT /v1/acl/binding-rule/99999999-0000-4000-8000-000000000000", "{}", "acl: w", Refused),
    ("DELETE /v1/acl/binding-rule/99999999-0000-4000-8000-000000000000", "", "acl: w", Refused),
    ("GET /v1/acl/templated-policies", "", "acl: r", Refused),
    ("GET /v1/acl/templated-policy/name/builtin/dns", "", "acl: r", Refused),
    ("POST /v1/acl/templated-policy/preview/builtin/dns", "{}", "acl: r", Refused),
];

/// Routes that read the caller's token or create one. They are tested in `acl.rs`, or with a provider.
const ABOUT_THE_TOKEN: [(&str, &str); 8] = [
    ("PUT", "/v1/acl/bootstrap"),
    ("POST", "/v1/acl/login"),
    ("POST", "/v1/acl/logout"),
    ("POST", "/v1/acl/oidc/auth-url"),
    ("POST", "/v1/acl/oidc/callback"),
    ("POST", "/v1/tribune/sign-in/device"),
    ("POST", "/v1/tribune/sign-in/device/poll"),
    ("GET", "/v1/acl/token/self"),
];

/// Registrations on the agent under test.
const LOCAL_SERVICE: &str = r#"{"ID":"web-1","Name":"web","Check":{"CheckID":"web-check","TTL":"1h"}}"#;
const FAR_SERVICE: &str = r#"{"Node":"far","Address":"10.0.0.8",
    "Service":{"ID":"db-1","Service":"db","Connect":{"Native":true}},
    "Checks":[{"CheckID":"db-check","ServiceID":"db-1","Status":"passing"},{"CheckID":"far-check","Status":"passing"}]}"#;
const CRITICAL_NODE: &str =
    r#"{"Node":"ill","Address":"10.0.0.7","Check":{"CheckID":"ill-check","Status":"critical"}}"#;

struct Matrix {
    node: TestNode,
    tokens: AtomicU32,
    cases: usize,
    failures: String,
}

impl Matrix {
    async fn start() -> Self {
        let node = TestNode::with_access_control().await;
        let matrix = Self { node, tokens: AtomicU32::new(0), cases: 0, failures: String::new() };
        let everything = Resource::ALL.map(|resource| Rule::prefix(resource, "", AccessLevel::Write));
        matrix.put_token(ROOT, everything.into(), None).await;
        matrix
    }

    /// A token with these rules, which expires at this time.
    async fn put_token(&self, secret: &str, rules: Vec<Rule>, expires: Option<Timestamp>) -> AclId {
        let number = self.tokens.fetch_add(1, Ordering::Relaxed);
        let id = AclId::new(&format!("{number:08x}-0000-4000-8000-000000000000")).unwrap();
        let policy = AclPolicy {
            id: id.clone(),
            name: format!("p{number}").into(),
            description: String::new(),
            text: String::new(),
            rules,
            datacenters: Vec::new(),
        };

        let token = AclToken {
            accessor: id.clone(),
            secret: TokenSecret::new(secret).into(),
            description: String::new(),
            roles: Vec::new(),
            grants: Grants { policies: vec![id.clone()], ..Grants::default() },
            is_local: false,
            auth_method: None,
            created: Timestamp(0),
            expires,
            origin: Default::default(),
        };
        for object in [AclObject::Policy(policy), AclObject::Token(token)] {
            self.change(AclChange::Put { object, is_new: true }).await;
        }
        id
    }

    async fn change(&self, change: AclChange) {
        let command = Command::Acl(Box::new(change));
        self.node.replica.propose(&Authority::unrestricted(), command).await.unwrap();
    }

    async fn request(&self, request: &str, body: &str, token: Option<&str>) -> TestResponse {
        let (method, uri) = request.split_once(' ').unwrap();
        let mut builder = Request::builder().method(method).uri(uri);
        if let Some(token) = token {
            builder = builder.header("X-Consul-Token", token);
        }
        self.node.request(builder, Bytes::from(body.to_owned())).await
    }

    /// Recreates the objects that the rows refer to, in case the previous row removed any.
    async fn restore_subjects(&self) {
        let put = async |uri: &str, body: &str| {
            let response = self.request(&format!("PUT {uri}"), body, Some(ROOT)).await;
            assert_eq!(response.status, 200, "{uri}: {}", response.text());
        };
        put("/v1/catalog/register", r#"{"Node":"n1","Address":"127.0.0.1"}"#).await;
        put("/v1/agent/service/register", LOCAL_SERVICE).await;
        put("/v1/agent/check/register", r#"{"ID":"local-check","Name":"local-check","TTL":"1h"}"#).await;
        put("/v1/catalog/register", FAR_SERVICE).await;
        put("/v1/catalog/register", CRITICAL_NODE).await;
        put("/v1/coordinate/update", COORDINATE).await;
        put("/v1/kv/a/1", "v").await;
        put("/v1/event/fire/deploy", "").await;
        self.restore_session().await;
        // The node leads by now, but has none of the tasks that would announce its level.
        let common = CommonFeatureLevel::of([("n1".into(), FeatureLevel::CURRENT)]);
        self.node.replica.set_common_features(self.node.replica.cluster().term, common);
        let grant = KvGrant { prefix: KvKey::new("shared/").unwrap(), to: DatacenterName::new("dc9").unwrap() };
        let allow = Command::KvReplication(Box::new(KvReplicationChange::Allow(grant, KvOrigin(1))));
        self.node.replica.propose(&Authority::unrestricted(), allow).await.unwrap();

        let named = r#"{"Name":"named","Service":{"Service":"db"}}"#;
        // It already exists after the first call.
        self.request("POST /v1/query", named, Some(ROOT)).await;
    }

    async fn restore_session(&self) {
        let id = tribune_core::SessionId::new(SESSION).unwrap();
        let node = tribune_core::NodeName::new("n1").unwrap();
        let session = tribune_core::Session::new(id, node);
        let create = Command::Session(Box::new(tribune_core::SessionChange::Create(session)));
        self.node.replica.propose(&Authority::unrestricted(), create).await.unwrap();
    }

    async fn query_id(&self) -> String {
        let all = self.request("GET /v1/query", "", Some(ROOT)).await.json();
        let named = all.as_array().unwrap().iter().find(|query| query["Name"] == "named").unwrap();
        named["ID"].as_str().unwrap().to_owned()
    }

    /// Sends the request with this token and records any unexpected response.
    async fn check(&mut self, row: Row, caller: &str, token: Option<&str>, is_open: bool) {
        let (request, body, _, without) = row;
        let response = self.request(request, body, token).await;
        let text = String::from_utf8_lossy(&response.body).into_owned();
        let was_refused = text.contains("Permission denied") && matches!(response.status, 403 | 409);
        let is_marked = response.headers.contains_key("x-consul-results-filtered-by-acls");
        let has_right_mark = match token {
            None | Some("anonymous") => is_marked == request.starts_with("GET /v1/kv/"),
            Some(ROOT) => !is_marked,
            Some(_) => is_marked || is_open,
        };
        let is_right = match without {
            Open | Same => response.status != 403,
            Refused => was_refused != is_open,
            Undiscovered(_) if was_refused => !is_open,
            Undiscovered(marker) => token.is_some() && text.contains(marker) == is_open && has_right_mark,
            Hidden(marker) => !was_refused && text.contains(marker) == is_open && has_right_mark,
            Redacted(marker) => !was_refused && text.contains(marker) == is_open,
        };

        self.cases += 1;
        if !is_right {
            let shown: String = text.chars().take(160).collect();
            let _ = writeln!(self.failures, "{request} by {caller}, marked {is_marked}: {} {shown}", response.status);
        }
    }

    /// Checks every kind of caller, the authorized one last.
    async fn check_row(&mut self, row: Row) {
        let (request, body, rights, without) = row;
        self.restore_subjects().await;
        let rules = parse_rules(rights);
        self.check(row, "nobody", None, rules.is_empty()).await;
        self.check(row, "the anonymous token", Some("anonymous"), rules.is_empty()).await;
        let number = self.tokens.load(Ordering::Relaxed);
        let secret = |kind: &str| format!("{number}-{kind}");
        self.put_token(&secret("expired"), rules.clone(), Some(Timestamp(1))).await;

        let deleted = self.put_token(&secret("deleted"), rules.clone(), None).await;
        self.change(AclChange::Remove(vec![tribune_core::acl::AclKey::Token(deleted)])).await;
        for unknown in ["unknown", "expired", "deleted"] {
            let response = self.request(request, body, Some(&secret(unknown))).await;
            self.cases += 1;
            if (response.status == 403 && response.text() == "ACL not found") == (without == Open) {
                let _ =
                    writeln!(self.failures, "{request} by an {unknown} token: {} {}", response.status, response.text());
            }
        }

        for at in 0..rules.len() {
            let mut without_one = rules.clone();
            let missing = without_one.remove(at);
            self.put_token(&secret(&format!("lacks-{at}")), without_one.clone(), None).await;
            self.check(row, &format!("somebody without {missing}"), Some(&secret(&format!("lacks-{at}"))), false).await;

            if missing.level == AccessLevel::Write {
                without_one.push(Rule { level: AccessLevel::Read, ..missing.clone() });
                self.put_token(&secret(&format!("reads-{at}")), without_one.clone(), None).await;
                self.check(
                    row,
                    &format!("a reader in place of {missing}"),
                    Some(&secret(&format!("reads-{at}"))),
                    false,
                )
                .await;
                without_one.pop();
            }

            if missing.resource.has_names() {
                without_one.push(Rule {
                    name: format!("{}x", missing.name).into(),
                    level: AccessLevel::Write,
                    ..missing
                });
                self.put_token(&secret(&format!("other-{at}")), without_one, None).await;
                self.check(row, "the owner of another name", Some(&secret(&format!("other-{at}"))), false).await;
            }
        }

        self.put_token(&secret("allowed"), rules, None).await;
        self.check(row, "somebody with all rights", Some(&secret("allowed")), true).await;
        self.restore_subjects().await;
        self.check(row, "the manager", Some(ROOT), true).await;
    }
}

/// Rules such as `service:web w, key_prefix:a/ r`.
fn parse_rules(text: &str) -> Vec<Rule> {
    let parse = |rule: &str| {
        let (subject, level) = rule.rsplit_once(' ').unwrap();
        let (kind, name) = subject.split_once(':').unwrap();
        let level = if level == "w" { AccessLevel::Write } else { AccessLevel::Read };
        let resource = Resource::parse(kind.trim_end_matches("_prefix")).unwrap();
        if kind.ends_with("_prefix") || !resource.has_names() {
            Rule::prefix(resource, name, level)
        } else {
            Rule::exact(resource, name, level)
        }
    };
    text.split(", ").filter(|rule| !rule.is_empty()).map(parse).collect()
}

/// The routes in the table of the service, as the router spells them.
pub(crate) fn listed_routes() -> BTreeSet<&'static str> {
    tribune_api::routes::ROUTES.iter().map(|route| route.pattern).collect()
}

/// Returns whether this route is the longest that matches the path.
fn route_of<'a>(routes: &BTreeSet<&'a str>, path: &str) -> Option<&'a str> {
    let matches = |route: &&&'a str| match route.split_once('{') {
        Some((prefix, rest)) => path.starts_with(prefix) && path.ends_with(rest.split_once('}').unwrap().1),
        None => **route == path,
    };
    routes.iter().filter(matches).max_by_key(|route| (!route.contains('{'), route.len())).copied()
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow; run .ci/run"]
async fn every_route_enforces_its_permissions() {
    let mut matrix = Matrix::start().await;
    matrix.restore_subjects().await;
    let rows: Vec<Row> = [AGENT, CATALOG, KEYS, OPERATORS, ACCESS].concat();
    let routes = listed_routes();
    let mut covered: BTreeMap<&str, BTreeSet<&str>> = BTreeMap::new();
    for row in rows {
        let (method, uri) = row.0.split_once(' ').unwrap();
        let path = uri.split('?').next().unwrap();
        covered.entry(route_of(&routes, path).unwrap()).or_default().insert(method);
        matrix.check_row(row).await;
    }

    let id = matrix.query_id().await;
    for (method, body, rights) in [
        ("GET", "", "query:named r"),
        ("PUT", r#"{"Name":"named","Service":{"Service":"db"}}"#, "query:named w"),
        ("DELETE", "", "query:named w"),
    ] {
        let request: &'static str = format!("{method} /v1/query/{id}").leak();
        covered.entry("/v1/query/{*id}").or_default().insert(method);
        let row = (request, body, rights, Refused);
        matrix.check(row, "nobody", None, false).await;
        matrix.put_token(request, parse_rules(rights), None).await;
        matrix.check(row, "somebody with all rights", Some(request), true).await;
    }

    for (method, route) in ABOUT_THE_TOKEN {
        covered.entry(route).or_default().insert(method);
    }

    for route in routes {
        let path = route.replace(['{', '*', '}'], "");
        let response = matrix.request(&format!("OPTIONS {path}"), "", Some(ROOT)).await;
        let allowed = response.headers.get("allow").map(|allowed| allowed.to_str().unwrap()).unwrap_or_default();
        for method in allowed.split(',').filter(|method| !["OPTIONS", "HEAD", ""].contains(method)) {
            if !covered.get(route).is_some_and(|methods| methods.contains(method)) {
                let _ = writeln!(matrix.failures, "no row for {method} {route}");
            }
        }
    }

    println!("{} cases", matrix.cases);
    assert!(matrix.failures.is_empty(), "\n{}", matrix.failures);
}
