//! Decides what a check's definition does to the check that is registered under its ID. `checks` applies the decision.

use std::sync::Arc;

use tribune_core::{CheckKind, CheckSpec, HealthStatus};

use crate::snapshot::{RegisteredCheck, Registrar, RegistrationOrigin};
use crate::store::StoreOperation;

/// A definition that is about to be registered.
pub(super) struct IncomingCheck<'a> {
    pub(super) spec: CheckSpec,
    pub(super) kind: CheckKind,
    pub(super) registrar: &'a Registrar,
    /// What its status will be about: see [`CheckSpec::target_digest`].
    pub(super) target: u64,
}

/// The effect of registering a definition.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum CheckPut {
    /// The same definition is already registered, by the same registrar and with the same target.
    Unchanged,
    /// The definition is invalid, and must not stop the running check. This happens in a reload.
    KeepRunning,
    /// The definition starts a check, in place of the old one if there is any.
    Replace { carried: CarriedStatus },
}

/// The status that a check takes over from the one that it replaces.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum CarriedStatus {
    /// There is no old check, or its definition was invalid, so it never had a result.
    Absent,
    /// The old status is about another target, so the check starts like a new one, and is probed at once.
    OfOtherTarget,
    /// The old status still holds.
    Current { status: HealthStatus, output: Arc<str> },
}

impl CheckPut {
    /// Compares a definition with the registered check, whose status is about `old_target`.
    pub(super) fn decide(new: &IncomingCheck<'_>, old: Option<&RegisteredCheck>, old_target: Option<u64>) -> Self {
        let is_retargeted = old_target.is_some_and(|target| target != new.target);
        if let Some(old) = old {
            // The target can change under an identical definition, because it includes the service's address.
            if !is_retargeted && *old.spec == new.spec && old.registrar == *new.registrar {
                return Self::Unchanged;
            }
            if new.spec.fault.is_some() && old.spec.fault.is_none() && old.registrar.origin == new.registrar.origin {
                return Self::KeepRunning;
            }
        }

        if is_retargeted {
            return Self::Replace { carried: CarriedStatus::OfOtherTarget };
        }
        let carried = match old {
            Some(old) if old.spec.fault.is_none() => {
                CarriedStatus::Current { status: old.status, output: old.output.clone() }
            }
            _ => CarriedStatus::Absent,
        };
        Self::Replace { carried }
    }
}

impl IncomingCheck<'_> {
    /// Returns the change to the persisted definitions when this one replaces `old`. Only those from the API are saved.
    pub(super) fn store_operation(&self, old: Option<&RegisteredCheck>) -> Option<StoreOperation> {
        match (self.registrar.origin, old) {
            (RegistrationOrigin::Api, _) => {
                Some(StoreOperation::PutCheck(Box::new(self.spec.clone()), self.registrar.token.clone()))
            }
            (RegistrationOrigin::File, Some(old)) if old.registrar.origin == RegistrationOrigin::Api => {
                Some(StoreOperation::RemoveCheck(self.spec.id.folded()))
            }
            (RegistrationOrigin::File | RegistrationOrigin::Ephemeral, _) => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use tribune_core::{CheckDefinition, CheckId};

    use super::*;
    use crate::snapshot::RegistrationOrigin::{Api, Ephemeral, File};

    const TARGET: u64 = 1;
    const OTHER_TARGET: u64 = 2;

    fn valid(name: &str, origin: RegistrationOrigin) -> RegisteredCheck {
        RegisteredCheck {
            spec: Arc::new(CheckSpec::new(CheckId::new("web").unwrap(), name, CheckDefinition::default())),
            kind: CheckKind::Ttl,
            registrar: Registrar { origin, token: None },
            status: HealthStatus::Warning,
            output: Arc::from("slow"),
        }
    }

    fn invalid(name: &str, origin: RegistrationOrigin) -> RegisteredCheck {
        let check = valid(name, origin);
        let spec = CheckSpec { fault: Some("no interval".into()), ..CheckSpec::clone(&check.spec) };
        RegisteredCheck { spec: Arc::new(spec), ..check }
    }

    fn incoming(check: &RegisteredCheck, target: u64) -> IncomingCheck<'_> {
        IncomingCheck { spec: CheckSpec::clone(&check.spec), kind: check.kind, registrar: &check.registrar, target }
    }

    /// Checks the decision about `new` with `target`, where the status of `old` is about [`TARGET`].
    #[track_caller]
    fn check(old: &RegisteredCheck, new: &RegisteredCheck, target: u64, expected: CheckPut) {
        assert_eq!(CheckPut::decide(&incoming(new, target), Some(old), Some(TARGET)), expected);
    }

    fn replace(carried: CarriedStatus) -> CheckPut {
        CheckPut::Replace { carried }
    }

    fn current() -> CarriedStatus {
        CarriedStatus::Current { status: HealthStatus::Warning, output: Arc::from("slow") }
    }

    #[test]
    fn first_definition_starts_a_check_even_if_invalid() {
        for new in [valid("a", File), invalid("a", File)] {
            assert_eq!(CheckPut::decide(&incoming(&new, TARGET), None, None), replace(CarriedStatus::Absent));
        }
    }

    #[test]
    fn identical_definition_changes_nothing() {
        check(&valid("a", Api), &valid("a", Api), TARGET, CheckPut::Unchanged);
        check(&invalid("a", File), &invalid("a", File), TARGET, CheckPut::Unchanged);
    }

    #[test]
    fn changed_definition_keeps_the_status_of_a_valid_check() {
        check(&valid("a", Api), &valid("b", Api), TARGET, replace(current()));
        check(&valid("a", Api), &valid("a", File), TARGET, replace(current()));
        check(&invalid("a", File), &valid("a", File), TARGET, replace(CarriedStatus::Absent));
    }

    #[test]
    fn other_target_discards_the_status() {
        check(&valid("a", Api), &valid("a", Api), OTHER_TARGET, replace(CarriedStatus::OfOtherTarget));
        check(&invalid("a", File), &valid("a", File), OTHER_TARGET, replace(CarriedStatus::OfOtherTarget));
    }

    #[test]
    fn invalid_definition_spares_only_a_valid_check_of_the_same_origin() {
        check(&valid("a", File), &invalid("a", File), TARGET, CheckPut::KeepRunning);
        check(&valid("a", File), &invalid("a", File), OTHER_TARGET, CheckPut::KeepRunning);
        check(&valid("a", Api), &invalid("a", File), TARGET, replace(current()));
        check(&invalid("a", File), &invalid("b", File), TARGET, replace(CarriedStatus::Absent));
    }

    #[test]
    fn api_definition_is_saved_until_a_file_replaces_it() {
        let operation = |old: RegistrationOrigin, new: RegistrationOrigin| {
            incoming(&valid("b", new), TARGET).store_operation(Some(&valid("a", old)))
        };
        assert!(matches!(operation(File, Api), Some(StoreOperation::PutCheck(..))));
        assert!(matches!(operation(Api, File), Some(StoreOperation::RemoveCheck(_))));
        assert!(operation(File, File).is_none());
        assert!(operation(Api, Ephemeral).is_none());
    }
}
