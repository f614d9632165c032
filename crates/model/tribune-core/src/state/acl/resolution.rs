//! Resolves a stored token to its rights, and again when a write that it has authorized reaches the leader.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use smol_str::{SmolStr, StrExt as _};

use super::lag::delegation_basis;
use super::{AccessScope, AclStamp, AclTable};
use crate::acl::{
    ANONYMOUS_TOKEN, AclId, AclKey, AclToken, CatalogRules, DelegatedRules, Grants, PermissionDenied, Rights,
    TokenSecret,
};
use crate::authority::{Authority, TokenAuthority, TokenSource};
use crate::command::Command;
use crate::ids::{FoldedName, Index};
use crate::state::State;

/// Identifies the token that a server has authorized a write with. Holds no secret.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TokenReference {
    /// `None` for the anonymous token.
    accessor: Option<AclId>,
    scope: AccessScope,
    /// The index of the ACLs that the write was authorized with.
    acl_index: Index,
}

/// The reason a previously authorized write is now rejected.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum TokenRevoked {
    /// The token has been deleted.
    Deleted,
    /// The token has lost a permission that the write needs.
    Denied(PermissionDenied),
}

impl TokenReference {
    /// Returns the reference to the caller's token, if that was resolved from the replicated state.
    pub fn of(authority: &Authority) -> Option<Self> {
        let Authority::Token(token) = authority else { return None };
        let TokenSource::State { scope, acl_index, .. } = &token.source else { return None };
        Some(Self { accessor: token.accessor.clone(), scope: scope.clone(), acl_index: *acl_index })
    }
}

impl State {
    /// Checks a command again if this state has newer ACLs than those that it was authorized with.
    pub fn permit_again(&self, caller: &TokenReference, command: &Command) -> Result<(), TokenRevoked> {
        if self.acl.index <= caller.acl_index {
            return Ok(());
        }
        let token = match &caller.accessor {
            Some(accessor) => {
                // A later token can have the same accessor and another secret.
                let stored = self.acl.object(&AclKey::Token(accessor.clone()));
                stored.filter(|stored| stored.created <= caller.acl_index).ok_or(TokenRevoked::Deleted)?;
                self.acl.token(accessor)
            }
            None => self.acl.token(&ANONYMOUS_TOKEN),
        };

        // The secret plays no part in the decision.
        let authority = Authority::Token(Arc::new(self.acl.resolve(token, TokenSecret::ANONYMOUS, &caller.scope)));
        self.permit(&authority, command).map_err(TokenRevoked::Denied)
    }
}

impl AclTable {
    /// Returns the authority of `token`. `None` stands for an anonymous token that has not been created yet.
    pub(super) fn resolve(&self, token: Option<&AclToken>, secret: TokenSecret, scope: &AccessScope) -> TokenAuthority {
        let granted = token.map(|token| self.rules_of(token, scope.datacenter.as_str())).unwrap_or_default();
        let rights = Rights::new(scope.default, granted.iter().flat_map(|granted| granted.rules.iter()));
        let changed_at = token.and_then(|token| self.changed_at(token)).unwrap_or_default();
        TokenAuthority {
            accessor: token.map(|token| token.accessor.clone()).filter(|accessor| *accessor != ANONYMOUS_TOKEN),
            secret,
            rights: Arc::new(rights),
            expires: token.and_then(|token| token.expires),
            observer: None,
            source: TokenSource::State { scope: scope.clone(), acl_index: self.index, changed_at },
        }
    }

    /// Returns the rules that stand in for `token` in other datacenters, for any read or for that of one `service`.
    /// `stamp` is that of this table, if ACLs are enabled.
    pub fn delegate(&self, token: &AclToken, service: Option<&FoldedName>, stamp: Option<AclStamp>) -> DelegatedRules {
        let rules_in = |datacenter: &str| {
            let granted = self.rules_of(token, datacenter);
            CatalogRules::new(granted.iter().flat_map(|granted| granted.rules.iter()), service)
        };
        // No datacenter has this name, so it selects the grants that count everywhere.
        let others = rules_in("\0");
        let mut named = BTreeMap::new();
        for datacenter in self.datacenters_named_by(token) {
            let rules = rules_in(datacenter.as_str());
            if rules != others {
                named.insert(datacenter, rules);
            }
        }
        let basis = stamp.and_then(|stamp| delegation_basis(token, stamp));
        DelegatedRules { named, others: Some(others), basis, digest: None }
    }

    /// Returns the datacenters to which some grant of a token is limited, in lowercase.
    fn datacenters_named_by(&self, token: &AclToken) -> BTreeSet<SmolStr> {
        let of_roles = token.roles.iter().filter_map(|id| self.role(id)).map(|role| &role.grants);
        let mut names: Vec<&SmolStr> = Vec::new();
        for grants in of_roles.chain([&token.grants]) {
            let policies = grants.policies.iter().filter_map(|id| self.policy(id));
            names.extend(policies.flat_map(|policy| &policy.datacenters));
            names.extend(grants.service_identities.iter().flat_map(|identity| &identity.datacenters));
            names.extend(grants.node_identities.iter().map(|identity| &identity.datacenter));
            names.extend(grants.templated_policies.iter().flat_map(|policy| &policy.datacenters));
        }
        names.into_iter().map(|name| name.as_str().to_ascii_lowercase_smolstr()).collect()
    }

    /// Returns when a token or one of its roles or policies last changed, if that was after the token was created.
    pub fn changed_at(&self, token: &AclToken) -> Option<Index> {
        // A deleted role or policy leaves no index of its own. Both are global, so local changes do not count.
        let modified = |key: AclKey| self.object(&key).map_or(self.global_index, |object| object.modified);
        let of_policies = |grants: &Grants| grants.policies.iter().map(|id| modified(AclKey::Policy(id.clone()))).max();
        let of_role = |id: &AclId| {
            let policies = self.role(id).and_then(|role| of_policies(&role.grants));
            modified(AclKey::Role(id.clone())).max(policies.unwrap_or_default())
        };

        let stored = self.object(&AclKey::Token(token.accessor.clone()))?;
        let latest =
            token.roles.iter().map(of_role).chain(of_policies(&token.grants)).fold(stored.modified, Index::max);

        // The anonymous token is in use before a secondary datacenter has copied it, with its policies.
        let is_copied_late =
            token.accessor == ANONYMOUS_TOKEN && (token.grants != Grants::default() || !token.roles.is_empty());
        (latest > stored.created || is_copied_late).then_some(latest)
    }
}
