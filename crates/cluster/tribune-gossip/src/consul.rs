//! Detection of Consul agents. They use the same ports and run alongside Tribune agents during a migration, but the
//! protocols are incompatible.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;

/// The peer is a Consul agent.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error(
    "the peer is a Consul agent, which cannot share a pool with Tribune agents: replace it with Tribune, or join \
     only Tribune agents and give them separate ports"
)]
pub struct ConsulAgentFound;

/// A request that a Consul agent responds to for any sender: a ping with a sequence number and an empty node name.
const PING: &[u8] = b"\x00\x82\xa5SeqNo\x01\xa4Node\xa0";

/// First bytes of Consul messages: ack, push-pull state, compressed, encrypted, error and label.
const MESSAGE_TYPES: [u8; 6] = [2, 6, 9, 10, 13, 244];

/// Timeout for the ping response.
const PING_TIMEOUT: Duration = Duration::from_secs(1);

/// Returns whether a frame's length prefix is invalid in our protocol and matches the start of a Consul message.
pub(crate) fn is_message(length: usize) -> bool {
    u32::try_from(length).is_ok_and(|length| MESSAGE_TYPES.contains(&length.to_be_bytes()[0]))
}

/// Returns whether the peer closed the connection without responding, as Consul does when it has no gossip key.
pub(crate) fn is_hang_up(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::UnexpectedEof | io::ErrorKind::ConnectionReset | io::ErrorKind::BrokenPipe)
}

/// Returns whether a Consul agent is listening for gossip at this address, by pinging it in Consul's protocol.
pub async fn is_consul_agent(address: SocketAddr) -> bool {
    let exchange = async {
        let mut stream = TcpStream::connect(address).await?;
        stream.write_all(PING).await?;
        stream.read_u8().await
    };
    matches!(timeout(PING_TIMEOUT, exchange).await, Ok(Ok(first)) if MESSAGE_TYPES.contains(&first))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use bytes::Bytes;
    use tokio::net::{TcpListener, UdpSocket};
    use tribune_core::CallError;

    use super::*;
    use crate::lan::LanTransport;
    use crate::transport::GossipTransport;

    /// Responds like Consul 1.8.7, with or without a gossip key.
    async fn serve_like_consul(listener: TcpListener, has_key: bool) {
        loop {
            let (mut stream, _) = listener.accept().await.unwrap();
            let mut request = [0; PING.len()];
            stream.read_exact(&mut request).await.unwrap();
            let response: &[u8] = match (has_key, request == PING) {
                (true, _) => b"\x0a\x00\x00\x00\x70\x01\x9c",
                (false, true) => b"\x09\x82\xa4Algo",
                (false, false) => b"",
            };
            stream.write_all(response).await.unwrap();
        }
    }

    #[tokio::test]
    async fn consul_agent_is_detected() {
        let transport = LanTransport(Arc::new(UdpSocket::bind("127.0.0.1:0").await.unwrap()));
        for has_key in [true, false] {
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let to = listener.local_addr().unwrap();
            let server = tokio::spawn(serve_like_consul(listener, has_key));
            let response = transport.send_request(to, Bytes::from_static(&[7; 64])).await;
            let Err(CallError::Unknown(reason)) = response else { panic!("{response:?}") };
            assert_eq!(reason, ConsulAgentFound.to_string(), "with a key: {has_key}");
            server.abort();
        }
    }

    #[test]
    fn own_frames_are_not_detected_as_consul() {
        for length in [0, 64, crate::lan::REQUEST_BYTES_MAX, crate::transport::EXCHANGE_BYTES_MAX] {
            assert!(!is_message(length), "{length}");
        }
        assert!(is_message(167_772_160));
    }
}
