//! Tests of the pages that a browser receives, rendered from untrusted API responses.

#![allow(clippy::unwrap_used, reason = "a test that cannot go on has failed")]

mod accuracy;
mod discovery;
mod editing;
mod errors;
mod failures;
mod finding;
mod keys;
mod nodes;
mod outages;
mod overview;
mod problems;

use std::sync::{Arc, Mutex};

use axum::Router;
use axum::body::{Body, to_bytes};
use bytes::Bytes;
use http::header::{COOKIE, HeaderMap, LOCATION, SET_COOKIE};
use http::{Request, Response, StatusCode};
use serde_json::{Value, json};
use tower::ServiceExt;
use tribune_api::in_process::InProcessAgent;
use tribune_ui::Config;

/// Breaks out of text, attributes, scripts and addresses where something forgets to escape it.
const HOSTILE: &str = r#""'><script>alert(1)</script><img src=x onerror=alert(1)> javascript:alert(1)"#;

/// The agent's responses by path prefix; other paths get [`NO_PROBLEMS`] or 404.
/// A number stands for an empty response with that status,
/// and `{"Age": SECONDS, "Body": BODY}` for a cached one.
type StubResponses = &'static [(&'static str, fn() -> Value)];

/// The facts about a datacenter in which the diagnosis finds nothing.
const NO_PROBLEMS: StubResponses = &[
    ("/v1/agent/self", || json!(tribune_api::agent::AgentSelf::default())),
    ("/v1/agent/members", || json!([])),
    ("/v1/catalog/nodes", || json!([])),
    ("/v1/health/state/", || json!([])),
    ("/v1/acl/replication", || json!(401)),
    ("/v1/operator/autopilot/state", || json!({"Servers": {"1": leader()}})),
];

fn leader() -> Value {
    json!({"Name": "s1", "NodeStatus": "alive", "Healthy": true, "Status": "leader"})
}

fn member(name: &str, tags: &[(&str, &str)]) -> tribune_api::agent::MemberBody {
    let tags = tags.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect();
    tribune_api::agent::MemberBody { name: name.to_owned(), status: 1, tags, ..Default::default() }
}

fn problem(kind: &str, severity: &str, what: &str, next: &str) -> Value {
    json!({"Kind": kind, "Severity": severity, "Subject": "dc2", "What": what, "Next": next})
}

/// The requests that pages sent: method, path, token and body.
type RequestLog = Arc<Mutex<Vec<(String, String, String, String)>>>;

struct Site {
    pages: Router,
    requests: RequestLog,
}

struct Page {
    status: StatusCode,
    headers: HeaderMap,
    text: String,
}

impl Site {
    fn over(responses: StubResponses) -> Self {
        let requests = RequestLog::default();
        let notes = requests.clone();
        let api = InProcessAgent::new(move |request: Request<Bytes>| {
            let token = request.headers().get("x-consul-token").map_or("", |token| token.to_str().unwrap()).to_owned();
            let method = request.method().to_string();
            let path = request.uri().to_string();
            let body = String::from_utf8(request.body().to_vec()).unwrap();
            // A stub may ignore this parameter, as a server of version 0.1 does.
            let plain = path.replace("healthy-limit=100&", "");
            let is_requested = |begins: &str| path.starts_with(begins) || plain.starts_with(begins);
            let found = responses.iter().chain(NO_PROBLEMS).find(|(begins, _)| is_requested(begins));
            notes.lock().unwrap().push((method, path, token, body));
            let response = stub_response(&found.map_or(json!(404), |(_, respond)| respond()));
            // Nothing ever happens, and the datacenter `silent` never responds.
            let query = request.uri().query().unwrap_or_default();
            let is_waiting = query.contains("&wait=") && query.contains("=quiet") || query.contains("dc=silent");
            let is_distant = query.contains("dc=distant");
            Box::pin(async move {
                if is_distant {
                    tokio::time::sleep(std::time::Duration::from_millis(1500)).await;
                }
                if is_waiting { std::future::pending().await } else { response }
            })
        });

        let config = Config {
            content_path: "/ui/".to_owned(),
            datacenter: "dc1".to_owned(),
            node: "n1".to_owned(),
            dns_domain: "consul".to_owned(),
            dns: Some(discovery::stub_dns(responses)),
            http_address: Some("0.0.0.0:8510".parse().unwrap()),
            dns_only_passing: false,
            sessions: Default::default(),
            session_ttl: std::time::Duration::from_secs(3600),
        };
        Self { pages: tribune_ui::router(api, config), requests }
    }

