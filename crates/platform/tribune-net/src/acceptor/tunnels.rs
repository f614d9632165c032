//! The accepted connections that carry no requests from their peer: reverse tunnels, and those for which this server is a
//! proxy.

use tokio_rustls::server::TlsStream;
use tracing::debug;

use super::{ConnectedClient, ConnectionServer};
use crate::call::run_reverse_connection;
use crate::connection_end::ConnectionEnd;
use crate::connection_limiter::ConnectionPermit;
use crate::listener::AcceptedStream;

impl ConnectionServer {
    /// Runs a reverse tunnel, on which requests flow to the side that opened it.
    pub(super) async fn serve_reverse(
        &self,
        stream: TlsStream<AcceptedStream>,
        caller: ConnectedClient,
        mut permit: ConnectionPermit,
    ) {
        let ConnectedClient { address: client, identity, credential, .. } = caller;
        let (Some(identity), Some(credential), Some(transport)) = (identity, credential, &self.reverse_transport)
        else {
            return self.handshake_log.log_refusal(client, "the reverse tunnel's certificate does not identify a node");
        };
        if !self.identify(&mut permit, client, Some(&identity)) {
            return;
        }
        // Mark the connection as active, although the peer sends no requests on it.
        let _in_use = permit.activity.start_request();
        let mut stopped = self.stopped.clone();
        let enough = async move {
            let _is_stopped = stopped.wait_for(|stopped| *stopped).await.is_ok();
        };
        let ping_interval = self.limits.keep_alive_interval;
        let tunnel = run_reverse_connection(stream, identity, &credential, client, transport, ping_interval, enough);
        let ended = tokio::select! {
            ended = Box::pin(tunnel) => ended,
            // An evicted tunnel no longer counts, so it must not wait for a response that its peer withholds.
            () = permit.activity.wait_for_close() => return ConnectionEnd::Evicted.log(client),
        };
        if let Err(error) = ended {
            debug!(%client, %error, "reverse tunnel failed");
        }
    }

    /// Passes a connection on to the server that its peer names.
    pub(super) async fn serve_proxy(
        &self,
        stream: TlsStream<AcceptedStream>,
        caller: ConnectedClient,
        mut permit: ConnectionPermit,
    ) {
        let Some(policy) = &self.proxy else { return };
        if !self.identify(&mut permit, caller.address, caller.identity.as_ref()) {
            return;
        }
        let _in_use = permit.activity.start_request();
        tokio::select! {
            result = policy.serve(stream, caller.identity.as_ref()) => {
                debug!(client = %caller.address, ?result, "ended a connection for another server");
            }
            () = self.wait_until_over(None, None, &permit) => {}
        }
    }
}
