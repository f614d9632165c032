//! The client side of an exchange: one request to another member over a stream, and its response.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::timeout;

use crate::blocking::run_off_runtime;
use crate::crypto::GossipCrypto;
use crate::transport::GossipTransport;
use crate::wire::{GossipRequest, GossipResponse, decode_message, encode_message};

/// Encrypts and sends requests, and decrypts the responses.
#[derive(Clone)]
pub(crate) struct StreamClient {
    pub(crate) transport: Arc<dyn GossipTransport>,
    pub(crate) crypto: Arc<GossipCrypto>,
}

impl StreamClient {
    /// Sends a request and waits for the response. The error is a human-readable message that does not name the peer.
    pub(crate) async fn send_request(
        &self,
        to: SocketAddr,
        request: &GossipRequest,
        wait: Duration,
    ) -> Result<GossipResponse, String> {
        let (frame, nonce) = match request {
            GossipRequest::Keyring { .. } => self.crypto.seal_keyring_request(&encode_message(request)),
            _ => self.crypto.seal_request(&encode_message(request)),
        };
        metrics::counter!("memberlist.tcp.sent", "network" => "lan").increment(frame.len() as u64);

        let response = match timeout(wait, self.transport.send_request(to, frame)).await {
            Ok(response) => response.map_err(|error| error.reason().to_owned())?,
            Err(_) => return Err(format!("no response within {wait:?}")),
        };
        let length = response.len();
        metrics::counter!("memberlist.tcp.received", "network" => "lan").increment(length as u64);

        let crypto = self.crypto.clone();
        let read = move || crypto.open_response(nonce, &response).map(|body| decode_message(&body));
        let Some(read) = run_off_runtime(length, read).await else {
            return Err("this agent is stopping".into());
        };
        match read.map_err(|refusal| refusal.to_string())? {
            Some(GossipResponse::Refused(reason)) => Err(reason),
            Some(response) => Ok(response),
            None => Err("failed to decode the response: the peer uses another protocol version".into()),
        }
    }
}
