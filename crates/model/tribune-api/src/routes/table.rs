//! The table of all HTTP routes. A row has a pattern, a class, a permission, and the properties in which it differs
//! from its class. `[A, GET => B]` means that `GET` needs permission B, and every other method A.

use tribune_core::acl::Access::{Read, Write};
use tribune_core::acl::Resource::{Acl, Agent, Key, Keyring, Mesh, Node, Operator, Peering, Query, Service, Session};

use super::ApiRoute;
use super::BodyClass::{Archive, KvValue, Policy, Standard, Transaction};
use super::IdleHandling::{Proxy, ServeOnlyOperator, ServeOperator};
use super::RateClass::{Exempt, Limited};
use super::ResponseFilter::{ByResource, ConfigKind, Discovery, KeyPrefix, Unfiltered};
use super::ResponseReuse::{Cached, Never, Shared};
use super::RouteAccess::{self, AclWriteOrFirst, ByName, Needs, Open, OwnNode};
use super::RouteKind::{
    AgentCaRoots, History, Leave, Liveness, Ordinary, Readiness, ServiceDetails, ServiceHealth, ServiceInstances,
    ServiceList, ServiceOverview, SessionCreate, SessionRenew, Snapshot, Takeover,
};
use super::RouteSubject::{Catalog, Identity, Other, PreparedQuery, Process, Summary};
use super::ServedBy::{AnyNode, LocalServer, OwnAgent, Receiver, Server};
use super::WanExposure::{Closed, Confidential, ExportedList, ExportedService, Unrestricted};

const ACL_READ: RouteAccess = Needs(Acl, Read);
const ACL_WRITE: RouteAccess = Needs(Acl, Write);
const AGENT_READ: RouteAccess = OwnNode(Agent, Read);
const AGENT_WRITE: RouteAccess = OwnNode(Agent, Write);
const OPERATOR_READ: RouteAccess = Needs(Operator, Read);
const OPERATOR_WRITE: RouteAccess = Needs(Operator, Write);

macro_rules! classes {
    ($(
        $name:ident:
        $served_by:ident, $reuse:ident, $wan:ident, $rate:ident, $body:ident, $subject:ident, $filter:ident;
    )+) => {
        $(const $name: ApiRoute = ApiRoute {
            pattern: "",
            access: ACL_WRITE,
            access_by_method: &[],
            served_by: $served_by,
            reuse: $reuse,
            wan: $wan,
            rate: $rate,
            body: $body,
            subject: $subject,
            filter: $filter,
            idle: Proxy,
            kind: Ordinary,
        };)+
    };
}

macro_rules! rows {
    ($(
        $pattern:literal $class:ident [$access:expr $(, $method:ident => $exception:expr)*]
        $($property:ident: $value:expr),*;
    )+) => {
        &[$(ApiRoute {
            pattern: $pattern,
            access: $access,
            access_by_method: &[$((stringify!($method), $exception)),*],
            $($property: $value,)*
            ..$class
        }),+]
    };
}

classes! {
    //       served_by reuse   wan           rate     body      subject   filter
    AGENT:   OwnAgent, Never,  Closed,       Exempt,  Standard, Other,    Unfiltered;
    NODE:    Receiver, Shared, Unrestricted, Limited, Standard, Other,    Unfiltered;
    STATUS:  Server,   Shared, Unrestricted, Exempt,  Standard, Identity, Unfiltered;
    SERVER:  Server,   Shared, Unrestricted, Limited, Standard, Other,    Unfiltered;
    ACL:     Server,   Shared, Confidential, Limited, Standard, Other,    Unfiltered;
    CACHED:  Server,   Cached, Unrestricted, Limited, Standard, Other,    Unfiltered;
    CATALOG: Server,   Cached, Unrestricted, Limited, Standard, Catalog,  Discovery;
}