    async fn send(&self, request: http::request::Builder, body: &str) -> Page {
        let request = request.header("host", "localhost:8500").body(Body::from(body.to_owned())).unwrap();
        let (head, body) = self.pages.clone().oneshot(request).await.unwrap().into_parts();
        let text = String::from_utf8(to_bytes(body, usize::MAX).await.unwrap().to_vec()).unwrap();
        Page { status: head.status, headers: head.headers, text }
    }

    async fn get(&self, path: &str) -> Page {
        let page = self.send(Request::get(path), "").await;
        match page.headers.get(LOCATION) {
            // An editor redirects to the URL of the object's present version.
            Some(editor) if path.ends_with("?edit") => self.send(Request::get(editor.to_str().unwrap()), "").await,
            _ => page,
        }
    }

    fn has_requested(&self, prefix: &str) -> bool {
        self.requests.lock().unwrap().iter().any(|(method, path, ..)| format!("{method} {path}").starts_with(prefix))
    }
}

fn stub_response(value: &Value) -> Response<Bytes> {
    let response = Response::builder().header("x-consul-index", "7");
    if let Some(status) = value.as_u64() {
        return response.status(u16::try_from(status).unwrap()).body(Bytes::new()).unwrap();
    }
    match value["Age"].as_u64() {
        Some(age) => response.header("age", age).body(Bytes::from(value["Body"].to_string())).unwrap(),
        None => response.body(Bytes::from(value.to_string())).unwrap(),
    }
}

fn checks() -> Value {
    json!([{"Node": HOSTILE, "CheckID": HOSTILE, "Name": HOSTILE, "Status": "critical", "Output": HOSTILE,
        "ServiceID": HOSTILE, "ServiceName": HOSTILE}])
}

fn instance() -> Value {
    json!([{"Node": {"Node": HOSTILE, "Address": HOSTILE}, "Checks": checks(),
        "Service": {"ID": HOSTILE, "Service": HOSTILE, "Address": HOSTILE, "Port": 1, "Tags": [HOSTILE]}}])
}

