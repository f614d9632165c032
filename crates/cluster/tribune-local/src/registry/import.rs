//! Replaces the registrations of the API with those of another agent.

use std::collections::BTreeSet;

use tracing::warn;
use tribune_core::{FoldedName, Timestamp};

use super::{ExistingChecks, LocalRegistry, PutResult};
use crate::import::{ImportedRegistrations, ImportedTtlResult};
use crate::snapshot::{Registrar, RegistrationOrigin};
use crate::store::{SavedCheckState, StoreOperation};

impl LocalRegistry {
    /// Applies an import and returns the operations that persist it.
    pub(crate) fn import(&mut self, imported: ImportedRegistrations, now: Timestamp) -> Vec<StoreOperation> {
        let mut put = PutResult::default();
        self.remove_all_but(&imported, &mut put.ops, now);
        for (instance, token) in imported.services {
            if self.view.service(instance.id.as_str()).is_none_or(|old| old.origin() != RegistrationOrigin::File) {
                put.ops
                    .extend(self.put_service(&instance, &[], &Registrar::client(token), ExistingChecks::Keep, now).ops);
            }
        }

        for (spec, token) in imported.checks {
            let is_in_file =
                self.view.check(spec.id.as_str()).is_some_and(|old| old.origin() == RegistrationOrigin::File);
            if is_in_file {
                continue;
            }
            let has_owner = spec.service_id.as_ref().is_none_or(|id| self.view.service(id.as_str()).is_some());
            match spec.kind() {
                Ok(kind) if has_owner => self.put_check(spec, kind, &Registrar::client(token), now, &mut put),
                _ => warn!(check = %spec.id, "skipping an imported check whose service is not registered"),
            }
        }

        for ImportedTtlResult { id, status, output, expires } in imported.ttl_results {
            if self.view.check(id.as_str()).is_some_and(|check| check.spec.definition.ttl.is_some()) {
                let target = self.machines.get(&id.folded()).map(|it| it.target);
                let state = SavedCheckState { status, output, expires, boot_id: self.boot_id.clone(), target };
                self.restore_ttl_state(&id.folded(), state.clone(), now);
                put.ops.push(StoreOperation::PutState(id.folded(), state));
            }
        }

        for key in self.keys_without_result().cloned().collect::<Vec<_>>() {
            self.machines.get_mut(&key).into_iter().for_each(|it| it.machine.waive_thresholds_once());
            self.probe_now(&key, now);
        }
        put.ops
    }

    fn remove_all_but(&mut self, imported: &ImportedRegistrations, ops: &mut Vec<StoreOperation>, now: Timestamp) {
        let old = self.view.clone();
        let kept: BTreeSet<_> = imported.services.iter().map(|(instance, _)| instance.id.folded()).collect();
        for (key, service) in &old.services {
            if service.origin() == RegistrationOrigin::Api && !kept.contains(key) {
                self.remove_service(key, ops, now);
            }
        }
        let kept: BTreeSet<_> = imported.checks.iter().map(|(spec, _)| spec.id.folded()).collect();
        for (key, check) in &old.checks {
            if check.origin() == RegistrationOrigin::Api && !kept.contains(key) {
                self.remove_check(key, ops, now);
            }
        }
    }

    /// Returns whether a check that is being probed has not had a result yet.
    pub(crate) fn awaits_first_result(&self) -> bool {
        self.keys_without_result().next().is_some()
    }

    fn keys_without_result(&self) -> impl Iterator<Item = &FoldedName> {
        let waiting = self.machines.iter().filter(|(_, it)| it.logged.is_none() && it.machine.is_probed());
        waiting.map(|(key, _)| key)
    }
}