/// Every route that has a handler. The most specific pattern wins, whatever the order.
pub static ROUTES: &[ApiRoute] = rows! {
    // Status and probes.
    "/"                                         NODE    [Open];
    "/v1/status/leader"                         STATUS  [Open];
    "/v1/status/peers"                          STATUS  [Open];
    "/v1/tribune/live"                          NODE    [Open] kind: Liveness;
    "/v1/tribune/ready"                         NODE    [Open] kind: Readiness;

    // The agent.
    "/v1/agent/version"                         AGENT   [Open];
    "/v1/agent/self"                            AGENT   [AGENT_READ] subject: Identity, idle: ServeOperator;
    "/v1/agent/metrics"                         AGENT   [AGENT_READ] subject: Process, idle: ServeOperator;
    "/v1/agent/metrics/stream"                  AGENT   [AGENT_READ] idle: ServeOperator;
    "/v1/agent/monitor"                         AGENT   [AGENT_READ] idle: ServeOperator;
    "/v1/agent/host"                            AGENT   [OPERATOR_READ] idle: ServeOperator;
    "/v1/agent/members"                         AGENT   [ByName] idle: ServeOperator;
    "/v1/agent/reload"                          AGENT   [AGENT_WRITE];
    "/v1/tribune/alerts/test"                   AGENT   [AGENT_WRITE];
    "/v1/agent/leave"                           AGENT   [AGENT_WRITE] kind: Leave, idle: ServeOperator;
    "/v1/agent/join/{*address}"                 AGENT   [AGENT_WRITE] idle: ServeOperator;
    "/v1/agent/token/{*kind}"                   AGENT   [AGENT_WRITE];
    "/v1/agent/force-leave/{*node}"             AGENT   [OPERATOR_WRITE] idle: ServeOperator;
    "/v1/agent/maintenance"                     AGENT   [OwnNode(Node, Write)];
    "/v1/agent/services"                        AGENT   [ByName];
    "/v1/agent/service/{*id}"                   AGENT   [ByName];
    "/v1/agent/service/register"                AGENT   [ByName];
    "/v1/agent/service/deregister/{*id}"        AGENT   [ByName];
    "/v1/agent/service/maintenance/{*id}"       AGENT   [ByName];
    "/v1/agent/checks"                          AGENT   [ByName];
    "/v1/agent/check/register"                  AGENT   [ByName];
    "/v1/agent/check/deregister/{*id}"          AGENT   [ByName];
    "/v1/agent/check/pass/{*id}"                AGENT   [ByName];
    "/v1/agent/check/warn/{*id}"                AGENT   [ByName];
    "/v1/agent/check/fail/{*id}"                AGENT   [ByName];
    "/v1/agent/check/update/{*id}"              AGENT   [ByName];
    "/v1/agent/check/run/{*id}"                 AGENT   [ByName];
    "/v1/agent/health/service/id/{*id}"         AGENT   [ByName];
    "/v1/agent/health/service/name/{*name}"     AGENT   [ByName];
    "/v1/agent/connect/ca/roots"                AGENT   [Open] kind: AgentCaRoots;
    "/v1/agent/connect/ca/leaf/{*service}"      AGENT   [ByName];
    "/v1/agent/connect/authorize"               AGENT   [ByName];

    // The catalog and health.
    "/v1/catalog/datacenters"                   CATALOG [Open] served_by: LocalServer;
    "/v1/catalog/nodes"                         CATALOG [ByName];
    "/v1/catalog/services"                      CATALOG [ByName] wan: ExportedList, kind: ServiceList;
    "/v1/catalog/service/{*name}"               CATALOG [ByName] wan: ExportedService, kind: ServiceInstances;
    "/v1/catalog/connect/{*name}"               CATALOG [ByName] kind: ServiceDetails;
    "/v1/catalog/node/{*name}"                  CATALOG [ByName];
    "/v1/catalog/node-services/{*name}"         CATALOG [ByName];
    "/v1/catalog/gateway-services/{*name}"      CATALOG [ByName];
    "/v1/catalog/register"                      CATALOG [ByName];
    "/v1/catalog/deregister"                    CATALOG [ByName];
    "/v1/health/service/{*name}"                CATALOG [ByName] wan: ExportedService, kind: ServiceHealth;
    "/v1/health/connect/{*name}"                CATALOG [ByName] kind: ServiceDetails;
    "/v1/health/ingress/{*name}"                CATALOG [ByName];
    "/v1/health/checks/{*name}"                 CATALOG [ByName] wan: ExportedService, kind: ServiceDetails;
    "/v1/health/node/{*name}"                   CATALOG [ByName];
    "/v1/health/state/{*status}"                CATALOG [ByName];
    "/v1/coordinate/datacenters"                SERVER  [Open] served_by: LocalServer;
    "/v1/coordinate/nodes"                      SERVER  [ByName] filter: Discovery;
    "/v1/coordinate/node/{*name}"               SERVER  [ByName] filter: Discovery;
    "/v1/coordinate/update"                     SERVER  [ByName];
    "/v1/tribune/services"                      CACHED  [ByName]
                                                        subject: Summary, kind: ServiceOverview, filter: Discovery;
    "/v1/tribune/services/{name}/datacenters"   CACHED  [ByName] subject: Summary, served_by: LocalServer;
    "/v1/tribune/nodes"                         CACHED  [ByName] subject: Summary, filter: Discovery;
    "/v1/tribune/instances"                     CACHED  [ByName] filter: Discovery;
    "/v1/tribune/search"                        CACHED  [ByName] filter: Discovery;
    "/v1/tribune/traffic"                       CACHED  [ByName] subject: Summary, filter: Discovery;
    "/v1/tribune/locks"                         CACHED  [ByName] filter: ByResource(Key);
    // Client addresses are as sensitive as node addresses.
    "/v1/tribune/clients"                       CACHED  [Needs(Node, Read)];
    "/v1/tribune/callers"                       SERVER  [Needs(Node, Read)] served_by: LocalServer, filter: Discovery;
    "/v1/tribune/maintenance"                   CACHED  [ByName];
    "/v1/tribune/lease/{*node}"                 CACHED  [ByName];
    "/v1/tribune/stranded"                      SERVER  [ByName] reuse: Never, filter: Discovery;
    "/v1/tribune/leases"                        CACHED  [ByName] filter: Discovery;
    "/v1/tribune/servers"                       CACHED  [ByName] filter: ByResource(Node);
    "/v1/tribune/state-size"                    SERVER  [OPERATOR_READ];
    "/v1/tribune/history"                       CACHED  [ByName] kind: History, filter: ByResource(Service);
    "/v1/tribune/history/purge"                 SERVER  [ByName];
    "/v1/tribune/since"                         CACHED  [ByName] filter: Discovery;
    // The handler shows details only to callers with `operator:read`.
    "/v1/tribune/datacenters"                   CACHED  [ByName] idle: ServeOperator;

    // Keys, sessions, events, queries.
    "/v1/kv/{*key}"                             SERVER  [ByName] body: KvValue, filter: KeyPrefix;
    "/v1/txn"                                   SERVER  [ByName] body: Transaction;
    "/v1/tribune/kv-replication"                SERVER  [ByName] reuse: Never, filter: ByResource(Key);
    "/v1/tribune/kv-replication/allowed"        SERVER  [ByName];
    "/v1/tribune/kv-replication/copies"         SERVER  [ByName];
    "/v1/session/create"                        SERVER  [ByName] kind: SessionCreate;
    "/v1/session/destroy/{*id}"                 SERVER  [ByName];
    "/v1/session/renew/{*id}"                   SERVER  [ByName] kind: SessionRenew;
    "/v1/session/info/{*id}"                    SERVER  [ByName] filter: ByResource(Session);
    "/v1/session/node/{*name}"                  SERVER  [ByName] filter: ByResource(Session);
    "/v1/session/list"                          SERVER  [ByName] filter: ByResource(Session);
    "/v1/event/fire/{*name}"                    SERVER  [ByName] served_by: AnyNode;
    "/v1/event/list"                            NODE    [ByName];
    "/v1/query"                                 SERVER  [ByName] filter: ByResource(Query);
    "/v1/query/{*id}"                           CACHED  [ByName] subject: PreparedQuery;

    // Operators.
    "/v1/operator/raft/configuration"           SERVER  [ACL_WRITE, GET => OPERATOR_READ] idle: ServeOperator;
    "/v1/operator/raft/peer"                    SERVER  [OPERATOR_WRITE] idle: ServeOperator;
    "/v1/operator/raft/transfer-leader"         SERVER  [OPERATOR_WRITE] idle: ServeOperator;
    "/v1/operator/autopilot/configuration"      SERVER  [ACL_WRITE, GET => OPERATOR_READ, PUT => OPERATOR_WRITE];
    "/v1/operator/autopilot/health"             SERVER  [OPERATOR_READ] idle: ServeOperator;
    "/v1/operator/autopilot/state"              SERVER  [OPERATOR_READ] idle: ServeOperator;
    "/v1/operator/usage"                        SERVER  [OPERATOR_READ];
    "/v1/operator/keyring"                      SERVER  [Needs(Keyring, Write), GET => Needs(Keyring, Read)]
                                                        idle: ServeOperator;
    "/v1/operator/{*rest}"                      SERVER  [OPERATOR_WRITE];
    "/v1/tribune/restrictions"                  CACHED  [OPERATOR_READ];
    // Sharing or replacing ACL data, promoting and lifting a restriction also need `acl:write`, which handlers check.
    "/v1/tribune/datacenters/{name}"            CACHED  [OPERATOR_WRITE];
    "/v1/tribune/datacenters/{name}/add"        CACHED  [OPERATOR_WRITE];
    "/v1/tribune/datacenters/{name}/drain"      CACHED  [OPERATOR_WRITE];
    "/v1/tribune/datacenters/{name}/primary"    CACHED  [OPERATOR_WRITE];
    "/v1/tribune/restrictions/{pattern}"        CACHED  [OPERATOR_WRITE];
    // The leader checks the token with the registry in charge.
    "/v1/tribune/takeover"                      CACHED  [Open] kind: Takeover;
    "/v1/tribune/takeover/site"                 CACHED  [Open] kind: Takeover;
    "/v1/tribune/takeover/{action}"             CACHED  [Open] kind: Takeover;
    "/v1/tribune/takeover/jobs/{id}"            CACHED  [Open] kind: Takeover;
    // The agent serves it only on its operator socket.
    "/v1/tribune/takeover/consul-reload"        CACHED  [Open] kind: Takeover;
    // A snapshot contains all secrets.
    "/v1/snapshot"                              SERVER  [ACL_WRITE, PUT => AclWriteOrFirst]
                                                        reuse: Never, body: Archive, kind: Snapshot;

    // Configuration entries.
    "/v1/config"                                SERVER  [ByName];
    "/v1/config/{*rest}"                        SERVER  [ByName] filter: ConfigKind;
    "/v1/exported-services"                     SERVER  [Needs(Mesh, Read)];

    // The service mesh, which has no data.
    "/v1/connect/ca/roots"                      SERVER  [Open];
    "/v1/connect/ca/configuration"              SERVER  [OPERATOR_WRITE];
    "/v1/connect/intentions"                    SERVER  [ByName];
    "/v1/connect/intentions/match"              SERVER  [ByName];
    "/v1/connect/intentions/check"              SERVER  [ByName];
    "/v1/connect/intentions/{*rest}"            SERVER  [ByName];
    "/v1/discovery-chain/{*rest}"               SERVER  [ByName];
    "/v1/peerings"                              SERVER  [Needs(Peering, Read)];
    "/v1/peering/{*rest}"                       SERVER  [Needs(Peering, Write), GET => Needs(Peering, Read)];
    "/v1/internal/ui/{*rest}"                   SERVER  [ByName];

    // ACLs.
    "/v1/internal/acl/authorize"                SERVER  [ByName];
    "/v1/acl/bootstrap"                         ACL     [Open];
    // These two show an operator whether an untrusted datacenter replicates, and what it makes of a request.
    "/v1/acl/replication"                       ACL     [Open] wan: Unrestricted;
    "/v1/acl/token/self"                        ACL     [ByName] wan: Unrestricted;
    "/v1/acl/tokens"                            ACL     [ACL_READ];
    "/v1/acl/token"                             ACL     [ACL_WRITE];
    "/v1/acl/token/{*id}"                       ACL     [ACL_WRITE, GET => ACL_READ];
    "/v1/acl/policies"                          ACL     [ACL_READ];
    "/v1/acl/policy"                            ACL     [ACL_WRITE] body: Policy;
    "/v1/acl/policy/name/{*name}"               ACL     [ACL_READ];
    "/v1/acl/policy/{*id}"                      ACL     [ACL_WRITE, GET => ACL_READ] body: Policy;
    "/v1/acl/roles"                             ACL     [ACL_READ];
    "/v1/acl/role"                              ACL     [ACL_WRITE];
    "/v1/acl/role/name/{*name}"                 ACL     [ACL_READ];
    "/v1/acl/role/{*id}"                        ACL     [ACL_WRITE, GET => ACL_READ];
    "/v1/acl/templated-policies"                ACL     [ACL_READ];
    "/v1/acl/templated-policy/name/{*name}"     ACL     [ACL_READ];
    "/v1/acl/templated-policy/preview/{*name}"  ACL     [ACL_READ];
    // The bearer token in the body replaces an ACL token.
    "/v1/acl/login"                             ACL     [Open];
    "/v1/acl/logout"                            ACL     [ByName];
    // So does what an OpenID provider says about a person.
    "/v1/acl/oidc/auth-url"                     ACL     [Open];
    "/v1/acl/oidc/callback"                     ACL     [Open];
    "/v1/tribune/sign-in/methods"               ACL     [Open];
    "/v1/tribune/sign-in/device"                ACL     [Open];
    "/v1/tribune/sign-in/device/poll"           ACL     [Open];
    "/v1/acl/auth-methods"                      ACL     [ACL_READ];
    "/v1/acl/auth-method"                       ACL     [ACL_WRITE];
    "/v1/acl/auth-method/{*name}"               ACL     [ACL_WRITE, GET => ACL_READ];
    "/v1/acl/binding-rules"                     ACL     [ACL_READ];
    "/v1/acl/binding-rule"                      ACL     [ACL_WRITE];
    "/v1/acl/binding-rule/{*id}"                ACL     [ACL_WRITE, GET => ACL_READ];
    "/v1/tribune/acl/explain"                   CACHED  [ByName];
    "/v1/tribune/acl/holders"                   CACHED  [ACL_READ];
    "/v1/tribune/acl/refusals"                  CACHED  [ACL_READ];
    "/v1/tribune/hosts"                         CACHED  [ACL_READ] idle: ServeOnlyOperator;
    "/v1/tribune/hosts/{*node}"                 CACHED  [ACL_WRITE] idle: ServeOnlyOperator;
    "/v1/tribune/acl/usage"                     SERVER  [ACL_READ] reuse: Never;
    "/v1/tribune/acl/credentials"               SERVER  [ACL_WRITE] reuse: Never;
    "/v1/tribune/invitations"                   SERVER  [ACL_WRITE, GET => ACL_READ] reuse: Never,
                                                        idle: ServeOnlyOperator;
    "/v1/tribune/invitations/{*id}"             SERVER  [ACL_WRITE] reuse: Never, idle: ServeOnlyOperator;
    "/v1/tribune/backup-secret"                 SERVER  [ACL_WRITE] reuse: Never, wan: Closed, idle: ServeOnlyOperator;
    "/v1/tribune/ca"                            SERVER  [ACL_READ] reuse: Never, idle: ServeOnlyOperator;
    "/v1/tribune/ca/rotate"                     CACHED  [ACL_WRITE] idle: ServeOnlyOperator;
    "/v1/tribune/acl/datacenters"               CACHED  [ACL_READ];
    "/v1/tribune/acl/datacenters/{*name}"       CACHED  [ACL_WRITE];
};

