//! Clients without a token exhaust the limits of a secondary datacenter's server and client agent from 16 addresses.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use h2::client::ResponseFuture;
use serde_json::{Value, json};
use tokio::net::TcpSocket;
use tokio::runtime::{Builder, Runtime};
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tribune_integration::{Federation, FederationSettings, Member, Request, eventually, long_election_timeout};

use crate::LIMIT;

const MANAGEMENT: &str = "5ec0a210-bbbb-4000-8000-000000000001";
const ADDRESSES: u8 = 16;
const REVOCATION_LIMIT: Duration = Duration::from_secs(2);

/// HTTP/2 requests whose responses are never read. They stay open until this is dropped.
struct UnreadFlood {
    _runtime: Runtime,
    /// The status of each response, with its `Retry-After` or the text of a server error.
    responses: UnboundedReceiver<(u16, String)>,
}

impl UnreadFlood {
    fn start(to: SocketAddr, connections: u8, streams: usize, request: impl Fn(String) -> http::Request<()>) -> Self {
        let runtime = Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
        let (seen, responses) = unbounded_channel();
        runtime.block_on(async {
            for number in 0..connections {
                let socket = TcpSocket::new_v4().unwrap();
                socket.bind(SocketAddr::from(([127, 0, 1, 1 + number % ADDRESSES], 0))).unwrap();
                let stream = socket.connect(to).await.unwrap();
                let handshake = h2::client::Builder::new().initial_window_size(128).handshake::<_, &[u8]>(stream);
                let (mut sender, connection) = handshake.await.unwrap();
                tokio::spawn(connection);
                for stream in 0..streams {
                    sender = sender.ready().await.unwrap();
                    let (response, _) = sender.send_request(request(format!("{number}-{stream}")), true).unwrap();
                    tokio::spawn(leave_unread(response, seen.clone()));
                }
                // This also paces the flood, whose subject is what it holds and not the CPU time of a burst.
                let read = with_token(MANAGEMENT, "GET", "/v1/kv/public/large?dc=dc1&raw");
                let response = read.send_within(to, LIMIT).unwrap();
                assert_eq!(response.status, 200, "after connection {number}: {}", response.text());
            }
        });
        Self { _runtime: runtime, responses }
    }

    fn wait_for_refusals(&mut self, federation: &Federation, count: usize) {
        let mut seen = BTreeMap::<(u16, String), usize>::new();
        let refused = eventually("attackers are refused", LIMIT, || {
            while let Ok(response) = self.responses.try_recv() {
                *seen.entry(response).or_insert(0) += 1;
            }
            assert!(seen.keys().all(|(status, _)| *status != 500), "{seen:?}\n{}", federation.dc(1).log_tails());
            Ok(seen.get(&(429, "1".to_owned())).is_some_and(|refused| *refused >= count))
        });
        assert!(refused.is_ok(), "responses: {seen:?}");
        println!("figure: responses to attackers: {seen:?}");
    }
}

async fn leave_unread(response: ResponseFuture, seen: UnboundedSender<(u16, String)>) {
    let Ok(mut response) = response.await else { return };
    let mut detail = response.headers().get("retry-after").map_or("", |it| it.to_str().unwrap()).to_owned();
    while response.status() == 500
        && let Some(Ok(chunk)) = response.body_mut().data().await
    {
        detail += &String::from_utf8_lossy(&chunk);
        let _ = response.body_mut().flow_control().release_capacity(chunk.len());
    }
    let _ = seen.send((response.status().as_u16(), detail));
    std::future::pending::<()>().await;
}

fn with_token(secret: &str, method: &str, target: &str) -> Request {
    Request::new(method, target).header("X-Consul-Token", secret)
}

#[track_caller]
fn manage(at: SocketAddr, method: &str, target: &str, body: &Value) -> Value {
    let response = with_token(MANAGEMENT, method, target).body(body.to_string()).send_within(at, LIMIT).unwrap();
    assert_eq!(response.status, 200, "{method} {target}: {}", response.text());
    response.json().unwrap_or_default()
}

