//! The fixed limits for an address that has shown no valid token, and the clients that they must spare.
//!
//! `resilience::request_memory` measures what requests hold within these limits.

use std::net::Ipv4Addr;

use anyhow::ensure;
use serde_json::json;
use tribune_integration::agent::{READ_ALL, contains};
use tribune_integration::machine::Machine;
use tribune_integration::step::{hold, step, wait};
use tribune_integration::{HttpVersion, RawConnection, Request};

use crate::fixtures::strangers::{
    REFUSAL, STRANGER_REQUESTS_MAX, VERSIONS, Watchers, allow_many_files, wait_for_queries,
};

#[test]
#[ignore = "slow; run .ci/run"]
fn only_unauthenticated_addresses_are_limited_to_few_requests() {
    allow_many_files();
    let server = Machine::new("server-1").initialized();
    let client = Machine::new("web1").joined(&server.invite("-client"));
    let mut addresses = (1..).map(|number| Ipv4Addr::new(127, 250, 0, number));
    let mut next_address = || addresses.next().unwrap();

    for (number, machine) in [&server, &client].into_iter().enumerate() {
        for version in VERSIONS {
            // An unknown token is rejected at once, so only the anonymous one can wait.
            let address = next_address();
            let mut strangers = Watchers::open(&server, machine, address, version, 100, "");
            wait("the excess is refused", || {
                let (refused, _) = strangers.ended();
                ensure!(refused == 100 - STRANGER_REQUESTS_MAX, "{refused} of 100 requests were refused");
                contains(&strangers.0.iter().map(RawConnection::received_text).collect::<String>(), &[REFUSAL])
            });
            let mut late = Watchers::open(&server, machine, address, version, 1, "made-up");
            wait("a made-up token does not help", || {
                late.ended();
                let (ended, _) = strangers.ended();
                ensure!(ended == 101 - STRANGER_REQUESTS_MAX, "{ended} requests have ended");
                contains(&late.0[0].received_text(), &["ACL not found"])
            });

            // More connections than all strangers get, from the same address, before the token has been resolved.
            let reader =
                step("create a token", || server.operator().create_token(&format!("r{number}-{version:?}"), READ_ALL));
            let mut readers = Watchers::open(&server, machine, address, version, 600, &reader.secret);
            wait_for_queries(&server, STRANGER_REQUESTS_MAX - 1 + 600);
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
#[ignore = "slow; run .ci/run"]
fn a_client_may_open_all_its_connections_before_it_sends_its_token() {
    allow_many_files();
    let server = Machine::new("server-1").initialized();
    let open = |_| RawConnection::open(Ipv4Addr::new(127, 250, 0, 1), server.http(), HttpVersion::Http1).unwrap();
    let mut connections: Vec<_> = (0..700).map(open).collect();
    hold("no connection is closed", 2, || {
        ensure!(!connections.iter_mut().any(|connection| connection.poll_responses().is_closed), "one was closed");
        Ok(())
    });
    let request = Request::new("GET", "/v1/status/leader").header("X-Consul-Token", &server.management_token());
    connections.iter_mut().for_each(|connection| connection.send(&request));
    wait("all are served", || {
        let served: usize = connections.iter_mut().map(|connection| connection.poll_responses().count).sum();
        ensure!(served == 700, "{served} were served");
        Ok(())
    });
}
