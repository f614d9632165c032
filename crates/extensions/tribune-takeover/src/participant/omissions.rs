//! The parts of an agent's registrations that Consul's agent has no place for: `undo` names them, and `run` keeps them.

use tribune_core::{CheckKind, CheckSpec};
use tribune_local::{AgentSnapshot, ImportedRegistrations, RegistrationOrigin};

use super::TakeoverParticipant;
use crate::names::list_names;

impl TakeoverParticipant {
    /// Describes what this agent does and Consul's would not. The export names what the catalog shows.
    pub(super) fn describe_omissions(&self) -> Vec<String> {
        let mut texts = Vec::from_iter(self.config.host.features_without_equivalent().into_iter().map(str::to_owned));
        let own = self.config.local_agent.snapshot();
        let timed: Vec<_> = own.checks().filter(|it| is_timed(&it.spec)).map(|it| it.spec.id.to_string()).collect();
        if !timed.is_empty() {
            texts.push(format!("Consul ignores slow_warning and slow_critical of {}.", list_names(&timed)));
        }
        texts
    }

    /// Adds to the registrations of Consul's agent what an `undo` could not hand back.
    pub(super) fn restore_omissions(&self, imported: &mut ImportedRegistrations) {
        let own = self.config.local_agent.snapshot();
        for (instance, _) in &mut imported.services {
            if let Some(service) = own.service(instance.id.as_str()) {
                instance.restore_newer_fields(&service.instance);
            }
        }
        for (spec, _) in &mut imported.checks {
            restore_check_fields(spec, &own);
        }

        // The import skips one whose service has been deregistered in Consul.
        for check in own.checks().filter(|it| it.kind == CheckKind::Host && it.origin() == RegistrationOrigin::Api) {
            if !imported.checks.iter().any(|(spec, _)| spec.id.folded() == check.spec.id.folded()) {
                let token = self.config.host.secret_of(&own.check_token(check));
                imported.checks.push((CheckSpec::clone(&check.spec), token));
            }
        }
    }
}

fn is_timed(spec: &CheckSpec) -> bool {
    spec.slow_warning.is_some() || spec.slow_critical.is_some()
}

fn restore_check_fields(spec: &mut CheckSpec, own: &AgentSnapshot) {
    let Some(check) = own.check(spec.id.as_str()) else { return };
    if is_timed(&check.spec) && spec.definition.has_target_of(&check.spec.definition) {
        spec.slow_warning = check.spec.slow_warning;
        spec.slow_critical = check.spec.slow_critical;
    }
}