const HOSTILE_AGENT: StubResponses = &[
    ("/v1/catalog/datacenters", || json!([HOSTILE])),
    ("/v1/status/leader", || json!("10.0.0.1:8300")),
    ("/v1/tribune/services", || json!([{"Name": HOSTILE, "Tags": [HOSTILE], "Critical": 1}])),
    ("/v1/tribune/search", || {
        json!({"Services": [{"Name": HOSTILE}], "Nodes": [{"Node": HOSTILE, "Address": HOSTILE}], "Keys": [HOSTILE],
            "Instances": [{"Service": "x", "ServiceID": HOSTILE, "Node": HOSTILE, "Address": HOSTILE}]})
    }),
    ("/v1/tribune/servers", || json!({"Servers": [{"Name": HOSTILE, "Address": HOSTILE, "Version": HOSTILE}]})),
    ("/v1/tribune/traffic", || json!([{"Service": HOSTILE, "Shares": [{"Tag": HOSTILE, "Share": 1}]}])),
    ("/v1/tribune/locks", || json!([{"Key": HOSTILE, "Session": HOSTILE}])),
    ("/v1/session/list", || json!([{"ID": HOSTILE, "Name": HOSTILE, "Node": HOSTILE, "TTL": HOSTILE}])),
    (
        "/v1/query",
        || json!([{"Name": HOSTILE, "Service": {"Service": HOSTILE, "Failover": {"Datacenters": [HOSTILE]}}}]),
    ),
    ("/v1/internal/acl/authorize", || json!([{"Allow": true}])),
    ("/v1/acl/role/", || json!({"Name": HOSTILE, "Description": HOSTILE, "NodeIdentities": [{"NodeName": HOSTILE}]})),
    ("/v1/tribune/datacenters", || {
        json!({"Problems": [problem(HOSTILE, HOSTILE, HOSTILE, HOSTILE)],
            "Datacenters": [{"Name": HOSTILE, "State": HOSTILE, "Since": HOSTILE,
            "Reason": HOSTILE, "Primary": HOSTILE, "Version": HOSTILE, "ClusterID": HOSTILE, "CacheAge": -1},
            {"Name": "dc1", "State": format!("relayed via {HOSTILE}"), "Relay": HOSTILE, "RoundTrip": -1}]})
    }),
    ("/v1/tribune/nodes", || json!([{"Node": HOSTILE, "Address": HOSTILE, "Zone": HOSTILE, "Status": HOSTILE}])),
    ("/v1/tribune/history", || {
        json!({"Cursor": "1.0", "Older": HOSTILE, "Changes": [
            {"Cursor": HOSTILE, "Time": "2026-12-20T08:31:07.120Z", "Kind": "check", "What": "changed", "Node": HOSTILE,
             "Service": HOSTILE, "ServiceID": HOSTILE, "CheckName": HOSTILE, "From": HOSTILE, "To": HOSTILE, "Output": HOSTILE},
            {"Kind": "key", "What": HOSTILE, "Key": HOSTILE, "Value": "PHNjcmlwdD4="},
            {"Kind": "key", "What": HOSTILE, "Key": HOSTILE, "Value": "PHNjcmlwdD4="},
            {"Kind": "acl", "What": HOSTILE, "Object": HOSTILE, "ObjectName": HOSTILE, "Value": "PHNjcmlwdD4=",
             "Author": {"AccessorID": HOSTILE, "Description": HOSTILE, "Address": HOSTILE, "Agent": HOSTILE}},
            {"Kind": "session", "What": HOSTILE, "Session": HOSTILE, "SessionName": HOSTILE, "Node": HOSTILE, "Reason": HOSTILE},
        ]})
    }),
    ("/v1/health/service/", instance),
    ("/v1/health/node/", checks),
    ("/v1/health/state/", checks),
    (
        "/v1/catalog/node/",
        || json!({"Node": {"Node": HOSTILE, "Address": HOSTILE, "Meta": {HOSTILE: HOSTILE}}, "Services": {}}),
    ),
    (
        "/v1/agent/members",
        || json!([{"Name": HOSTILE, "Addr": HOSTILE, "Status": 1, "Tags": {"role": "consul", "dc": HOSTILE, "tribune": HOSTILE}}]),
    ),
    ("/v1/operator/keyring", || json!([{"Datacenter": HOSTILE, "Keys": {HOSTILE: 1}, "NumNodes": 1}])),
    ("/v1/kv/?keys", || json!([HOSTILE])),
    (
        "/v1/kv/",
        || json!([{"Key": HOSTILE, "Value": "PC9wcmU+PHNjcmlwdD5hbGVydCgxKTwvc2NyaXB0Pg==", "Session": HOSTILE}]),
    ),
    ("/v1/session/info/", || json!([{"Name": HOSTILE, "Node": HOSTILE}])),
    ("/v1/acl/replication", || json!({})),
    ("/v1/acl/tokens", || json!([{"AccessorID": HOSTILE, "Description": HOSTILE, "Policies": [{"Name": HOSTILE}]}])),
    (
        "/v1/acl/roles",
        || json!([{"Name": HOSTILE, "ServiceIdentities": [{"ServiceName": HOSTILE, "Datacenters": [HOSTILE]}]}]),
    ),
    (
        "/v1/acl/token/",
        || json!({"AccessorID": HOSTILE, "Roles": [{"Name": HOSTILE}], "ExpandedPolicies": [{"Rules": HOSTILE}]}),
    ),
    ("/v1/acl/policies", || json!([{"ID": HOSTILE, "Name": HOSTILE, "Description": HOSTILE}])),
    ("/v1/acl/policy/", || json!({"ID": HOSTILE, "Name": HOSTILE, "Description": HOSTILE, "Rules": HOSTILE})),
];

