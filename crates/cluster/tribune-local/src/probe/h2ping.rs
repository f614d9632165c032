//! HTTP/2 ping checks, and the connection that gRPC checks use as well.

use tribune_core::CheckDefinition;

use super::ProbeResult;
use super::dial::{Dialer, ProbeStream};
use super::tls::ProbeTls;

pub(super) async fn probe(definition: &CheckDefinition, dialer: &Dialer, tls: &ProbeTls) -> ProbeResult {
    let address = definition.h2ping.as_str();
    match send_ping(definition, dialer, tls).await {
        Ok(()) => ProbeResult::passing("HTTP2 ping was successful"),
        Err(error) => ProbeResult::critical(format!("HTTP2 ping {address}: {error}")),
    }
}

async fn send_ping(definition: &CheckDefinition, dialer: &Dialer, tls: &ProbeTls) -> Result<(), String> {
    let tls = definition.h2ping_use_tls.then_some(tls);
    let stream = connect_stream(&definition.h2ping, definition, dialer, tls).await?;
    let (_requests, mut connection) = h2::client::handshake(stream).await.map_err(|error| error.to_string())?;
    let mut pings = connection.ping_pong().ok_or("the connection does not support pings")?;
    tokio::select! {
        response = pings.ping(h2::Ping::opaque()) => response.map(|_| ()).map_err(|error| error.to_string()),
        ended = &mut connection => match ended {
            Ok(()) => Err("the connection was closed".into()),
            Err(error) => Err(error.to_string()),
        },
    }
}

/// Connects to `host:port` for HTTP/2, and completes the TLS handshake if there is one.
pub(super) async fn connect_stream(
    address: &str,
    definition: &CheckDefinition,
    dialer: &Dialer,
    tls: Option<&ProbeTls>,
) -> Result<Box<dyn ProbeStream>, String> {
    let stream = dialer.connect(address).await.map_err(|error| error.to_string())?;
    let Some(tls) = tls else { return Ok(Box::new(stream)) };
    let stream = tls.connect(stream, definition, address, &[b"h2"]).await?;
    Ok(stream)
}
