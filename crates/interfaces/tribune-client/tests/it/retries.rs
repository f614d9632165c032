//! Retry behavior of reads and writes.

use std::net::SocketAddr;
use std::time::Duration;

use axum::extract::ConnectInfo;
use bytes::Bytes;
use tribune_client::agent::ServiceDefinition;
use tribune_client::circuit_breaker::BreakerThresholds;
use tribune_client::{AttemptFailure, Client, Config, Error, InProcessAgent, catalog};

use crate::fake_agent::{FakeAgent, Reply, client, config, refusing_address};

fn names(reply: &str) -> Reply {
    Reply::Json(7, reply.to_owned())
}

fn web() -> ServiceDefinition {
    ServiceDefinition { name: "web".into(), ..ServiceDefinition::default() }
}

#[tokio::test]
async fn read_is_retried_after_errors() {
    let server = FakeAgent::start(|number, _| match number {
        0 => Reply::Status(500, "disk on fire"),
        1 => Reply::Status(500, "rpc error making call: No cluster leader"),
        2 => Reply::Break,
        _ => names(r#"["dc1"]"#),
    })
    .await;
    let response = server.client().query(&catalog::datacenters()).await.unwrap();
    assert_eq!(response.require_fresh().unwrap(), ["dc1"]);
    assert_eq!(server.request_count(), 4);
}

#[tokio::test]
async fn exhausted_retries_report_the_attempt_count() {
    let server = FakeAgent::start(|_, _| Reply::Status(500, "disk on fire")).await;
    let error = server.client().query(&catalog::datacenters()).await.unwrap_err();
    assert_eq!(error.to_string(), "failed after 4 attempts: unexpected response code: 500 (disk on fire)");
    assert_eq!(server.request_count(), 4);
}

#[tokio::test]
async fn rejected_request_is_not_retried() {
    let server = FakeAgent::start(|_, _| Reply::Status(403, "Permission denied")).await;
    let error = server.client().query(&catalog::datacenters()).await.unwrap_err();
    assert_eq!(error, Error::Refused { status: 403, message: "Permission denied".into() });
    assert_eq!(server.request_count(), 1);
}

#[tokio::test]
async fn write_is_retried_if_it_was_not_applied() {
    let server = FakeAgent::start(|number, _| match number {
        0 => Reply::Status(500, "No cluster leader"),
        1 => Reply::Status(429, "Your IP is issuing too many concurrent connections"),
        _ => Reply::Status(200, ""),
    })
    .await;
    server.client().register_service(&web()).await.unwrap();
    assert_eq!(server.request_count(), 3);
}

#[tokio::test]
async fn write_with_unknown_outcome_is_not_retried() {
    for silent in [true, false] {
        let server = FakeAgent::start(move |_, _| if silent { Reply::Silence } else { Reply::Break }).await;
        let other = FakeAgent::start(|_, _| Reply::Status(200, "")).await;
        let request_timeout = if silent { Duration::from_secs(3) } else { Config::default().request_timeout };
        let config = Config { request_timeout, ..config(&[&server.address, &other.address]) };
        let error = Client::new(config).unwrap().register_service(&web()).await.unwrap_err();
        assert!(matches!(error, Error::OutcomeUnknown(_)), "{error:?}");
        assert_eq!((server.request_count(), other.request_count()), (1, 0));
    }
}

#[tokio::test]
async fn breaker_opens_after_repeated_failures_and_recovers() {
    let server = FakeAgent::start(|number, _| match number {
        0..3 => Reply::Status(503, "starting"),
        _ => names("[]"),
    })
    .await;
    let cool_down = Duration::from_secs(4);
    let breaker = BreakerThresholds { failures_max: 3, cool_down, probes: 1 };
    let client = Client::new(Config { breaker, ..config(&[&server.address]) }).unwrap();
    let error = client.query(&catalog::datacenters()).await.unwrap_err();
    let Error::Unavailable { last: AttemptFailure::CircuitOpen { retry_in }, .. } = error else { panic!("{error:?}") };
    assert!(retry_in <= cool_down);
    assert_eq!(server.request_count(), 3, "an open breaker lets nothing through");
    tokio::time::sleep(retry_in).await;
    assert!(client.query(&catalog::datacenters()).await.is_ok());
}

#[tokio::test]
async fn refused_connection_is_a_connect_error() {
    let (address, _held) = refusing_address();
    let error = client(&[&address]).register_service(&web()).await.unwrap_err();
    let Error::Unavailable { attempts: 4, last: AttemptFailure::Connect { reason, .. } } = error else {
        panic!("{error:?}")
    };
    assert!(reason.contains("refused"), "{reason}");
}

#[tokio::test(start_paused = true)]
async fn a_slow_agent_is_awaited_while_it_responds_to_pings() {
    let request_timeout = Duration::from_secs(2);
    let succeeds = async |responds_to_pings: bool| {
        let agent = InProcessAgent::new(move |request: http::Request<Bytes>| async move {
            let response = http::Response::builder();
            if request.uri().path() != "/v1/agent/version" {
                tokio::time::sleep(request_timeout * 3 / 2).await;
                return response.body(Bytes::from_static(b"{}")).unwrap();
            }
            if !responds_to_pings {
                std::future::pending::<()>().await;
            }
            response.status(404).body(Bytes::new()).unwrap()
        });
        let config = Config {
            request_timeout,
            slow_response_max: Duration::from_secs(60),
            retry: tribune_client::retry::RetryPolicy::without_retries(),
            ..Config::default()
        };
        Client::in_process(agent, config).unwrap().query(&catalog::services()).await.is_ok()
    };
    assert_eq!(tokio::join!(succeeds(true), succeeds(false)), (true, false));
}

#[tokio::test]
async fn a_connection_is_not_reused_when_an_agent_may_be_closing_it() {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string().parse().unwrap();
    let echo_peer = async |ConnectInfo(peer): ConnectInfo<SocketAddr>| format!("[\"{peer}\"]");
    let service = axum::Router::new().fallback(echo_peer).into_make_service_with_connect_info::<SocketAddr>();
    let server = tokio::spawn(axum::serve(listener, service).into_future());
    let client = client(&[&address]);
    let first = client.query(&catalog::datacenters()).await.unwrap().value;

    tokio::time::pause();
    tokio::time::advance(Duration::from_secs(9)).await;
    tokio::time::resume();
    assert_ne!(client.query(&catalog::datacenters()).await.unwrap().value, first);
    server.abort();
}
