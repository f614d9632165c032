//! The error of a connection attempt. Callers outside this crate see it as a [`CallError`].

use rustls::AlertDescription;
use tribune_core::CallError;

use crate::tls::error::describe_alert;

/// A failure to connect to another node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum ConnectError {
    /// The peer responded to the handshake with something other than TLS.
    WithoutTls,
    /// The peer sent an alert, usually because it does not accept this node's certificate.
    RefusedByPeer(AlertDescription),
    Other(CallError),
}

impl From<CallError> for ConnectError {
    fn from(error: CallError) -> Self {
        Self::Other(error)
    }
}

impl From<ConnectError> for CallError {
    fn from(error: ConnectError) -> Self {
        match error {
            ConnectError::WithoutTls => {
                let reason = "the peer does not use TLS: configure its certificates, or use another port; if this \
                              agent's certificate is meant only for HTTPS, move its TLS keys, such as ca_file, to the \
                              block tls.https";
                Self::Refused(reason.to_owned())
            }
            ConnectError::RefusedByPeer(alert) => {
                Self::Refused(format!("the peer rejected the connection ({alert:?}): {}", describe_alert(alert)))
            }
            ConnectError::Other(error) => error,
        }
    }
}
