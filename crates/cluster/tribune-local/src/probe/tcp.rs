//! TCP checks: open a connection and optionally complete a TLS handshake.

use tribune_core::CheckDefinition;

use super::ProbeResult;
use super::dial::Dialer;
use super::tls::ProbeTls;

pub(super) async fn probe(definition: &CheckDefinition, dialer: &Dialer, tls: &ProbeTls) -> ProbeResult {
    let address = definition.tcp.as_str();
    let stream = match dialer.connect(address).await {
        Ok(stream) => stream,
        Err(error) => return ProbeResult::critical(format!("TCP connect {address}: {error}")),
    };
    if definition.tcp_use_tls
        && let Err(error) = tls.connect(stream, definition, address, &[]).await
    {
        return ProbeResult::critical(format!("TCP connect {address}: TLS handshake: {error}"));
    }
    ProbeResult::passing(format!("TCP connect {address}: Success"))
}
