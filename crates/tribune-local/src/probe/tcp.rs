//! TCP checks: open a connection and optionally complete a TLS handshake.

use tokio::net::TcpStream;
use tribune_core::{CheckDefinition, fill_empty_host};

use super::ProbeResult;
use super::tls::{ProbeTls, host_of};

pub(super) async fn probe(definition: &CheckDefinition, tls: &ProbeTls) -> ProbeResult {
    let address = definition.tcp.as_str();
    let target = fill_empty_host(address);
    let stream = match TcpStream::connect(&*target).await {
        Ok(stream) => stream,
        Err(error) => return ProbeResult::critical(format!("TCP connect {address}: {error}")),
    };
    if definition.tcp_use_tls
        && let Err(error) = tls.connect(stream, definition, host_of(&target), &[]).await
    {
        return ProbeResult::critical(format!("TCP connect {address}: TLS handshake: {error}"));
    }
    ProbeResult::passing(format!("TCP connect {address}: Success"))
}
