//! The agent's own ACL tokens and their permissions. The leader's ACL duties are in [`crate::leader`].

pub(crate) mod agent_tokens;
pub(crate) mod token_authority;