#[tokio::test]
async fn untrusted_text_is_escaped() {
    let site = Site::over(HOSTILE_AGENT);
    let name = "%22%27%3E%3Cscript%3E";
    for path in [
        "",
        "/services",
        "/services/x",
        "/nodes",
        "/nodes/x",
        "/kv",
        "/kv/x",
        "/kv/x?edit",
        "/history",
        "/servers",
        "/access",
        "/access/tokens/x",
        "/access/tokens/x?edit",
        "/access/policies",
        "/access/policies/x",
        "/access/policies/x?edit",
        "/access/roles",
        "/access/roles/x",
        "/access/roles/x?edit",
        "/access/check",
        "/federation",
        "/datacenters",
        "/sessions",
        "/queries",
        "/maintenance?node=%3Cscript%3E",
        "/search?q=a",
    ] {
        for datacenter in ["dc1", name] {
            let page = site.get(&format!("/ui/{datacenter}{path}")).await;
            assert_eq!(page.status, StatusCode::OK, "{path}: {}", page.text);
            assert!(
                read_text(&page).contains("&lt;script&gt;") || path.ends_with("edit"),
                "{path} does not show the escaped text"
            );
            assert!(page.text.contains("&lt;script&gt;"), "{path} does not show the escaped text");

            let own_script = "<script src=\"/ui/assets/script.js?v=";
            assert_eq!(
                page.text.matches("<script").count(),
                page.text.matches(own_script).count(),
                "{path}: {}",
                page.text
            );
            assert!(!page.text.contains("<img") && !page.text.contains("href=\"javascript"), "{path}: {}", page.text);
        }
    }
}

#[tokio::test]
async fn pages_set_a_strict_content_security_policy() {
    let site = Site::over(HOSTILE_AGENT);
    for path in ["/ui/dc1", "/ui/login", "/ui/none/of/these/is/a/page"] {
        let page = site.get(path).await;
        let policy = page.headers["content-security-policy"].to_str().unwrap();
        assert!(policy.contains("default-src 'none'") && policy.contains("frame-ancestors 'none'"), "{policy}");
        assert!(!policy.contains("unsafe"), "{policy}");
        assert_eq!(page.headers["cache-control"], "no-store");
    }

    for (path, page) in [("services/web/instances", "services/web"), ("nodes/n1/health-checks", "nodes/n1")] {
        let old = site.get(&format!("/ui/dc1/{path}")).await;
        assert_eq!(old.headers[LOCATION], format!("/ui/dc1/{page}"));
    }
    let home = site.get("/ui/").await;
    assert_eq!((home.status, &home.headers[LOCATION]), (StatusCode::SEE_OTHER, &"/ui/dc1".parse().unwrap()));
}

/// The secret that the forms of a page carry.
async fn form_token(site: &Site) -> String {
    let page = site.get("/ui/login").await.text;
    let (_, rest) = page.split_once("name=\"form_token\" value=\"").unwrap();
    rest.split('"').next().unwrap().to_owned()
}

