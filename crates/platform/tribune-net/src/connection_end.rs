//! The reasons for which an accepted connection closes, with their logs and metrics.

use std::net::IpAddr;

use tracing::debug;

use crate::connection_activity::ConnectionTimeout;
use crate::refusal_log::report_excess;

/// The reason a connection closed.
pub(crate) enum ConnectionEnd {
    Finished(std::io::Result<()>),
    TimedOut(ConnectionTimeout),
    /// The connection was evicted to make room for another client.
    Evicted,
    /// The client did not read its response in time.
    Stalled,
    /// A caller without a certificate did not close the connection when it was asked to.
    Overstayed,
}

impl ConnectionEnd {
    pub(crate) fn log(self, client: IpAddr) {
        match self {
            Self::Finished(Ok(())) | Self::TimedOut(ConnectionTimeout::Idle) => {}
            Self::Finished(Err(error)) => debug!(%client, %error, "connection closed with an error"),
            Self::TimedOut(ConnectionTimeout::SlowHeader) => {
                metrics::counter!("tribune.http.slow_headers").increment(1);
                debug!(%client, "closed connection: timed out reading request headers");
            }
            Self::Evicted => {
                metrics::counter!("tribune.http.connections_given_up").increment(1);
                debug!(%client, "evicted connection of the client with the most connections");
            }
            Self::Overstayed => report_excess(client, None, "closed its connection, which has no certificate"),
            Self::Stalled => {
                metrics::counter!("tribune.http.answers_not_taken").increment(1);
                debug!(%client, "closed connection: client did not read the response in time");
            }
        }
    }
}
