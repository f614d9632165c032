//! The fixed limits for an address that has shown no valid token, and the clients that they must spare.
//!
//! `resilience::request_memory` measures what requests hold within these limits.

use std::net::{Ipv4Addr, SocketAddr};

use anyhow::ensure;
use serde_json::json;
use tokio::net::TcpSocket;
use tribune_integration::agent::contains;
use tribune_integration::machine::Machine;
use tribune_integration::nacos::{self, NacosConnection};
use tribune_integration::step::{step, wait};
use tribune_integration::{HttpVersion, RawConnection, Request};

use crate::fixtures::jwt::{KEY, PROOF};
use crate::fixtures::strangers::{
    REFUSAL, STRANGER_REQUESTS_MAX, VERSIONS, Watchers, allow_many_files, wait_for_queries,
};
use crate::fixtures::tls_client::block_on;

/// Sends a request over HTTP/1.1, and waits for a response with these parts.
fn check_response(from: Ipv4Addr, to: SocketAddr, request: &Request, expected: &[&str]) {
    let mut connection = RawConnection::open(from, to, HttpVersion::Http1).unwrap();
    connection.send(request);
    wait("the response arrives", || {
        ensure!(connection.poll_responses().is_closed, "the connection is open");
        Ok(())
    });
    step(&format!("{:.40} from {from}", request.target), || contains(&connection.received_text(), expected));
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs several loopback addresses")]
fn watches_without_a_token_yield_to_logins_and_probes() {
    let server = Machine::new("server-1").initialized();
    let login = Request::new("POST", "/v1/acl/login").body(r#"{"AuthMethod": "missing", "BearerToken": "x"}"#);
    let cases = [
        (Request::new("GET", "/v1/tribune/live"), "200 OK"),
        (Request::new("GET", "/v1/status/leader"), "200 OK"),
        (login.clone(), "403 Forbidden"),
    ];
    let mut addresses = (1..).map(|number| Ipv4Addr::new(127, 250, 0, number));
    for version in VERSIONS {
        for (request, expected) in &cases {
            let address = addresses.next().unwrap();
            let mut slow_login = RawConnection::open(address, server.http(), HttpVersion::Http1).unwrap();
            slow_login.send_unfinished(&login);
            let mut watchers = Watchers::open(&server, &server, address, version, 40, "");
            let mut wait_until_ended = |expected: usize| {
                wait("the excess has ended", || {
                    let (ended, _) = watchers.ended();
                    ensure!(ended == expected, "{ended} watches have ended instead of {expected}");
                    Ok(())
                })
            };
            wait_until_ended(41 - STRANGER_REQUESTS_MAX);
            check_response(address, server.http(), request, &[expected]);
            wait_until_ended(42 - STRANGER_REQUESTS_MAX);
            assert!(slow_login.poll_responses().is_pending(), "the oldest request is no watch");
        }
    }

    // Without a watch, the oldest request is ended. It still waits for its body, so it is safe to repeat.
    let address = addresses.next().unwrap();
    let mut logins = Watchers(Vec::new());
    for _ in 0..=STRANGER_REQUESTS_MAX {
        logins.0.push(RawConnection::open(address, server.http(), HttpVersion::Http1).unwrap());
        logins.0.last_mut().unwrap().send_unfinished(&login);
    }
    wait("one login is ended", || {
        logins.ended();
        contains(&logins.0.iter().map(RawConnection::received_text).collect::<String>(), &["429", REFUSAL])
    });
    check_response(address, server.http(), &cases[0].0, &["200 OK"]);
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs several loopback addresses")]
fn each_of_many_logins_at_once_gets_its_token() {
    const LOGINS: usize = 100;
    let server = Machine::new("server-1").initialized();
    let client = Machine::new("web1").joined(&server.invite("-client"));
    step("create an auth method", || {
        let config = json!({"JWTValidationPubKeys": [KEY.replace(r"\n", "\n")], "BoundAudiences": ["tribune"]});
        server.operator().ok("PUT", "/v1/acl/auth-method", &json!({"Name": "j", "Type": "jwt", "Config": config}))?;
        let rule = json!({"AuthMethod": "j", "BindType": "service", "BindName": "web"});
        server.operator().ok("PUT", "/v1/acl/binding-rule", &rule)
    });

    let login =
        Request::new("POST", "/v1/acl/login").body(json!({"AuthMethod": "j", "BearerToken": PROOF}).to_string());
    for machine in [&server, &client] {
        let open = |_| RawConnection::open(Ipv4Addr::new(127, 250, 0, 1), machine.http(), HttpVersion::Http1).unwrap();
        let mut logins = Watchers((0..LOGINS).map(open).collect());
        logins.0.iter_mut().for_each(|connection| connection.send(&login));
        wait("all logins have ended", || {
            ensure!(logins.ended().1 == LOGINS);
            Ok(())
        });
        for connection in &logins.0 {
            step("the login has a token", || contains(&connection.received_text(), &["200 OK", "SecretID"]));
        }
    }
    let tokens = step("list the tokens", || server.operator().get("/v1/acl/tokens?authmethod=j")?.json());
    assert_eq!(tokens.as_array().map(Vec::len), Some(2 * LOGINS));
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs several loopback addresses")]
fn the_first_nacos_request_may_be_large_wherever_its_token_is() {
    let server = Machine::new("server-1").configured(&json!({"ports": {"nacos": nacos::PORT}})).initialized();
    let port = SocketAddr::new(server.http().ip(), nacos::PORT);
    let content = "x".repeat(200_000);
    let form = format!("dataId=a&group=g&content={content}");
    let publish = |query: &str| Request::new("POST", &format!("/nacos/v1/cs/configs?{query}"));
    let mut addresses = (1..).map(|number| Ipv4Addr::new(127, 250, 0, number));
    for (token, is_valid) in [(server.management_token(), true), ("made-up".to_owned(), false)] {
        for request in [
            publish(&format!("accessToken={token}")).body(form.clone()),
            publish(&format!("accessToken={token}&{}", &form[..10_000])),
            publish("").header("accessToken", &token).body(form.clone()),
            publish("").body(format!("{form}&accessToken={token}")),
        ] {
            let expected = if is_valid { ["200 OK", "true"] } else { ["403 Forbidden", "a valid token"] };
            check_response(addresses.next().unwrap(), port, &request, &expected);
        }

        let from = addresses.next().unwrap();
        let reply = block_on(Box::pin(async {
            let socket = TcpSocket::new_v4()?;
            socket.bind((from, 0).into())?;
            let connection =
                NacosConnection::over(socket.connect((port.ip(), port.port() + 1000).into()).await?).await?;
            let _pushes = connection.open_stream().await?;
            let fields = json!({"dataId": "a", "group": "g", "content": content});
            Ok(connection.call("ConfigPublishRequest", &token, &fields).await?.fields()?["success"].take())
        }));
        let expected = if is_valid { "Ok(Bool(true))" } else { "grpc-status" };
        step("publish over gRPC", || contains(&format!("{reply:?}"), &[expected]));
    }

    let oversized = publish("").body(format!("{}&accessToken={}", form.repeat(6), server.management_token()));
    check_response(addresses.next().unwrap(), port, &oversized, &["needs a valid token"]);
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs several loopback addresses")]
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
#[cfg_attr(not(target_os = "linux"), ignore = "needs several loopback addresses")]
fn a_long_url_needs_a_token_but_the_headers_of_a_proxy_do_not() {
    let server = Machine::new("server-1").initialized();
    let mut proxied = Request::new("GET", "/v1/status/leader").header("Cookie", &"c".repeat(8000));
    proxied = proxied.header("X-Forwarded-Access-Token", &"j".repeat(4000));
    for number in 0..40 {
        proxied = proxied.header(&format!("X-Proxy-{number}"), "value");
    }
    check_response(Ipv4Addr::new(127, 250, 0, 1), server.http(), &proxied, &["200 OK"]);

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
#[cfg_attr(not(target_os = "linux"), ignore = "needs several loopback addresses")]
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
