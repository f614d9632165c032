//! The rules that protect policies, roles and global tokens when the primary datacenter changes: which source may
//! overwrite them, and when a datacenter may create a first management token. See [`crate::federation::Promotion`].
//!
//! The *ACL origin* is the cluster that first created the policies and global tokens. A replica accepts data only from
//! a primary with the same one. Messages and the manual call data of another origin "unrelated".

use std::collections::BTreeSet;

use super::AclTable;
use crate::acl::{
    ANONYMOUS_TOKEN, Access, AclId, AclObject, AclPolicy, AclToken, GLOBAL_MANAGEMENT, GLOBAL_READ_ONLY, Grants,
    Resource, Rule,
};
use crate::federation::ClusterId;
use crate::ids::{DatacenterName, Index};
use crate::model::Versioned;
use crate::state::State;
use crate::time::Timestamp;

impl State {
    /// Returns whether ACL data of the origin `offered` may overwrite the local data.
    pub fn accepts_acl_origin(&self, offered: &ClusterId) -> bool {
        let is_same = match self.federation().acl_origin() {
            Some(recorded) => recorded == offered,
            // A replica that was imported from Consul has no origin.
            None => !self.acl.is_bootstrapped_original(),
        };
        is_same || !self.acl.has_global_data()
    }

    /// Returns whether the datacenter `own` has created its global ACL data itself and has never been a replica.
    pub fn has_own_acl_data(&self, own: &DatacenterName) -> bool {
        let federation = self.federation();
        federation.acl_origin().is_none_or(|origin| federation.identity(own).is_some_and(|it| it.has_created(origin)))
            && federation.promotion().is_none()
            && self.acl.is_bootstrapped_original()
            && self.acl.has_global_data()
    }

    /// Returns whether a primary has yet to create `acl.tokens.initial_management`. A promoted one never does, because
    /// that would bring back a token that has been revoked.
    pub fn awaits_initial_token(&self) -> bool {
        self.acl.bootstrapped == Index(0)
            && self.federation().promotion().is_none()
            && !self.acl.objects().any(|object| is_global_token(&object.value))
    }
}

impl AclTable {
    /// Returns the tokens that have not expired at `now` and have a policy with `acl = "write"`.
    pub fn management_tokens(&self, now: Timestamp) -> impl Iterator<Item = &Versioned<AclObject>> {
        let links = |grants: &Grants, ids: &BTreeSet<&AclId>| grants.policies.iter().any(|id| ids.contains(id));
        let mut policies = BTreeSet::<&AclId>::new();
        let mut roles = BTreeSet::<&AclId>::new();
        for id in self.names.values() {
            policies.extend(self.policy(id).filter(|policy| manages_acls(policy)).map(|policy| &policy.id));
        }
        for id in self.names.values() {
            roles.extend(self.role(id).filter(|role| links(&role.grants, &policies)).map(|role| &role.id));
        }

        let is_management = move |token: &AclToken| {
            token.expires.is_none_or(|expires| now < expires)
                && (links(&token.grants, &policies) || token.roles.iter().any(|id| roles.contains(id)))
        };
        self.objects().filter(move |object| matches!(&object.value, AclObject::Token(token) if is_management(token)))
    }

    /// Returns the index that the reset file must hold to allow another bootstrap, or `None` if anyone may bootstrap.
    /// A promoted datacenter has never been bootstrapped itself, so a management token closes it too.
    pub fn bootstrap_reset_index(&self, now: Timestamp) -> Option<Index> {
        let bootstrapped = Some(self.bootstrapped).filter(|index| *index > Index(0));
        bootstrapped.or_else(|| self.management_tokens(now).next().map(|token| token.created))
    }

    /// A datacenter that was bootstrapped hashes its secrets only after it has replicated.
    fn is_bootstrapped_original(&self) -> bool {
        self.bootstrapped > Index(0) && self.secrets_hashed().is_none()
    }

    /// Returns whether there is a global token, a role or a policy that is not built in.
    fn has_global_data(&self) -> bool {
        self.objects().any(|object| match &object.value {
            AclObject::Policy(policy) => ![GLOBAL_MANAGEMENT, GLOBAL_READ_ONLY].contains(&policy.id),
            AclObject::Role(_) => true,
            AclObject::Token(_) => is_global_token(&object.value),
            AclObject::AuthMethod(_)
            | AclObject::BindingRule(_)
            | AclObject::Invitation(_)
            | AclObject::Admission(_) => false,
        })
    }
}

fn is_global_token(object: &AclObject) -> bool {
    matches!(object, AclObject::Token(token) if !token.is_local && token.accessor != ANONYMOUS_TOKEN)
}

fn manages_acls(policy: &AclPolicy) -> bool {
    let writes_acls = |rule: &Rule| rule.resource == Resource::Acl && rule.level.includes(Access::Write);
    policy.rules.iter().any(writes_acls)
}
