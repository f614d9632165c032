//! An echo on the gossip port, with which a host that has no key yet finds out whether UDP gets through.
//!
//! A response is as long as its request and is no request itself, so a forged sender causes neither amplification nor a
//! loop.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use tokio::net::UdpSocket;
use tokio::time::timeout;

const REQUEST: &[u8] = b"tribune echo?";
const RESPONSE: &[u8] = b"tribune echo!";

/// Delay before a request is sent again.
const RESEND_INTERVAL: Duration = Duration::from_millis(250);

/// Returns the response to a packet, if it requests an echo.
pub fn echo_response(packet: &[u8]) -> Option<&'static [u8]> {
    (packet == REQUEST).then_some(RESPONSE)
}

/// Requests echoes from a new socket at `from` until one arrives. The caller limits the time.
pub async fn request_echo(from: SocketAddr, to: SocketAddr) -> io::Result<()> {
    // Not connected, because a host with several addresses may respond from another one.
    let socket = UdpSocket::bind(from).await?;
    let mut buffer = [0; RESPONSE.len()];
    loop {
        socket.send_to(REQUEST, to).await?;
        if let Ok(received) = timeout(RESEND_INTERVAL, socket.recv_from(&mut buffer)).await {
            let (length, _) = received?;
            if buffer[..length] == *RESPONSE {
                return Ok(());
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_echo_neither_amplifies_nor_loops() {
        let response = echo_response(REQUEST).unwrap();
        assert_eq!(response.len(), REQUEST.len());
        assert_eq!(echo_response(response), None);
    }
}