#[tokio::test]
async fn cross_site_forms_are_rejected() {
    let site = Site::over(&[("/v1/kv/", || json!(true)), ("/v1/catalog/deregister", || json!(true))]);
    for path in ["kv-save/a", "kv-delete/a", "kv-copy/a", "kv-import", "nodes/n/remove", "maintenance?node=n"]
        .map(str::to_owned)
        .into_iter()
        .chain(
            ["tokens", "policies", "roles"]
                .iter()
                .flat_map(|it| ["new", "x", "x/delete"].map(|path| format!("access/{it}/{path}"))),
        )
    {
        for body in ["value=x&confirmed=1&index=0", "form_token=&confirmed=1&index=0"] {
            let page = site.send(Request::post(format!("/ui/dc1/{path}")), body).await;
            assert_eq!(page.status, StatusCode::CONFLICT, "{path}");
        }
    }
    assert!(!site.has_requested("PUT") && !site.has_requested("DELETE"));
}

#[tokio::test]
async fn login_cookie_authenticates_api_requests() {
    let site =
        Site::over(&[("/v1/acl/token/self", || json!({"Description": "me"})), ("/v1/tribune/services", || json!([]))]);
    let body = format!("form_token={}&token=a-secret", form_token(&site).await);
    let request = Request::post("/ui/login").header("origin", "https://localhost:8500");
    let page = site.send(request, &body).await;
    let cookie = page.headers[SET_COOKIE].to_str().unwrap();
    assert!(cookie.ends_with("; Path=/ui/; HttpOnly; SameSite=Strict; Secure") && !cookie.contains("a-secret"));
    let cookie = cookie.split(';').next().unwrap();
    site.send(Request::get("/ui/dc1/services").header(COOKIE, format!("other=1; {cookie}")), "").await;
    let requests = site.requests.lock().unwrap();
    let (_, _, token, _) = requests.iter().rfind(|(_, path, ..)| path.starts_with("/v1/tribune/services")).unwrap();
    assert_eq!(token, "a-secret");
}

#[tokio::test]
async fn the_token_goes_to_another_datacenter_only_after_a_confirmation() {
    let site = Site::over(&[
        ("/v1/acl/token/self", || json!({"Description": "me"})),
        ("/v1/tribune/datacenters", || json!({"Datacenters": [{"Name": "dc1"}, {"Name": "dc2"}, {"Name": "dc3"}]})),
        ("/v1/kv/", || json!(403)),
    ]);
    let log_in = async || {
        let body = format!("form_token={}&token=a-secret", form_token(&site).await);
        let page = site.send(Request::post("/ui/login"), &body).await;
        page.headers[SET_COOKIE].to_str().unwrap().split(';').next().unwrap().to_owned()
    };
    let sends_token = async |cookie: &str, datacenter: &str| {
        site.send(Request::get(format!("/ui/{datacenter}/kv")).header(COOKIE, cookie), "").await;
        let requests = site.requests.lock().unwrap();
        !requests.iter().rfind(|(_, path, ..)| path.starts_with("/v1/kv/")).unwrap().1.contains("withhold-token")
    };
    let cookie = log_in().await;
    let page = site.send(Request::get("/ui/dc2/kv").header(COOKIE, &cookie), "").await.text;
    assert!(page.contains("Send my token to dc2"), "{page}");
    let form_token = page.split_once("name=\"form_token\" value=\"").unwrap().1.split('"').next().unwrap();
    let confirm = async |datacenter: &str, form_token: &str| {
        let request = Request::post(format!("/ui/{datacenter}/send-token")).header(COOKIE, &cookie);
        site.send(request, &format!("form_token={form_token}&from=/ui/dc2/kv")).await
    };

    assert_eq!(confirm("dc2", "forged").await.status, StatusCode::CONFLICT);
    assert_eq!(confirm("dc9", form_token).await.status, StatusCode::NOT_FOUND);
    assert!(sends_token(&cookie, "dc1").await && !sends_token(&cookie, "dc2").await);
    assert_eq!(confirm("dc2", form_token).await.headers[LOCATION], "/ui/dc2/kv");
    assert!(sends_token(&cookie, "dc2").await && !sends_token(&cookie, "dc3").await);
    assert!(!sends_token(&log_in().await, "dc2").await, "another session has the confirmation");
}

