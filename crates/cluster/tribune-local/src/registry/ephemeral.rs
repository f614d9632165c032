//! Ephemeral services. They are never saved, and their checks only report what the caller has observed.

use std::sync::Arc;

use tribune_core::ephemeral::{DEPARTED_OUTPUT, into_departed};
use tribune_core::{CheckKind, CheckSpec, FoldedName, HealthStatus, ServiceInstance, Timestamp};

use super::{ExistingChecks, LocalRegistry, RegistryKey};
use crate::error::Error;
use crate::snapshot::{Registrar, RegistrationOrigin};
use crate::store::StoreOperation;

impl LocalRegistry {
    /// Inserts or replaces an ephemeral service, and gives each check the status in its definition.
    pub(crate) fn put_ephemeral(
        &mut self,
        instance: &ServiceInstance,
        checks: Vec<CheckSpec>,
        registrar: &Registrar,
        now: Timestamp,
    ) -> Result<(), Error> {
        let key = instance.id.folded();
        let (maintenance, checks): (Vec<_>, Vec<_>) = checks.into_iter().partition(|spec| spec.is_adopted);
        let check_origins =
            checks.iter().filter_map(|it| self.view.check(it.id.as_str())).map(|it| it.registrar.origin);
        let mut origins = check_origins.chain(self.view.services.get(&key).map(|it| it.origin()));
        if origins.any(|origin| origin != RegistrationOrigin::Ephemeral) {
            return Err(Error::NotEphemeral(instance.id.clone()));
        }

        let checks: Vec<_> = checks.into_iter().map(|spec| (spec, CheckKind::Ttl)).collect();
        let mut put = self.put_service(instance, &checks, registrar, ExistingChecks::Keep, now);
        for spec in maintenance {
            self.put_check(spec, CheckKind::Maintenance, &Registrar::client(None), now, &mut put);
        }
        if put.changed {
            self.mark_dirty([RegistryKey::Service(key)]);
        }

        for (spec, _) in &checks {
            self.report_ephemeral(&spec.id.folded(), spec.status, Arc::default(), now);
        }
        Ok(())
    }

    /// Sets the status and output of an ephemeral service's check. Ignores other checks.
    pub(crate) fn report_ephemeral(
        &mut self,
        key: &FoldedName,
        status: HealthStatus,
        output: Arc<str>,
        now: Timestamp,
    ) {
        let check = self.view.checks.get(key).filter(|it| it.registrar.origin == RegistrationOrigin::Ephemeral);
        let Some(machine) = check.and_then(|_| self.machines.get_mut(key)) else { return };
        let change = machine.machine.report(now, status, output);
        self.apply_check_change(key, change, now);
    }

    /// Marks a service as departed and makes its checks critical, if it is ephemeral.
    pub(crate) fn mark_ephemeral_departed(&mut self, key: &FoldedName, now: Timestamp) {
        let service = self.view.services.get(key).filter(|it| it.origin() == RegistrationOrigin::Ephemeral);
        let Some(service) = service.cloned() else { return };
        let own = self.view.checks_of(key.as_str()).filter(|check| check.origin() == RegistrationOrigin::Ephemeral);
        let checks: Vec<_> = own.map(|check| (CheckSpec::clone(&check.spec), check.kind)).collect();
        let instance = into_departed(service.instance.clone());
        self.put_service(&instance, &checks, &service.registrar, ExistingChecks::Keep, now);
        self.mark_dirty([RegistryKey::Service(key.clone())]);
        for (spec, _) in &checks {
            self.report_ephemeral(&spec.id.folded(), HealthStatus::Critical, DEPARTED_OUTPUT.into(), now);
        }
    }

    /// Removes a service if it is ephemeral.
    pub(crate) fn remove_ephemeral(&mut self, key: &FoldedName, now: Timestamp) {
        if self.view.services.get(key).is_none_or(|it| it.origin() != RegistrationOrigin::Ephemeral) {
            return;
        }
        // If the service returns before the sync has removed it, its failing checks must not stay in the catalog.
        let failing = self.view.checks_of(key.as_str()).filter(|check| check.status != HealthStatus::Passing);
        let failing: Vec<_> = failing.map(|check| RegistryKey::Check(check.spec.id.folded())).collect();
        let mut ops = Vec::new();
        self.remove_service(key, &mut ops, now);
        self.mark_dirty(failing.into_iter().chain([RegistryKey::Service(key.clone())]));

        // Checks that were added through the API are on disk. The next retry of unsaved changes deletes them.
        for operation in ops {
            if let StoreOperation::RemoveCheck(check) = operation {
                self.unsaved.insert(RegistryKey::Check(check));
            }
        }
    }
}
