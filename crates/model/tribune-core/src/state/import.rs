//! Completes a state that was converted from Consul with the records that only the running datacenter has.

mod resumption;

use std::sync::Arc;

use super::acl::HostTableRecord;
use super::{LIVENESS_CHECK, SnapshotRecord, State, Topic};
use crate::acl::{
    ANONYMOUS_TOKEN, AclId, AclKey, AclObject, AclPolicy, AclToken, CredentialOrigin, GLOBAL_MANAGEMENT,
    GLOBAL_READ_ONLY, TokenSecret, UNKNOWN_TOKENS_POLICY,
};
use crate::authority::Authority;
use crate::ids::{FoldedName, Index};
use crate::model::Versioned;
use crate::reconcile::SERVER_INSTANCE;

impl State {
    /// Adds this state's servers and first management token to `imported`, its admissions unless their tokens are
    /// missing there, and all else that Consul has no place for. Every restore keeps the hosts and the invitations.
    pub fn complete_import(&self, imported: &mut Vec<SnapshotRecord>) {
        self.add_servers_to(imported);
        self.add_setup_to(imported);
        let is_imported = |accessor: &AclId| {
            let key = AclKey::Token(accessor.clone());
            imported.iter().any(|record| matches!(record, SnapshotRecord::Acl(object) if object.value.key() == key))
        };
        let admissions = self.acl.admissions().filter(|admission| admission.token.as_ref().is_none_or(is_imported));
        let admissions = admissions.filter_map(|it| self.acl.object(&AclKey::Admission(it.datacenter.clone())));
        let admissions: Vec<_> = admissions.map(|object| SnapshotRecord::Acl(Box::new(object.clone()))).collect();
        imported.extend(admissions);
        self.resume_features_in(imported);
    }

    /// Completes an archive of a datacenter whose servers were not enrolled, if this one's are. Such a restore is a
    /// migration, which must not lock out the operator who has just run `init`, nor applications that knew no ACLs.
    pub fn keep_setup_in(&self, records: &mut Vec<SnapshotRecord>, allows_by_default: bool) {
        let is_enrolled_server = |record: &SnapshotRecord| {
            let SnapshotRecord::Host(row) = record else { return false };
            matches!(&**row, HostTableRecord::Enrolled(host) if host.is_server)
        };
        if !self.acl.hosts().any(|host| host.is_server) || records.iter().any(is_enrolled_server) {
            return;
        }
        if allows_by_default && !Self::with_acl_of(records).acl.has_tokens() {
            records.push(self.unknown_tokens_record());
        }
        self.add_setup_to(records);
    }

    /// Adds the ACL objects that `init` or `join` has led to, except those of which `imported` has its own version.
    fn add_setup_to(&self, imported: &mut Vec<SnapshotRecord>) {
        if self.acl.hosts().next().is_none() {
            return;
        }
        let archived = Self::with_acl_of(imported).acl;
        let is_bootstrapped = self.acl.bootstrapped > Index(0);
        let is_kept = |object: &&Versioned<AclObject>| match &object.value {
            AclObject::Policy(policy) => [GLOBAL_MANAGEMENT, GLOBAL_READ_ONLY].contains(&policy.id),
            AclObject::Token(token) if token.accessor == ANONYMOUS_TOKEN => true,
            AclObject::Token(token) => {
                // A secondary's global tokens are copies, which the primary may have revoked since.
                is_first_management_token(token)
                    && (token.is_local || is_bootstrapped)
                    && archived.token_by_hash(&token.secret.hash()).is_none()
            }
            AclObject::Role(_)
            | AclObject::AuthMethod(_)
            | AclObject::BindingRule(_)
            | AclObject::Invitation(_)
            | AclObject::Admission(_) => false,
        };
        let kept = self.acl.objects().filter(is_kept).filter(|object| archived.object(&object.value.key()).is_none());
        imported.extend(kept.map(|object| SnapshotRecord::Acl(Box::new(object.clone()))));

        // Otherwise anybody could take a management token, if Consul has no ACLs.
        if is_bootstrapped && !imported.iter().any(|record| matches!(record, SnapshotRecord::AclBootstrapped(_))) {
            imported.push(SnapshotRecord::AclBootstrapped(self.acl.bootstrapped));
        }
    }

