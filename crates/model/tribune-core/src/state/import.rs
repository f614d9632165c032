//! Completes a state that was converted from Consul with the records that only the running datacenter has.

use std::sync::Arc;

use super::{LIVENESS_CHECK, SnapshotRecord, State, Topic};
use crate::acl::{AclId, AclKey, AclObject, TokenSecret};
use crate::authority::Authority;
use crate::ids::FoldedName;
use crate::reconcile::SERVER_INSTANCE;

impl State {
    /// Adds this state's servers and configuration entries to `imported`, and its admissions unless their tokens are
    /// missing there.
    pub fn complete_import(&self, imported: &mut Vec<SnapshotRecord>) {
        self.add_servers_to(imported);
        let is_imported = |accessor: &AclId| {
            let key = AclKey::Token(accessor.clone());
            imported.iter().any(|record| matches!(record, SnapshotRecord::Acl(object) if object.value.key() == key))
        };
        let admissions = self.acl.admissions().filter(|admission| admission.token.as_ref().is_none_or(is_imported));
        let admissions = admissions.filter_map(|it| self.acl.object(&AclKey::Admission(it.datacenter.clone())));
        let admissions: Vec<_> = admissions.map(|object| SnapshotRecord::Acl(Box::new(object.clone()))).collect();
        imported.extend(admissions);
        imported.extend(self.config.entries.values().map(|entry| SnapshotRecord::ConfigEntry(Box::new(entry.clone()))));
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
    /// Returns the accessor of the token with this secret, if it is a management token at `now`.
    pub fn management_accessor(&self, secret: &TokenSecret, now: crate::Timestamp) -> Option<&AclId> {
        let token = self.token_by_secret(secret)?;
        let mut managers = self.management_tokens(now);
        managers.any(|it| matches!(&it.value, AclObject::Token(it) if it == token)).then_some(&token.accessor)
    }
}
