//! The fixed limits for an address that has shown no valid token, and the clients that they must spare.
//!
//! `resilience::request_memory` measures what requests hold within these limits.

use std::net::Ipv4Addr;

use anyhow::ensure;
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use serde_json::json;
use tribune_integration::{HttpVersion, RawConnection, Request};

use crate::enrollment::machine::Machine;
use crate::wan_acceptance::agent::{READ_ALL, contains, index_of};
use crate::wan_acceptance::step::{hold, step, wait};

/// The documented number of open requests.
const STRANGER_REQUESTS_MAX: usize = 32;
const REFUSAL: &str = "too many concurrent requests without a valid ACL token";
const VERSIONS: [HttpVersion; 2] = [HttpVersion::Http1, HttpVersion::Http2];

/// Blocking queries from one address, for services that never exist.
struct Watchers(Vec<RawConnection>);

impl Watchers {
    /// Sends the queries to `machine`, which has not seen the token before unless it is `server`.
    fn open(
        server: &Machine,
        machine: &Machine,
        from: Ipv4Addr,
        version: HttpVersion,
        count: usize,
        token: &str,
    ) -> Self {
        // A change of a token's permissions raises the index of its responses.
        let first = Request::new("GET", "/v1/health/service/web").header("X-Consul-Token", token);
        let index = step("read the index", || index_of(&first.send(server.http())?).or(Ok(1)));
        let per_connection = if version == HttpVersion::Http1 { 1 } else { 200 };
        let mut connections = Vec::new();
        for number in 0..count {
            if number % per_connection == 0 {
                connections.push(RawConnection::open(from, machine.http(), version).unwrap());
            }
            // The names differ, because a client agent forwards equal queries only once.
            let request = Request::new("GET", &format!("/v1/health/service/web-{number}?index={index}&wait=10m"));
            connections.last_mut().unwrap().send(&request.header("X-Consul-Token", token));
        }
        Self(connections)
    }

    /// Returns the number of responses and of closed connections.
    fn ended(&mut self) -> (usize, usize) {
        let polled: Vec<_> = self.0.iter_mut().map(RawConnection::poll_responses).collect();
        (polled.iter().map(|(responses, _)| responses).sum(), polled.iter().filter(|(_, closed)| *closed).count())
    }
}

/// Waits until the server holds this many blocking queries, besides a few of the agents' own.
fn wait_for_queries(server: &Machine, expected: usize) {
    wait("the queries wait", || {
        let metrics = server.operator().get("/v1/agent/metrics")?.json()?;
        let mut gauges = metrics["Gauges"].as_array().into_iter().flatten();
        let gauge = gauges.find(|gauge| gauge["Name"].as_str().is_some_and(|it| it.ends_with("rpc.queries_blocking")));
        let waiting = gauge.and_then(|gauge| gauge["Value"].as_f64()).unwrap_or_default() as usize;
        ensure!((expected..expected + 8).contains(&waiting), "{waiting} queries wait instead of {expected}");
        Ok(())
    });
}

fn allow_many_files() {
    let (_, hard) = getrlimit(Resource::RLIMIT_NOFILE).unwrap();
    setrlimit(Resource::RLIMIT_NOFILE, hard, hard).unwrap();
}

#[test]
#[ignore = "slow; run .ci/run"]
fn only_unauthenticated_addresses_are_limited_to_few_requests() {
    allow_many_files();
    let server = Machine::new("server-1").initialized();
    let client = Machine::new("web1").joined(&server.invite("-client"));
    let mut addresses = (1..).map(|number| Ipv4Addr::new(127, 250, 0, number));
    let mut next_address = || addresses.next().unwrap();

    for (number, machine) in [&server, &client].into_iter().enumerate() {
        for (version, token) in VERSIONS.into_iter().zip(["", "made-up"]) {
            // An unknown token is rejected at once, so only the anonymous one can wait.
            let address = next_address();
            let mut strangers = Watchers::open(&server, machine, address, version, 100, "");
            wait("the excess is refused", || {
                let (refused, _) = strangers.ended();
                ensure!(refused == 100 - STRANGER_REQUESTS_MAX, "{refused} of 100 requests were refused");
                contains(&strangers.0.iter().map(RawConnection::received_text).collect::<String>(), &[REFUSAL])
            });
            let mut late = Watchers::open(&server, machine, address, version, 1, token);
            wait("a made-up token does not help", || {
                late.ended();
                contains(&late.0[0].received_text(), &[REFUSAL])
            });

            // More connections than all strangers get, from the same address, before the token has been resolved.
            let reader =
                step("create a token", || server.operator().create_token(&format!("r{number}-{version:?}"), READ_ALL));
            let mut readers = Watchers::open(&server, machine, address, version, 600, &reader.secret);
            wait_for_queries(&server, STRANGER_REQUESTS_MAX + 600);
            assert_eq!(readers.ended(), (0, 0), "{} over {version:?}", machine.name);
        }
        wait("the refusal is logged", || contains(&machine.read("log"), &["without a valid token"]));
    }

    step("allow anonymous reads", || {
        server.operator().ok("PUT", "/v1/acl/policy", &json!({"Name": "anonymous", "Rules": READ_ALL}))?;
        let token = json!({"Policies": [{"Name": "anonymous"}]});
        server.operator().ok("PUT", "/v1/acl/token/00000000-0000-0000-0000-000000000002", &token)
    });
    for version in VERSIONS {
        let mut readers = Watchers::open(&server, &server, next_address(), version, 600, "");
        wait_for_queries(&server, 600);
        assert_eq!(readers.ended(), (0, 0), "{version:?}");
    }
}

