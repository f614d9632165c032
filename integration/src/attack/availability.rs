//! Probes that check whether services other than plain HTTP and DNS over UDP remain available to a well-behaved client.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

use super::AttackTarget;
use crate::http::Request;

/// A service that does not respond within this time counts as unavailable.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);

/// A DNS query over TCP for the `consul` service.
const DNS_QUESTION: &[u8] = b"\0\x27\0\x01\x01\0\0\x01\0\0\0\0\0\0\x06consul\x07service\x06consul\0\0\x21\0\x01";
/// An invalid handshake that every server rejects with an alert.
const TLS_GARBAGE: &[u8] = b"\x16\x03\x01\0\x04\x01\0\0\0";
/// The connection preface of Tribune nodes, with empty settings.
const HTTP2_PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";
/// The connection preface of Consul nodes: the type byte of its second multiplexing protocol, and a ping.
const YAMUX_PING: &[u8] = b"\x04\0\x02\0\x01\0\0\0\0\0\0\0\x07";

/// A service that a well-behaved client probes during an attack.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AvailabilityProbe {
    /// DNS over TCP.
    DnsTcp,
    /// HTTPS.
    Https,
    /// The node-to-node port.
    Node,
    /// `PUT /v1/snapshot`.
    Restore,
}

impl AvailabilityProbe {
    /// Returns whether the service responds to a client at 127.0.0.1.
    pub fn succeeds(self, target: &AttackTarget) -> bool {
        match self {
            Self::DnsTcp => responds(target.dns, DNS_QUESTION),
            Self::Https => responds(target.https, TLS_GARBAGE),
            Self::Node => responds(target.node, HTTP2_PREFACE) || responds(target.node, YAMUX_PING),
            // The invalid archive causes an error, but not the 429 that means all restore slots are taken.
            Self::Restore => Request::new("PUT", "/v1/snapshot")
                .body("no archive")
                .send_within(target.http, RESPONSE_TIMEOUT)
                .is_ok_and(|response| response.status != 429),
        }
    }
}

/// Returns whether the server sends any byte in response to `greeting`.
fn responds(to: SocketAddr, greeting: &[u8]) -> bool {
    let exchange = || {
        let mut stream = TcpStream::connect_timeout(&to, RESPONSE_TIMEOUT)?;
        stream.set_read_timeout(Some(RESPONSE_TIMEOUT))?;
        stream.write_all(greeting)?;
        stream.read_exact(&mut [0])
    };
    exchange().is_ok()
}
