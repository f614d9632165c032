//! Clients without a token fill a client agent's fair share with xDS and Nacos subscriptions, from many addresses.

use std::net::SocketAddr;
use std::ops::Range;

use anyhow::{Result, bail, ensure};
use futures::future::select_all;
use serde_json::json;
use tokio::net::{TcpSocket, TcpStream};
use tokio::runtime::Runtime;
use tokio::time::timeout;
use tribune_integration::nacos::{NacosConnection, PORT};
use tribune_integration::{Federation, Member, Request, long_election_timeout};

use crate::LIMIT;
use crate::fixtures::nacos::retry;
use crate::fixtures::nacos_grpc::GrpcClient;
use crate::fixtures::secured::start_secured;

const XDS_PORT: u16 = 8510;
/// The last bytes of the attackers' addresses.
const ATTACKERS: Range<u8> = 2..18;
/// The capacity of a client agent's share.
const SHARE: usize = 12_288;
const READ_ALL: &str = r#"node_prefix "" { policy = "read" } service_prefix "" { policy = "read" }"#;

#[test]
#[ignore = "slow; run .ci/suite resilience"]
fn anonymous_xds_streams_yield_to_a_token() {
    let (federation, token) = start();
    let agent = federation.dc(0).node(1);
    let xds = SocketAddr::new(agent.http().ip(), XDS_PORT);
    let runtime = Runtime::new().unwrap();
    let names_each = SHARE / ATTACKERS.len();
    let names = |prefix: String, count| (0..count).map(|number| format!("{prefix}-{number}")).collect();
    // A token that the agent has never seen counts as none while its only server is too slow to respond.
    runtime.block_on(watch_xds(1, xds, token.clone(), vec!["web".to_owned()], 1)).unwrap();
    let wait_for_watches = |count: usize| {
        retry(|| {
            let stats = agent.json("/v1/agent/self")?["Stats"]["xds"].take();
            ensure!(stats["watches"] == json!(count.to_string()), "{stats}");
            Ok(())
        });
    };
    wait_for_watches(0);
    let attack = |host| runtime.spawn(watch_xds(host, xds, "".into(), names(format!("a{host}"), names_each), u32::MAX));
    let attackers: Vec<_> = ATTACKERS.map(attack).collect();
    wait_for_watches(SHARE);

    runtime.block_on(async {
        let first_response = |token| timeout(LIMIT, watch_xds(2, xds, token, names("web".into(), names_each), 1));
        for (token, status) in [("", 8), ("invented", 7)] {
            let error = first_response(token.to_owned()).await.unwrap().unwrap_err().to_string();
            // The check of an invented token may time out, after which it counts as no token.
            assert!([status, 8].iter().any(|it| error.contains(&format!(r#""grpc-status": "{it}""#))), "{error}");
        }
        first_response(token).await.unwrap().unwrap();
        let (evicted, ..) = timeout(LIMIT, select_all(attackers)).await.unwrap();
        let error = evicted.unwrap().unwrap_err().to_string();
        assert!(error.contains(r#""grpc-status": "8""#), "{error}");
    });
}

#[test]
#[ignore = "slow; run .ci/suite resilience"]
fn anonymous_nacos_subscriptions_yield_to_a_token() {
    let (federation, token) = start();
    let agent = federation.dc(0).node(1);
    let template = json!({"Template": {"Type": "name_prefix_match"}, "Service": {"Service": "consul"}});
    for prefix in ["first", "second"] {
        let mut query = template.clone();
        query["Name"] = prefix.into();
        assert_eq!(Request::new("POST", "/v1/query").body(query.to_string()).send(agent.http()).unwrap().status, 200);
    }
    let grpc = SocketAddr::new(agent.http().ip(), PORT + 1000);
    let runtime = Runtime::new().unwrap();
    let open = |host| runtime.block_on(async { NacosConnection::over(connect(host, grpc).await?).await }).unwrap();
    let attackers: Vec<_> = ATTACKERS.map(|host| GrpcClient::over(open(host), "").unwrap()).collect();
    // Queries fill the share fastest, and services take the rest.
    for suffix in [".query.consul", ""] {
        std::thread::scope(|scope| {
            for (host, attacker) in ATTACKERS.zip(&attackers) {
                let is_refused = move |number: usize| {
                    let fields = json!({"serviceName": format!("a{host}-{number}{suffix}"), "subscribe": true});
                    attacker.call("SubscribeServiceRequest", fields).to_string().contains("too many watches")
                };
                scope.spawn(move || assert!((0..SHARE).any(is_refused)));
            }
        });
    }
    let client = GrpcClient::connect(agent, &token);
    for number in 0..20 {
        client.succeed("ServiceQueryRequest", json!({"serviceName": format!("polled{number}")}));
        client.subscribe(&format!("pushed{number}"));
        client.succeed("ServiceListRequest", json!({}));
        for prefix in ["first", "second"] {
            client.subscribe(&format!("{prefix}{number}.query.consul"));
        }
    }
}

/// Starts a server and a client agent, and returns a token that can read the catalog.
fn start() -> (Federation, String) {
    let member = Member::new("dc1", 1, 1).configured(&json!({"ports": {"nacos": PORT, "xds": XDS_PORT}}));
    let federation = start_secured(vec![member], &long_election_timeout()["performance"]);
    let token = federation.dc(0).node(0).token("reader", READ_ALL).unwrap();
    (federation, token)
}

async fn connect(host: u8, to: SocketAddr) -> Result<TcpStream> {
    let socket = TcpSocket::new_v4()?;
    socket.bind(SocketAddr::from(([127, 0, 0, host], 0)))?;
    Ok(socket.connect(to).await?)
}

/// Subscribes to assignments and reads this many frames. Fails with the trailers if the stream ends before.
async fn watch_xds(host: u8, to: SocketAddr, token: String, names: Vec<String>, frames: u32) -> Result<()> {
    let (requests, connection) = h2::client::handshake(connect(host, to).await?).await?;
    let mut driver = tokio::task::JoinSet::new();
    driver.spawn(connection);
    let url = "http://localhost/envoy.service.discovery.v3.AggregatedDiscoveryService/StreamAggregatedResources";
    let request = http::Request::post(url).header("content-type", "application/grpc").header("x-consul-token", token);
    let (response, mut sender) = requests.ready().await?.send_request(request.body(())?, false)?;

    let field = |number: u8, text: &str| [&[(number << 3) | 2, text.len() as u8][..], text.as_bytes()].concat();
    let mut message = field(4, "type.googleapis.com/envoy.config.endpoint.v3.ClusterLoadAssignment");
    message.extend(names.iter().flat_map(|name| field(3, name)));
    sender.send_data([&[0][..], &(message.len() as u32).to_be_bytes(), &message].concat().into(), false)?;

    let mut body = response.await?.into_body();
    for _ in 0..frames {
        let Some(data) = body.data().await else {
            let trailers = body.trailers().await?;
            bail!("the stream ended: {trailers:?}");
        };
        body.flow_control().release_capacity(data?.len())?;
    }
    Ok(())
}
