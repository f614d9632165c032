//! The tokens that a host keeps using. Its agent reports them to the servers, outside the log.

use serde::{Deserialize, Serialize};
use smol_str::SmolStr;

use super::stored_secret::SecretHash;

/// All tokens that an agent holds.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HostTokens {
    /// A random number that is new after every change, so that a repeated report can be told from a change back.
    pub edition: u64,
    /// The tokens, except the anonymous one.
    pub tokens: Vec<HeldToken>,
}

/// A token of an agent, and what needs it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct HeldToken {
    /// The hash of its secret. A client agent cannot resolve a token that is gone.
    pub secret: SecretHash,
    /// The IDs of the instances that are written with it, or that have a check that is.
    pub instances: Vec<SmolStr>,
    /// The settings that have it, such as `acl.tokens.dns`.
    pub settings: Vec<SmolStr>,
}