#[test]
fn a_large_body_needs_a_token_and_gets_a_response_without_one() {
    let server = Machine::new("server-1").initialized();
    let put = Request::new("PUT", "/v1/kv/large").body(vec![b'x'; 400_000]);
    for (number, version) in VERSIONS.into_iter().enumerate() {
        let address = Ipv4Addr::new(127, 250, 0, 1 + number as u8);
        for (token, expected) in [("", "Permission denied"), ("made-up", "ACL not found")] {
            let mut connection = RawConnection::open(address, server.http(), version).unwrap();
            connection.send(&put.clone().header("X-Consul-Token", token));
            wait("the request is refused", || {
                connection.poll_responses();
                contains(&connection.received_text(), &[expected])
            });
        }
        let mut connection = RawConnection::open(address, server.http(), version).unwrap();
        connection.send(&put.clone().header("X-Consul-Token", &server.management_token()));
        wait("the first request with a token succeeds", || {
            server.operator().ok("GET", "/v1/kv/large", &json!(null)).map(drop)
        });
        step("delete the key", || server.operator().ok("DELETE", "/v1/kv/large", &json!(null)));
    }
}

#[test]
fn a_long_url_needs_a_token() {
    let server = Machine::new("server-1").initialized();
    let request = Request::new("GET", &format!("/v1/health/service/{}", "x".repeat(9000)));
    for (token, expected) in [(String::new(), "need a valid token"), (server.management_token(), "200 OK")] {
        let mut connection =
            RawConnection::open(Ipv4Addr::new(127, 250, 0, 1), server.http(), HttpVersion::Http1).unwrap();
        connection.send(&request.clone().header("X-Consul-Token", &token));
        wait("the response arrives", || {
            connection.poll_responses();
            contains(&connection.received_text(), &[expected])
        });
    }
}

#[test]
#[ignore = "slow; run .ci/run"]
fn a_client_may_open_all_its_connections_before_it_sends_its_token() {
    allow_many_files();
    let server = Machine::new("server-1").initialized();
    let open = |_| RawConnection::open(Ipv4Addr::new(127, 250, 0, 1), server.http(), HttpVersion::Http1).unwrap();
    let mut connections: Vec<_> = (0..700).map(open).collect();
    hold("no connection is closed", 2, || {
        ensure!(!connections.iter_mut().any(|connection| connection.poll_responses().1), "one was closed");
        Ok(())
    });
    let request = Request::new("GET", "/v1/status/leader").header("X-Consul-Token", &server.management_token());
    connections.iter_mut().for_each(|connection| connection.send(&request));
    wait("all are served", || {
        let served: usize = connections.iter_mut().map(|connection| connection.poll_responses().0).sum();
        ensure!(served == 700, "{served} were served");
        Ok(())
    });
}

#[test]
fn unauthenticated_connections_displace_no_client_with_a_token() {
    allow_many_files();
    let server = Machine::new("server-1").initialized();
    let token = server.management_token();
    let mut reader = Watchers::open(&server, &server, Ipv4Addr::new(127, 251, 0, 1), HttpVersion::Http1, 1, &token);
    wait_for_queries(&server, 1);

    let crowd = (0..40)
        .map(|host| Watchers::open(&server, &server, Ipv4Addr::new(127, 250, 0, host), HttpVersion::Http1, 20, ""));
    let mut crowd: Vec<_> = crowd.collect();
    wait("the oldest strangers are disconnected", || {
        let closed: usize = crowd.iter_mut().map(|watchers| watchers.ended().1).sum();
        ensure!(closed >= 800 - 512, "{closed} connections were closed");
        Ok(())
    });
    let mut newcomer = Watchers::open(&server, &server, Ipv4Addr::new(127, 251, 0, 2), HttpVersion::Http1, 1, &token);
    wait_for_queries(&server, 2 + 511);
    assert_eq!((reader.ended(), newcomer.ended()), ((0, 0), (0, 0)));
}
