//! Verifies that the WAN port rejects gossip from a server that has a valid certificate but has not joined.

use std::net::SocketAddr;

use anyhow::{Result, bail};
use http::StatusCode;
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::rustls::pki_types::ServerName;
use tribune_integration::{
    CertificateAuthority, CertificateFiles, ClusterSettings, Program, TestCluster, long_election_timeout, skip,
};

use crate::fixtures::wan_connector::connector;

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs several loopback addresses")]
fn gossip_from_an_unjoined_datacenter_is_rejected_and_starts_no_pool() {
    if Program::under_test().is_consul() {
        return skip("its ports speak another protocol");
    }

    let authority = CertificateAuthority::create(&Program::under_test()).unwrap();
    let settings = ClusterSettings {
        servers: 1,
        federated: true,
        configuration: long_election_timeout(),
        ..ClusterSettings::default()
    };
    let locations = settings.locations().unwrap();
    let tls = authority.server("dc1").unwrap().configuration();
    let mut cluster = TestCluster::launch(settings, locations, &[tls]).unwrap();
    cluster.wait_formed().unwrap();

    let location = cluster.location(0);
    let wan = SocketAddr::from((location.host.address, location.ports.serf_wan));
    let unjoined = authority.server("dc2").unwrap();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    for path in ["/gossip/packet", "/gossip/exchange"] {
        let response = async { timeout(crate::LIMIT, Box::pin(post_empty(wan, &unjoined, path))).await };
        let status = runtime.block_on(response).unwrap().unwrap();
        assert_eq!(status, StatusCode::FORBIDDEN, "{path}\n{}", cluster.log_tails());
    }

    // A running pool labels its metrics with its network.
    let metrics = cluster.get(0, "/v1/agent/metrics").unwrap().json().unwrap().to_string();
    assert!(!metrics.contains(r#""network":"wan""#), "{metrics}");
}

/// Posts an empty body to a server of `dc1` over mTLS, and returns the status of the response.
async fn post_empty(to: SocketAddr, identity: &CertificateFiles, path: &str) -> Result<StatusCode> {
    let name = ServerName::try_from("server.dc1.consul")?;
    let stream = connector(identity)?.connect(name, TcpStream::connect(to).await?).await?;
    let (mut client, connection) = h2::client::handshake(stream).await?;

    let request = http::Request::post(format!("https://{to}{path}")).body(())?;
    let (response, _body) = client.send_request(request, true)?;
    tokio::select! {
        response = response => Ok(response?.status()),
        closed = connection => bail!("the connection closed without a response: {closed:?}"),
    }
}