/// Starts two datacenters in which anonymous clients may read `public/`.
fn start() -> Federation {
    let tokens = json!({"initial_management": MANAGEMENT, "agent": MANAGEMENT, "replication": MANAGEMENT,
                        "default": MANAGEMENT});
    let mut configuration = long_election_timeout();
    configuration["acl"] = json!({"enabled": true, "default_policy": "deny", "tokens": tokens});
    configuration["primary_datacenter"] = json!("dc1");
    let members = vec![Member::new("dc1", 1, 0), Member::new("dc2", 1, 1)];
    let settings = FederationSettings { configuration, linked: false, ..FederationSettings::linked(members) };
    let federation = Federation::start_with(settings).unwrap();
    federation.wait_joined().unwrap();

    let primary = federation.dc(0).http(0);
    let policy = json!({"Name": "public", "Rules": r#"key_prefix "public/" { policy = "read" }"#});
    manage(primary, "PUT", "/v1/acl/policy", &policy);
    let anonymous = "/v1/acl/token/00000000-0000-0000-0000-000000000002";
    manage(primary, "PUT", anonymous, &json!({"Policies": [{"Name": "public"}]}));
    manage(primary, "PUT", "/v1/kv/public/large", &json!("x".repeat(500_000)));

    let secondary = federation.dc(1);
    manage(secondary.http(0), "PUT", "/v1/kv/public/small", &json!(1));
    for number in 0..2 {
        manage(secondary.http(number), "PUT", "/v1/agent/token/default", &json!({"Token": "anonymous"}));
        eventually("the policy is replicated", LIMIT, || {
            Ok(secondary.get(number, "/v1/kv/public/small")?.status == 200)
        })
        .unwrap();
    }
    federation
}

/// Checks that a new token is served at `entry`, and that its deletion takes effect there.
fn check_token_client(federation: &Federation, entry: SocketAddr, attack: &str) {
    let primary = federation.dc(0).http(0);
    let token = manage(primary, "PUT", "/v1/acl/token", &json!({"Policies": [{"Name": "global-management"}]}));
    let secret = token["SecretID"].as_str().unwrap();
    let read = with_token(secret, "GET", "/v1/kv/public/small");
    eventually("the token is replicated", LIMIT, || Ok(read.send(federation.dc(1).http(0))?.status == 200)).unwrap();

    let requests = [
        with_token(secret, "PUT", "/v1/kv/private"),
        with_token(secret, "PUT", "/v1/kv/private?dc=dc1"),
        with_token(secret, "GET", "/v1/kv/private?index=1&wait=1s"),
        with_token(secret, "GET", "/v1/kv/public/large?dc=dc1&raw").header("Accept", "text/event-stream"),
    ];
    for request in requests.iter().cycle().take(20) {
        let response = request.send_within(entry, LIMIT).unwrap();
        assert_eq!(response.status, 200, "{attack}: {}", response.text());
    }

    manage(primary, "DELETE", &format!("/v1/acl/token/{}", token["AccessorID"].as_str().unwrap()), &json!({}));
    let deleted = Instant::now();
    eventually("the revocation arrives", REVOCATION_LIMIT, || Ok(read.send(entry)?.status == 403)).unwrap();
    println!("figure: revocation during {attack}: {:?}", deleted.elapsed());
}

#[test]
#[ignore = "slow; run .ci/suite resilience"]
fn anonymous_clients_cannot_displace_a_token_or_delay_a_revocation() {
    let federation = start();
    let server = federation.dc(1).http(0);
    let agent = federation.dc(1).http(1);

    for (entry, attack) in [(server, "unread responses at a server"), (agent, "unread responses at a client agent")] {
        let mut flood = UnreadFlood::start(entry, 4 * ADDRESSES, 8, |_| {
            // This header makes the agent stream the response.
            let request = http::Request::get("http://localhost/v1/kv/public/large?dc=dc1&raw");
            request.header("accept", "text/event-stream").body(()).unwrap()
        });
        flood.wait_for_refusals(&federation, 1);
        check_token_client(&federation, entry, attack);
    }

    let current = Request::new("GET", "/v1/kv/public/small").send(server).unwrap();
    let index = current.header("x-consul-index").unwrap();
    // More than the 16,384 streams of the agent's connection to its server.
    let mut flood = UnreadFlood::start(agent, 68, 250, |unique| {
        http::Request::get(format!("http://localhost/v1/kv/public/small?index={index}&n={unique}")).body(()).unwrap()
    });
    flood.wait_for_refusals(&federation, 68 * 250 - 12_288);
    check_token_client(&federation, agent, "blocking queries at a client agent");
}
