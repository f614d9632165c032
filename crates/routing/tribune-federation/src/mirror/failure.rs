//! Why the cache of a datacenter is not current, and why a read of it fails. Unless there is a remedy, clients
//! learn only that the datacenter is unreachable; the debug log has these reasons.

use tribune_core::CallError;
use tribune_rpc::forward::error::ForwardError;

/// Maximum length of a remembered error. Another datacenter chooses the text, and each read may log it.
const ERROR_CHARS_MAX: usize = 256;

/// The reason why the feed does not confirm the cache.
#[derive(Debug, Clone, thiserror::Error)]
pub(super) enum FeedLoss {
    #[error("the source has not responded yet")]
    NoResponseYet,
    #[error("the last call to the feed failed: {0}")]
    CallFailed(String),
    #[error("the responding server is behind the cache")]
    SourceBehind,
    #[error("the source has no leader")]
    SourceLeaderless,
    #[error("the source sent invalid data")]
    InvalidData,
    #[error("the cache differs from its source and is starting over")]
    Diverged,
    #[error("the copy of another server has overtaken the last response")]
    Superseded,
    #[error("the source denies its feed to this datacenter")]
    Denied,
    #[error("the list of services is too large")]
    Oversized,
}

/// The reason why the cache cannot answer a read.
#[derive(Debug, thiserror::Error)]
pub(super) enum MirrorReadError {
    #[error("the datacenter is unknown")]
    UnknownDatacenter,
    #[error("there is no route to the datacenter, and the data is not cached or older than max_stale")]
    NoRoute,
    #[error("the source did not deliver in time, and the data is not cached or older than max_stale")]
    NoResponse,
    #[error(
        "Permission denied: the other datacenter does not share its services with this one, because this one has not \
         been added, has not replicated ACLs yet, or has unrelated ACL data; run `tribune status` in both"
    )]
    Denied,
    #[error("the other datacenter has too many services and tags to cache; read it over HTTP without ?cached")]
    Oversized,
    #[error("the token may read only some nodes, and not all instances are cached; read the list without ?cached")]
    MissingInstances,
    #[error("the token may have lost rights that ACL replication has not delivered yet; run `tribune status`")]
    UnknownLag,
    #[error("the cache is disabled or partial, or the source responds without confirming it")]
    LeftToSource,
    #[error("the name is not in the cache, and stale data does not prove that it is absent")]
    UnconfirmedAbsence,
    #[error("the caller's token could not be resolved: {0}")]
    Token(CallError),
}

impl FeedLoss {
    pub(super) fn of_call(error: &ForwardError) -> Self {
        Self::CallFailed(error.to_string().chars().take(ERROR_CHARS_MAX).collect())
    }
}

impl From<MirrorReadError> for CallError {
    fn from(error: MirrorReadError) -> Self {
        match error {
            MirrorReadError::Token(error) => error,
            MirrorReadError::Denied => Self::Denied(error.to_string()),
            MirrorReadError::Oversized | MirrorReadError::MissingInstances | MirrorReadError::UnknownLag => {
                Self::NotSent(error.to_string())
            }
            MirrorReadError::UnknownDatacenter => ForwardError::UnknownDatacenter.into(),
            MirrorReadError::NoRoute
            | MirrorReadError::NoResponse
            | MirrorReadError::LeftToSource
            | MirrorReadError::UnconfirmedAbsence => ForwardError::Unreachable.into(),
        }
    }
}
