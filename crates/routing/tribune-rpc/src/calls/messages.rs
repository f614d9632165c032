//! The requests and responses of node RPCs, and their MessagePack encoding.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::StatusCode;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Deserializer, Serialize};
use tribune_api::error::NO_CLUSTER_LEADER;
use tribune_core::acl::{AccessLevel, AclId, DefaultPolicy, Resource, Rights, Rule, TokenSecret};
use tribune_core::ephemeral::{CopiesQuery, InstanceCopy};
use tribune_core::state::{CatalogPosition, ProvisionalOrigin, SliceChanges, SliceCursor};
use tribune_core::{
    AgentCommand, Authority, AuthorizeError, CallError, CommandOutcome, Index, MaybeKnown, Timestamp, TokenAuthority,
    TokenSource, Topic,
};

use super::{CallRequest, NodeCall};
use crate::forward::error::ForwardError;

/// The wire form of a [`CallError`].
#[derive(Debug, Serialize, Deserialize)]
pub enum CallErrorMessage {
    /// The datacenter currently has no leader.
    NoLeader,
    /// The outcome is unknown.
    Unknown(String),
    /// The call was rejected.
    Refused(String),
    /// The caller lacks a permission.
    Denied(String),
}

impl From<CallError> for CallErrorMessage {
    fn from(error: CallError) -> Self {
        match error {
            CallError::NotSent(_) => Self::NoLeader,
            CallError::Unknown(reason) => Self::Unknown(reason),
            CallError::Refused(reason) => Self::Refused(reason),
            CallError::Denied(reason) => Self::Denied(reason),
        }
    }
}

impl From<CallErrorMessage> for CallError {
    fn from(message: CallErrorMessage) -> Self {
        match message {
            CallErrorMessage::NoLeader => leaderless_error(),
            CallErrorMessage::Unknown(reason) => Self::Unknown(reason),
            CallErrorMessage::Refused(reason) => Self::Refused(reason),
            CallErrorMessage::Denied(reason) => Self::Denied(reason),
        }
    }
}

/// Returns the error for a datacenter without a leader, or a server that has no state yet.
pub fn leaderless_error() -> CallError {
    CallError::NotSent(NO_CLUSTER_LEADER.to_owned())
}

/// A request for the changes to the records of a topic.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SliceRequest {
    /// The topic to read.
    pub topic: Topic,
    /// What the caller has of it.
    #[serde(default)]
    pub cursor: SliceCursor,
    /// Blocks until the slice is newer than this index. Zero returns immediately.
    pub index: Index,
    /// The maximum wait, in milliseconds.
    pub wait_ms: u64,
    /// Whether the response must reflect all previously acknowledged writes.
    pub fresh: bool,
    /// Requests the service at this address instead of the topic.
    pub address: Option<IpAddr>,
    /// Adds the sameness group that plain names fail over in to the slice of a service.
    pub with_failover_group: bool,
    /// Whether the caller needs [only what DNS reads](SliceChanges::retain_routing_data). An older server sends all.
    #[serde(default)]
    pub is_for_dns: bool,
    /// Set in a [`ChangedNamesRequest`](super::ChangedNamesRequest), which has no topic.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub changed_since: Option<CatalogPosition>,
}

impl SliceRequest {
    /// Returns a request for the whole slice as the server has it now, with its failover group.
    pub fn new(topic: &Topic) -> Self {
        Self {
            topic: topic.clone(),
            cursor: SliceCursor::default(),
            index: Index(0),
            wait_ms: 0,
            fresh: false,
            address: None,
            with_failover_group: true,
            is_for_dns: false,
            changed_since: None,
        }
    }

    /// Makes the request wait for an index above `after`, unless that is zero.
    #[must_use]
    pub fn blocking(self, after: Index, wait: Duration) -> Self {
        Self { index: after, wait_ms: super::wait_ms(wait), ..self }
    }
}

impl CallRequest for SliceRequest {
    const CALL: NodeCall = NodeCall::Slice;
    type Reply = Result<SliceResponse, CallErrorMessage>;

    fn wait(&self) -> Option<Duration> {
        (self.index > Index(0)).then(|| Duration::from_millis(self.wait_ms))
    }
}

