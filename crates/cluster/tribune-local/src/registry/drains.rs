//! Drains: maintenance during which the application is replaced, as by `tribune maint -drain`.
//!
//! When a drain ends, the last results of the instance's checks may be those of the previous process. They are
//! discarded, so that the instance returns only once the new one has passed. Other maintenance keeps its results.

use std::collections::BTreeSet;
use std::sync::Arc;

use tracing::debug;
use tribune_core::{CheckKind, CheckSpec, FoldedName, HealthStatus, Timestamp};

use super::check_put::{CarriedStatus, IncomingCheck};
use super::{LocalRegistry, PutResult, RegistryKey};
use crate::snapshot::{RegisteredCheck, RegistrationOrigin};
use crate::store::StoreOperation;

/// The end of the reason that makes maintenance a drain. A reason is stored and passed on by all versions, so a drain
/// needs no format of its own. Agents compare it, so it must never change.
pub const DRAIN_MARKER: &str = "(drained)";

/// The output of a check until its first result after a drain.
const AWAITING_RESULT: &str = "no result since the drain ended";

/// Returns whether maintenance with this reason is a drain.
pub fn is_drain(reason: &str) -> bool {
    reason.ends_with(DRAIN_MARKER)
}

impl LocalRegistry {
    /// Prepares for the removal or replacement of the check `key`. If that is a drain, the checks of the drained
    /// instances are critical until their next result. Returns them, for the caller to sync first.
    pub(crate) fn end_drain(
        &mut self,
        key: &FoldedName,
        ops: &mut Vec<StoreOperation>,
        now: Timestamp,
    ) -> BTreeSet<RegistryKey> {
        let Some(drain) = self.view.checks.get(key).cloned() else { return BTreeSet::new() };
        if drain.kind != CheckKind::Maintenance || !is_drain(&drain.spec.notes) {
            return BTreeSet::new();
        }

        let instance = drain.spec.service_id.as_ref().map(|id| id.folded());
        let outdated = self.view.checks.values().filter(|check| is_outdated_by_drain(check, instance.as_ref()));
        let outdated: Vec<_> = outdated.cloned().collect();
        let mut put = PutResult::default();
        let mut keys = BTreeSet::new();
        for check in outdated {
            debug!(check = %check.spec.id, "discarding the result of the check because a drain has ended");
            let key = check.spec.id.folded();
            let spec = CheckSpec::clone(&check.spec);
            let target = self.target_of(&spec);
            let same = IncomingCheck { spec, kind: check.kind, registrar: &check.registrar, target };
            let carried = CarriedStatus::Current { status: HealthStatus::Critical, output: Arc::from(AWAITING_RESULT) };
            self.replace_check(same, Some(&check), carried, now, &mut put);
            self.probe_now(&key, now);
            keys.insert(RegistryKey::Check(key));
        }
        ops.extend(put.ops);
        keys
    }
}

/// Returns whether a check observes the drained `instance`, or any instance if the whole node was drained.
fn is_outdated_by_drain(check: &RegisteredCheck, instance: Option<&FoldedName>) -> bool {
    let Some(owner) = &check.spec.service_id else { return false };
    // An ephemeral check follows a connection, which ends with its process.
    check.registrar.origin != RegistrationOrigin::Ephemeral
        && (check.kind.is_probed() || check.kind == CheckKind::Ttl)
        && instance.is_none_or(|instance| *instance == owner.folded())
}