    /// Returns the record of [`UNKNOWN_TOKENS_POLICY`], for the import of a Consul without ACLs.
    pub fn unknown_tokens_record(&self) -> SnapshotRecord {
        let policy = AclPolicy {
            id: UNKNOWN_TOKENS_POLICY,
            name: "tribune-unknown-tokens".into(),
            description: "While this exists and the default policy is allow, unknown tokens count as anonymous".into(),
            text: String::new(),
            rules: Vec::new(),
            datacenters: Vec::new(),
        };
        let value = AclObject::Policy(policy);
        SnapshotRecord::Acl(Box::new(Versioned { value, created: self.index, modified: self.index }))
    }

    fn add_servers_to(&self, imported: &mut Vec<SnapshotRecord>) {
        let everything = Authority::unrestricted();
        for server in self.view(&everything).instances(SERVER_INSTANCE) {
            let name = server.node.value.name.folded();
            let instance = SnapshotRecord::Instance(Box::new(server.service.clone()));
            let is_server =
                |record: &_| matches!(record, SnapshotRecord::Node(node) if node.value.name.folded() == name);
            match imported.iter().position(is_server) {
                Some(at) => imported.insert(at + 1, instance),
                None => {
                    let liveness = server.node_checks().filter(|check| check.value.id.as_str() == LIVENESS_CHECK);
                    let liveness = liveness.map(|check| SnapshotRecord::Check(Arc::new(check.clone())));
                    let node = [SnapshotRecord::Node(Box::new(server.node.clone())), instance];
                    // After the header.
                    imported.splice(1..1, node.into_iter().chain(liveness));
                }
            }

            let topics = [Topic::Node(name), Topic::Service(FoldedName::new(SERVER_INSTANCE))];
            imported.extend(topics.map(|topic| SnapshotRecord::Topic(topic, self.index)));
        }
    }

    /// Returns the ACL objects of `records` as a state, to resolve the tokens of an archive before it is restored.
    pub fn with_acl_of(records: &[SnapshotRecord]) -> Self {
        let mut state = Self::default();
        for record in records {
            if let SnapshotRecord::Acl(object) = record {
                state.acl.insert_object((**object).clone());
            }
        }
        state
    }
}

impl super::AclTable {
    /// Returns whether an object belongs to Tribune's own setup, so that Consul has no use for it.
    pub fn is_of_setup(&self, object: &AclObject) -> bool {
        match object {
            AclObject::Token(token) => self.host(&token.accessor).is_some() || is_first_management_token(token),
            AclObject::Policy(policy) => policy.id == UNKNOWN_TOKENS_POLICY,
            AclObject::Invitation(_) | AclObject::Admission(_) => true,
            AclObject::Role(_) | AclObject::AuthMethod(_) | AclObject::BindingRule(_) => false,
        }
    }

    /// Returns whether `secret` is unknown, and [`UNKNOWN_TOKENS_POLICY`] applies. A former host must still be refused.
    pub fn ignores_token(&self, secret: &TokenSecret) -> bool {
        self.policy(&UNKNOWN_TOKENS_POLICY).is_some() && !secret.is_of_host() && self.token_by_secret(secret).is_none()
    }

    /// Returns the accessor of the token with this secret, if it is a management token at `now`.
    pub fn management_accessor(&self, secret: &TokenSecret, now: crate::Timestamp) -> Option<&AclId> {
        let token = self.token_by_secret(secret)?;
        let mut managers = self.management_tokens(now);
        managers.any(|it| matches!(&it.value, AclObject::Token(it) if it == token)).then_some(&token.accessor)
    }
}

/// Returns whether this is the token in `management.token`, of which the servers have never seen the secret.
fn is_first_management_token(token: &AclToken) -> bool {
    token.secret.plaintext().is_none() && token.origin == CredentialOrigin::of_setup()
}
