//! The client side of an exchange: one request to another member over a stream, and its response.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::timeout;

use crate::blocking::run_off_runtime;
use crate::crypto::{GossipCrypto, GossipRefusal};
use crate::transport::GossipTransport;
use crate::wire::{GossipRequest, GossipResponse, decode_message, encode_message};

/// Encrypts and sends requests, and decrypts the responses.
#[derive(Clone)]
pub(crate) struct StreamClient {
    pub(crate) transport: Arc<dyn GossipTransport>,
    pub(crate) crypto: Arc<GossipCrypto>,
}

/// Why an exchange has no response. The text does not name the peer.
#[derive(Debug, thiserror::Error)]
pub(crate) enum GossipExchangeError {
    /// An agent runs at the address but could not read the request, usually for lack of its key. Not authenticated.
    #[error("{0}")]
    Unreadable(String),
    #[error("{0}")]
    Failed(String),
}

impl StreamClient {
    /// Sends a request and waits for the response. The error is a human-readable message that does not name the peer.
    pub(crate) async fn send_request(
        &self,
        to: SocketAddr,
        request: &GossipRequest,
        wait: Duration,
    ) -> Result<GossipResponse, String> {
        self.exchange(to, request, wait).await.map_err(|error| error.to_string())
    }

    /// Like [`StreamClient::send_request`], for a caller that acts on the kind of error.
    pub(crate) async fn exchange(
        &self,
        to: SocketAddr,
        request: &GossipRequest,
        wait: Duration,
    ) -> Result<GossipResponse, GossipExchangeError> {
        use GossipExchangeError::{Failed, Unreadable};

        let (frame, nonce) = match request {
            GossipRequest::Keyring { .. } => self.crypto.seal_keyring_request(&encode_message(request)),
            _ => self.crypto.seal_request(&encode_message(request)),
        };
        metrics::counter!("memberlist.tcp.sent", "network" => "lan").increment(frame.len() as u64);

        let response = match timeout(wait, self.transport.send_request(to, frame)).await {
            Ok(response) => response.map_err(|error| Failed(error.reason().to_owned()))?,
            Err(_) => return Err(Failed(format!("no response within {wait:?}"))),
        };
        let length = response.len();
        metrics::counter!("memberlist.tcp.received", "network" => "lan").increment(length as u64);

        let crypto = self.crypto.clone();
        let read = move || crypto.open_response(nonce, &response).map(|body| decode_message(&body));
        let Some(read) = run_off_runtime(length, read).await else {
            return Err(Failed("this agent is stopping".into()));
        };
        match read {
            Ok(Some(GossipResponse::Refused(reason))) => Err(Failed(reason)),
            Ok(Some(response)) => Ok(response),
            Ok(None) => Err(Failed("failed to decode the response: the peer uses another protocol version".into())),
            Err(GossipRefusal::RefusedByOther(reason)) => Err(Unreadable(reason)),
            Err(refusal) => Err(Failed(refusal.to_string())),
        }
    }
}