const WEB: StubResponses = &[
    ("/v1/tribune/services", || json!([{"Name": "web", "Passing": 7}])),
    ("/v1/tribune/search?matching=web&", || json!({"Services": [{"Name": "web", "Passing": 7}]})),
    ("/v1/tribune/search?matching=10.0.2.1&", || json!({"Nodes": [{"Node": "n7"}]})),
    (
        "/v1/tribune/search?matching=",
        || json!({"Instances": [{"Service": "web", "ServiceID": "web-7", "Node": "n7", "Address": "10.0.3.7", "Port": 8000}]}),
    ),
    ("/v1/tribune/nodes", || json!([{"Node": "n7", "Address": "10.0.2.1", "Status": "critical", "Instances": 2}])),
    ("/v1/health/state/critical", || {
        json!([
            {"Node": "n7", "CheckID": "a", "ServiceID": "web-7", "Status": "critical", "Output": "refused"},
            {"Node": "n7", "CheckID": "disk", "Name": "Disk", "Status": "critical", "Output": "full"},
        ])
    }),
];

#[tokio::test]
async fn search_finds_instances_by_address() {
    let site = Site::over(WEB);
    for input in ["10.0.3.7:8000", "web-7"] {
        let page = site.get(&format!("/ui/dc1/search?q={input}")).await;
        assert_eq!(page.headers[LOCATION], "/ui/dc1/services/web?node=n7&id=web-7");
    }
    // A search for a service name or a node address lists the service or node, not each of its instances.
    for (input, page) in [("web", "services/web"), ("10.0.2.1", "nodes/n7")] {
        let found = site.get(&format!("/ui/dc1/search?q={input}")).await;
        assert_eq!(found.headers[LOCATION], format!("/ui/dc1/{page}"));
    }
}

#[tokio::test]
async fn node_list_shows_failing_checks() {
    let text = read_text(&Site::over(WEB).get("/ui/dc1/nodes").await);
    assert!(text.contains("critical Disk, and 1 more full"), "{text}");
}

#[tokio::test]
async fn token_list_shows_roles_and_identities() {
    let site = Site::over(&[
        ("/v1/acl/tokens", || {
            json!([{"AccessorID": "a", "Roles": [{"Name": "shop"}], "NodeIdentities": [{"NodeName": "n1", "Datacenter": "dc1"}],
                "TemplatedPolicies": [{"TemplateName": "builtin/service", "TemplateVariables": {"name": "cart"}}]}])
        }),
        ("/v1/acl/roles", || json!([{"Name": "shop", "ServiceIdentities": [{"ServiceName": "web"}]}])),
    ]);
    let text = read_text(&site.get("/ui/dc1/access").await);
    assert!(text.contains("role shop node n1:dc1 template builtin/service=cart"), "{text}");
    assert!(read_text(&site.get("/ui/dc1/access/roles").await).contains("shop service web"));
}

/// The commands can be pasted into a terminal as shown.
#[tokio::test]
async fn example_commands_use_the_listeners_of_the_agent() {
    let page = Site::over(&[("/v1/health/service/", instance)]).get("/ui/dc1/services/web").await;
    assert!(read_text(&page).contains("Run these on node n1"), "{}", page.text);
    assert!(page.text.contains("dig @127.0.0.2 -p 8600 web.service.consul SRV"), "{}", page.text);
    assert!(page.text.contains("curl '127.0.0.1:8510/v1/health/service/web?passing'"), "{}", page.text);
}

#[tokio::test]
async fn filter_links_stay_on_the_current_list() {
    let page = Site::over(HOSTILE_AGENT).get("/ui/dc1/services?filter=a&page=2").await;
    assert!(page.text.contains("href=\"/ui/dc1/services?filter=a&amp;status=unhealthy\""), "{}", page.text);
}

#[tokio::test]
async fn unchanged_page_is_not_sent_again() {
    let site = Site::over(HOSTILE_AGENT);
    let first = site.get("/ui/dc1/services").await;
    assert_eq!(first.headers["x-tribune-version"], "7");
    let again = site.send(Request::get("/ui/dc1/services").header("x-tribune-version", "7"), "").await;
    assert_eq!((again.status, again.text.as_str()), (StatusCode::NO_CONTENT, ""));
    assert!(site.has_requested("GET /v1/tribune/services?healthy-limit=100&index=7&wait="));
}

