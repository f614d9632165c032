//! Alias checks that follow this node or one of its services. They are updated on every change and never probed.

use std::collections::BTreeSet;
use std::sync::Arc;

use tribune_core::check::CheckChange;
use tribune_core::{CheckKind, FoldedName, HealthStatus, Timestamp};

use super::{LocalRegistry, RegistryKey};
use crate::probe::alias::worst_state;
use crate::snapshot::RegisteredCheck;

impl LocalRegistry {
    /// Starts tracking a check if it is an alias of this node or one of its services.
    pub(super) fn add_alias(&mut self, key: &FoldedName, now: Timestamp) {
        let Some(check) = self.view.checks.get(key).filter(|check| is_local_alias(check)) else { return };
        let followed = FoldedName::new(&check.spec.definition.alias_service);
        self.aliases.entry(followed).or_default().insert(key.clone());
        self.copy_followed_state(key, now);
    }

    pub(super) fn remove_alias(&mut self, key: &FoldedName, check: &RegisteredCheck) {
        let followed = FoldedName::new(&check.spec.definition.alias_service);
        if let Some(aliases) = self.aliases.get_mut(&followed) {
            aliases.remove(key);
            if aliases.is_empty() {
                self.aliases.remove(&followed);
            }
        }
    }

    /// Updates the aliases of a service or the node, transitively. Each alias is visited at most once, because aliases
    /// can form cycles.
    pub(super) fn refresh_aliases(&mut self, owner: Option<&FoldedName>, now: Timestamp) {
        if self.aliases.is_empty() {
            return;
        }
        let mut visited: BTreeSet<FoldedName> = BTreeSet::new();
        let mut wave = self.aliases_of(owner);
        while let Some(key) = wave.pop_first() {
            if !visited.insert(key.clone()) || !self.copy_followed_state(&key, now) {
                continue;
            }
            let owner = self.view.checks.get(&key).and_then(|check| check.spec.service_id.as_ref());
            let owner = owner.map(|id| id.folded());
            wave.extend(self.aliases_of(owner.as_ref()));
        }
    }

    /// Returns the aliases of a service, or all aliases if `owner` is `None`, because node checks affect every alias.
    fn aliases_of(&self, owner: Option<&FoldedName>) -> BTreeSet<FoldedName> {
        match owner {
            Some(owner) => self.aliases.get(owner).cloned().unwrap_or_default(),
            None => self.aliases.values().flatten().cloned().collect(),
        }
    }

    /// Updates an alias. Returns `true` if its status changed.
    fn copy_followed_state(&mut self, key: &FoldedName, now: Timestamp) -> bool {
        let Some(old) = self.view.checks.get(key).cloned() else { return false };
        let (status, output) = self.aliased_state(key, &old.spec.definition.alias_service);
        let output: Arc<str> = if self.settings.discard_output { Arc::from("") } else { Arc::from(output) };
        let Some(machine) = self.machines.get_mut(key) else { return false };
        let change = machine.machine.report(now, status, output.clone());
        self.schedule_check(key);

        let Some(change) = change else { return false };
        let check = Arc::new(RegisteredCheck { status, output: output.clone(), ..(*old).clone() });
        self.view.checks.insert(key.clone(), check.clone());
        self.pending.publish = true;
        self.mark_dirty([RegistryKey::Check(key.clone())]);

        let CheckChange::Status { from, .. } = change else { return false };
        self.log_status(key, status, &output);
        self.record_transition(key, check, from);
        true
    }

    fn aliased_state(&self, alias: &FoldedName, service: &str) -> (HealthStatus, String) {
        if !service.is_empty() && self.view.service(service).is_none() {
            return (HealthStatus::Critical, format!("Service {service} could not be found on this node"));
        }
        let of_service = (!service.is_empty()).then(|| self.view.checks_of(service)).into_iter().flatten();
        let all = self.view.node_checks().chain(of_service);
        let others = all.filter(|check| check.spec.id.folded() != *alias);
        worst_state(others.map(|check| (&*check.spec.name, check.status, &*check.output)))
    }
}

/// Returns whether the check is an alias of this node or one of its services.
fn is_local_alias(check: &RegisteredCheck) -> bool {
    check.kind == CheckKind::Alias && !check.spec.watches_other_node()
}
