//! The agent's own ACL tokens and their permissions. The leader's ACL duties are in [`crate::leader`].

pub(crate) mod agent_tokens;
pub(crate) mod dns_token;
pub(crate) mod login;
pub(crate) mod mismatch;
pub(crate) mod token_authority;
pub(crate) mod token_sync;
