//! The operator of an enrolled host: whoever can open the operator socket of its agent.
//!
//! Its token is derived from the host's record and never stored, so it cannot be lost, changed or restored apart from
//! the host. Its secret is the host's, with a prefix.
//!
//! Neither secret is a bearer credential. No client may present one, and with the built-in CA a server accepts it only
//! over a connection with that host's certificate, which takes the host's key. [`TokenSecret::new`] therefore rejects
//! both, and only code behind such a check calls [`TokenSecret::vouched`].

use std::ops::Range;

use sha2::{Digest, Sha256};

use super::credential_origin::CredentialOrigin;
use super::grants::Grants;
use super::host::EnrolledHost;
use super::object::{AclId, AclObject, AclPolicy, AclToken, TokenSecret};
use super::rule::{AccessLevel, Resource, Rule};
use super::stored_secret::{SecretHash, StoredSecret};
use crate::ids::{Index, NodeName};
use crate::model::Versioned;
use crate::time::Timestamp;

/// What precedes the secret of a host in that of its operator.
pub(super) const OPERATOR_SECRET_PREFIX: &str = "tribune-operator:";

/// The third and fourth group of a host's secret. It is a UUID of version 8, so no random UUID looks like it.
const HOST_SECRET_MARK: &str = "8057-8057";
const HOST_SECRET_MARK_RANGE: Range<usize> = 14..23;

/// The token and the permissions of a host's operator.
#[derive(Debug, PartialEq)]
pub(crate) struct HostOperator {
    pub(crate) token: Versioned<AclObject>,
    /// Not a built-in policy, which a secondary can lack while its primary is unreachable.
    pub(crate) policy: AclPolicy,
}

impl HostOperator {
    pub(crate) fn of(host: &EnrolledHost) -> Self {
        let accessor = Self::accessor_of(&host.id);
        let rules = if host.is_server {
            Resource::ALL.into_iter().map(|resource| Rule::for_all(resource, AccessLevel::Write)).collect()
        } else {
            agent_operator_rules(&host.node)
        };
        let policy = AclPolicy {
            id: accessor.clone(),
            name: "builtin/operator-socket".into(),
            description: String::new(),
            text: String::new(),
            rules,
            datacenters: Vec::new(),
        };
        let token = AclToken {
            accessor,
            secret: StoredSecret::Hashed(SecretHash::UNMATCHABLE),
            description: format!("Operator socket of {}", host.node),
            roles: Vec::new(),
            grants: Grants::default(),
            is_local: true,
            auth_method: None,
            created: Timestamp(0),
            expires: None,
            origin: CredentialOrigin::root("its host"),
        };
        Self { token: Versioned { value: AclObject::Token(token), created: Index(0), modified: Index(0) }, policy }
    }

    /// Returns the accessor ID of the operator of the host with this ID.
    pub(crate) fn accessor_of(host: &AclId) -> AclId {
        let digest = Sha256::new().chain_update(OPERATOR_SECRET_PREFIX).chain_update(host.as_str()).finalize();
        AclId::from_bytes(std::array::from_fn(|at| digest[at]))
    }
}

impl TokenSecret {
    /// Returns the secret of a host, given bytes that are derived from its key. It keeps 96 of their bits.
    pub fn for_host(random: [u8; 16]) -> Self {
        let mut text = AclId::from_bytes(random).as_str().to_owned();
        text.replace_range(HOST_SECRET_MARK_RANGE, HOST_SECRET_MARK);
        Self::vouched(text)
    }

    /// Returns whether a text has the form of the secret of a host or its operator.
    pub fn has_host_form(text: &str) -> bool {
        text.starts_with(OPERATOR_SECRET_PREFIX) || text.get(HOST_SECRET_MARK_RANGE) == Some(HOST_SECRET_MARK)
    }

    /// Returns whether this has such a form. It then counts as local even on a server that does not know the host yet.
    pub fn is_of_host(&self) -> bool {
        Self::has_host_form(self.expose_secret())
    }

    /// Returns the secret of the operator of the host that has this secret.
    #[must_use]
    pub fn to_operator(&self) -> Self {
        Self::vouched(format!("{OPERATOR_SECRET_PREFIX}{}", self.expose_secret()))
    }

    /// Returns the secret of the host, if this has the form of an operator's secret.
    pub fn operated_host(&self) -> Option<Self> {
        self.expose_secret().strip_prefix(OPERATOR_SECRET_PREFIX).map(Self::vouched)
    }
}

/// Returns the rules with which an operator diagnoses the datacenter, and operates only the agent of `node`.
pub fn agent_operator_rules(node: &NodeName) -> Vec<Rule> {
    vec![
        Rule::exact(Resource::Agent, node.as_str(), AccessLevel::Write),
        Rule::exact(Resource::Node, node.as_str(), AccessLevel::Write),
        Rule::for_all(Resource::Node, AccessLevel::Read),
        Rule::for_all(Resource::Service, AccessLevel::Read),
        Rule::for_all(Resource::Query, AccessLevel::Read),
        Rule::for_all(Resource::Operator, AccessLevel::Read),
    ]
}