/// Returns the visible text of the main element.
fn read_text(page: &Page) -> String {
    let main = page.text.split_once("<main").unwrap().1.split_once("</main>").unwrap().0;
    let words = main.split('<').filter_map(|part| part.split_once('>')).map(|(_, text)| text);
    words.collect::<Vec<_>>().join(" ").split_whitespace().collect::<Vec<_>>().join(" ")
}

#[tokio::test]
async fn unhealthy_node_is_reported_as_one_problem() {
    const RESPONSES: StubResponses = &[
        ("/v1/status/leader", || json!("10.0.0.1:8300")),
        ("/v1/tribune/services", || {
            json!([{"Name": "a", "Passing": 2, "Critical": 1}, {"Name": "b", "Critical": 1},
                {"Name": "web", "Passing": 9, "Critical": 1}])
        }),
        ("/v1/health/state/critical", || {
            json!([{"Node": "n7", "CheckID": "disk", "Name": "Disk", "Status": "critical", "Output": "disk full"},
                {"Node": "n1", "CheckID": "w", "ServiceID": "web-1", "ServiceName": "web", "Status": "critical",
                 "Output": "503 pool exhausted"}])
        }),
        (
            "/v1/catalog/node/n7",
            || json!({"Node": {"Node": "n7"}, "Services": {"a-1": {"Service": "a"}, "b-1": {"Service": "b"}}}),
        ),
    ];

    let text = read_text(&Site::over(RESPONSES).get("/ui/dc1").await);
    assert!(text.starts_with("Node n7 needs attention web is degraded"), "{text}");
    assert_eq!(text.matches("disk full").count(), 1, "{text}");
    assert!(text.find("503 pool exhausted").unwrap() < text.find("disk full").unwrap(), "{text}");
    assert!(text.contains("affects 2 services disk full No healthy instances of b"), "{text}");
}

#[tokio::test]
async fn user_without_access_is_not_shown_a_healthy_status() {
    const ANONYMOUS: StubResponses = &[
        ("/v1/tribune/services", || json!([])),
        ("/v1/acl/token/self", || json!({"AccessorID": "00000000-0000-0000-0000-000000000002"})),
    ];

    const UNPRIVILEGED: StubResponses =
        &[("/v1/tribune/services", || json!([])), ("/v1/acl/token/self", || json!({"AccessorID": "1"}))];
    for path in ["/ui/dc1", "/ui/dc1/services"] {
        for (responses, title) in
            [(ANONYMOUS, "You are not logged in"), (UNPRIVILEGED, "Your token has no read access here")]
        {
            let page = Site::over(responses).get(path).await;
            assert!(read_text(&page).contains(title) && !page.text.contains("are healthy"), "{}", page.text);
            assert!(page.text.contains("href=\"/ui/login?from="), "{}", page.text);
        }
    }
}

/// Events on a service's nodes belong to its history, even when no instance is left.
#[tokio::test]
async fn a_service_without_instances_still_has_its_history() {
    const RESPONSES: StubResponses = &[
        ("/v1/health/service/", || json!([])),
        ("/v1/tribune/history?reverse&limit=1000&service=orders", || {
            json!({"Changes": [{"Kind": "instance", "What": "added", "Node": "h9", "Service": "orders",
                "ServiceID": "orders-1", "Time": "2026-12-20T08:00:00Z"}]})
        }),
        ("/v1/tribune/history?reverse&limit=1000&kind=check%2Cnode&node-level&node=h9", || {
            json!({"Changes": [
                {"Kind": "check", "What": "changed", "Node": "h9", "CheckID": "serfHealth", "From": "passing",
                 "To": "critical", "Time": "2026-12-20T09:00:00Z"},
                {"Kind": "check", "What": "changed", "Node": "h9", "CheckID": "x", "Service": "other", "ServiceID": "other-1",
                 "From": "passing", "To": "critical", "Time": "2026-12-20T08:30:00Z"}]})
        }),
    ];

    let page = Site::over(RESPONSES).get("/ui/dc1/services/orders").await;
    let text = read_text(&page);
    assert!(page.status == StatusCode::OK && text.contains("No instances"), "{text}");

    let unreachable_at = text.find("Agent on h9 is unreachable");
    let registered = text.find("orders-1 was registered on h9");
    assert!(unreachable_at.is_some() && unreachable_at < registered && !text.contains("other-1"), "{text}");
}

