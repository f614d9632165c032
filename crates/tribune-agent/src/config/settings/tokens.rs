//! The purposes of an agent's ACL tokens, and their configuration keys.

use std::collections::BTreeMap;

use tribune_core::acl::TokenSecret;

/// The purpose of an agent token.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum AgentTokenPurpose {
    /// Requests and registrations without a token.
    Default,
    /// Internal operations, such as updating the agent's catalog node and coordinate.
    Agent,
    /// Access to this agent only. Works without a server.
    AgentRecovery,
    /// ACL replication from the primary datacenter.
    Replication,
    /// DNS queries.
    Dns,
    /// Services and checks that the configuration defines.
    ConfigFileServiceRegistration,
}

impl AgentTokenPurpose {
    /// All purposes.
    pub const ALL: [Self; 6] = [
        Self::Default,
        Self::Agent,
        Self::AgentRecovery,
        Self::Replication,
        Self::Dns,
        Self::ConfigFileServiceRegistration,
    ];

    /// Parses a token name from the API, including legacy names.
    pub(crate) fn parse(name: &str) -> Option<Self> {
        let old = match name {
            "acl_token" => Some(Self::Default),
            "acl_agent_token" => Some(Self::Agent),
            "agent_master" | "acl_agent_master_token" => Some(Self::AgentRecovery),
            "acl_replication_token" => Some(Self::Replication),
            _ => None,
        };
        old.or_else(|| Self::ALL.into_iter().find(|kind| kind.name() == name))
    }

    /// Returns the name used in the API and in the token file.
    pub(crate) fn name(self) -> &'static str {
        self.key().trim_start_matches("acl.tokens.")
    }

    /// Returns the configuration key.
    pub(crate) fn key(self) -> &'static str {
        match self {
            Self::Default => "acl.tokens.default",
            Self::Agent => "acl.tokens.agent",
            Self::AgentRecovery => "acl.tokens.agent_recovery",
            Self::Replication => "acl.tokens.replication",
            Self::Dns => "acl.tokens.dns",
            Self::ConfigFileServiceRegistration => "acl.tokens.config_file_service_registration",
        }
    }

    /// Returns the description of the configuration key.
    pub(crate) fn description(self) -> &'static str {
        match self {
            Self::Default => "token for requests and registrations that carry none",
            Self::Agent => "token for the agent's internal operations; falls back to `default`",
            Self::AgentRecovery => "token valid on this agent only; works without a server",
            Self::Replication => "token for ACL replication from the primary datacenter",
            Self::Dns => "token for DNS queries; falls back to `default`",
            Self::ConfigFileServiceRegistration => {
                "token for services and checks in the configuration; falls back to `default`"
            }
        }
    }
}

/// An agent's tokens, keyed by purpose.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct AgentTokenSet(BTreeMap<AgentTokenPurpose, TokenSecret>);

impl AgentTokenSet {
    /// Returns the token set for `kind`, without fallback.
    pub fn get(&self, kind: AgentTokenPurpose) -> Option<&TokenSecret> {
        self.0.get(&kind)
    }

    /// Returns the token to use for `kind`, falling back to `default` and then to the anonymous token.
    pub(crate) fn for_use(&self, kind: AgentTokenPurpose) -> TokenSecret {
        self.get(kind).or_else(|| self.get(AgentTokenPurpose::Default)).cloned().unwrap_or(TokenSecret::ANONYMOUS)
    }

    pub(crate) fn set(&mut self, kind: AgentTokenPurpose, secret: Option<TokenSecret>) {
        match secret {
            Some(secret) => drop(self.0.insert(kind, secret)),
            None => drop(self.0.remove(&kind)),
        }
    }
}