/// The response to a [`SliceRequest`].
#[derive(Debug, Serialize, Deserialize)]
pub struct SliceResponse {
    /// The index for the next blocking call.
    pub index: Index,
    /// What the caller lacks of the records that it may read.
    pub changes: SliceChanges,
    /// The provisional catalog that the records come from, whose indexes caches must not take for those of the log.
    pub provisional: Option<ProvisionalOrigin>,
    /// The staleness of the server, in whole seconds rounded up.
    pub staleness_secs: u64,
    /// For DNS, the position from which a watch of all names keeps the slice current.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub position: Option<CatalogPosition>,
}

/// A token's resolved permissions.
#[derive(Debug, Serialize, Deserialize)]
pub enum AuthorizeResponse {
    /// The responding server has ACLs disabled.
    Everything,
    /// There is no such token.
    UnknownToken,
    /// The token exists.
    Token {
        /// Its accessor ID.
        accessor: Option<AclId>,
        /// The policy where no rule matches.
        default: DefaultPolicy,
        /// The rules of all its policies, roles and identities.
        #[serde(deserialize_with = "deserialize_rules")]
        rules: Vec<Rule>,
        /// Its expiration time.
        expires: Option<Timestamp>,
    },
}

impl AuthorizeResponse {
    /// Converts the result of an authorization.
    pub fn from_result(authorized: Result<Authority, AuthorizeError>) -> Result<Self, CallError> {
        match authorized {
            Ok(Authority::Token(token)) => Ok(Self::Token {
                accessor: token.accessor.clone(),
                default: token.rights.default_policy(),
                rules: token.rights.rules().collect(),
                expires: token.expires,
            }),
            Ok(_) => Ok(Self::Everything),
            Err(AuthorizeError::UnknownToken) => Ok(Self::UnknownToken),
            Err(AuthorizeError::Call(error)) => Err(error),
        }
    }

    /// Converts the response into the authority for `secret`.
    pub fn into_authority(self, secret: &TokenSecret) -> Result<Authority, AuthorizeError> {
        match self {
            Self::Everything => Ok(Authority::Anonymous),
            Self::UnknownToken => Err(AuthorizeError::UnknownToken),
            Self::Token { accessor, default, rules, expires } => {
                let rights = Arc::new(Rights::new(default, &rules));
                Ok(Authority::Token(Arc::new(TokenAuthority {
                    accessor,
                    secret: secret.clone(),
                    rights,
                    expires,
                    observer: None,
                    source: TokenSource::Server,
                })))
            }
        }
    }
}

/// A [`Rule`] from a server that may run a later version.
#[derive(Deserialize)]
struct ReceivedRule {
    resource: MaybeKnown<Resource>,
    name: String,
    is_prefix: bool,
    level: MaybeKnown<AccessLevel>,
}

/// Decodes rules so that they never allow more than they do on the server.
fn deserialize_rules<'de, D: Deserializer<'de>>(input: D) -> Result<Vec<Rule>, D::Error> {
    let mut rules = Vec::new();
    for ReceivedRule { resource, name, is_prefix, level } in Vec::<ReceivedRule>::deserialize(input)? {
        // This version never checks a permission on a resource that it lacks.
        let Some(resource) = resource.0 else { continue };
        // Skipping this rule would let a broader one decide, which may allow more.
        let level = level.0.unwrap_or(AccessLevel::Deny);
        rules.push(Rule { resource, name: name.into(), is_prefix, level });
    }
    Ok(rules)
}

impl CallRequest for AgentCommand {
    const CALL: NodeCall = NodeCall::Propose;
    type Reply = Result<CommandOutcome, CallErrorMessage>;
}

impl CallRequest for CopiesQuery {
    const CALL: NodeCall = NodeCall::InstanceCopies;
    type Reply = Result<Vec<InstanceCopy>, CallErrorMessage>;
}

/// Encodes a message.
pub fn encode_message<T: Serialize>(message: &T) -> Result<Bytes, ForwardError> {
    let packed = rmp_serde::to_vec_named(message);
    packed.map(Bytes::from).map_err(|error| {
        ForwardError::refused(StatusCode::INTERNAL_SERVER_ERROR, format!("failed to encode response: {error}"))
    })
}

/// Decodes a message from another node.
pub fn decode_message<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, ForwardError> {
    rmp_serde::from_slice(bytes).map_err(|error| {
        let reason = format!("failed to decode message from another node, which may run a newer version: {error}");
        ForwardError::refused(StatusCode::BAD_REQUEST, reason)
    })
}