/// The API paths that match no route; the first row with their prefix applies. No handler runs under these rows. Such a
/// request travels like the rest of its family, because a newer server or a datacenter that runs Consul may know it.
pub(super) static UNKNOWN: &[ApiRoute] = rows! {
    "/v1/acl/{*unknown}"                        ACL     [ACL_WRITE];
    "/v1/agent/{*unknown}"                      AGENT   [ACL_WRITE];
    "/v1/catalog/{*unknown}"                    CATALOG [ACL_WRITE];
    "/v1/event/{*unknown}"                      SERVER  [ACL_WRITE] served_by: AnyNode;
    "/v1/health/{*unknown}"                     CATALOG [ACL_WRITE];
    "/v1/status/{*unknown}"                     STATUS  [ACL_WRITE];
    "/v1/tribune/services/{*unknown}"           CACHED  [ACL_WRITE] served_by: LocalServer;
    "/v1/tribune/takeover{*unknown}"            CACHED  [ACL_WRITE] kind: Takeover;
    "/v1/tribune/{*unknown}"                    CACHED  [ACL_WRITE];
    "/v1/{*unknown}"                            SERVER  [ACL_WRITE];
};

/// The row of every other path, such as a page of the web UI.
pub static OUTSIDE_API: ApiRoute = ApiRoute { pattern: "/{*unknown}", wan: Closed, ..NODE };