#[tokio::test]
async fn history_distinguishes_maintenance_from_failure() {
    const RESPONSES: StubResponses = &[("/v1/tribune/history", || {
        let change = |action, id, to| {
            json!({"Kind": "check", "What": action, "Node": "n1", "Service": "web", "ServiceID": "web-1", "CheckID": id,
                "To": to, "Time": "2026-12-20T08:00:00Z"})
        };
        let id = "_service_maintenance:web-1";
        json!({"Changes": [change("removed", id, ""), change("added", id, "critical")]})
    })];
    let text = read_text(&Site::over(RESPONSES).get("/ui/dc1/history").await);
    assert!(text.contains("web-1 left maintenance") && text.contains("web-1 entered maintenance"), "{text}");
    assert!(!text.contains("critical") && text.matches(", UTC").count() == 1, "{text}");
}

#[tokio::test]
async fn filtered_list_shows_match_count() {
    const RESPONSES: StubResponses =
        &[("/v1/tribune/services", || json!([{"Name": "web"}, {"Name": "db"}, {"Name": "web2"}]))];
    let text = read_text(&Site::over(RESPONSES).get("/ui/dc1/services?filter=web").await);
    assert!(text.contains("2 of 3 services"), "{text}");
}

/// Each user may render only a few pages at a time, but a page that is waiting for a change does not count.
#[tokio::test]
async fn blocked_pages_do_not_exhaust_the_render_limit() {
    const OPEN_PAGES: usize = 8;
    const RESPONSES: StubResponses = &[
        ("/v1/tribune/services", || json!([{"Name": "web"}])),
        ("/v1/tribune/history", || json!({"Changes": [{"Cursor": "quiet"}]})),
    ];

    for path in ["/ui/dc1", "/ui/dc1/services", "/ui/dc1/history"] {
        let site = Site::over(RESPONSES);
        let overview = site.get("/ui/dc1").await.headers["x-tribune-version"].clone();
        let known = if path == "/ui/dc1" { overview } else { "quiet".parse().unwrap() };
        let follow = || site.send(Request::get(path).header("x-tribune-version", &known), "");
        let followed = futures::future::join_all((0..OPEN_PAGES).map(|_| follow()));
        let opened = tokio::time::timeout(std::time::Duration::from_secs(5), site.get("/ui/dc1/nodes"));
        tokio::select! {
            biased;
            _ = followed => panic!("{path}: returned without a change"),
            page = opened => assert!(page.is_ok(), "{path}"),
        }
    }
}

#[tokio::test]
async fn local_instance_checks_run_on_demand() {
    const RESPONSES: StubResponses = &[
        ("/v1/agent/checks", || json!({"a": {"CheckID": "a", "ServiceID": "web-1"}, "b": {"CheckID": "b"}})),
        ("/v1/agent/check/run/", || json!(null)),
    ];
    let site = Site::over(RESPONSES);
    let form = form_token(&site).await;
    let done = site.send(Request::post("/ui/dc1/services/web/checks"), &format!("form_token={form}&id=web-1")).await;
    assert_eq!(done.status, StatusCode::SEE_OTHER, "{}", done.text);
    assert!(site.has_requested("PUT /v1/agent/check/run/a") && !site.has_requested("PUT /v1/agent/check/run/b"));
}
