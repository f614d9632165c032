//! Makes the Consul agent on this host register what Tribune's agent has. It would otherwise revert the catalog to
//! its own registrations, in which all TTL checks have expired.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::{StreamExt as _, stream};
use http::StatusCode;
use serde::Serialize;
use serde_json::{Value, json};
use tokio::time::timeout;
use tribune_api::query_parameters::PercentEncoded;
use tribune_core::acl::TokenSecret;
use tribune_core::check::is_maintenance_check;
use tribune_core::{CheckKind, CheckSpec, HealthStatus, ServiceInstance};
use tribune_local::{AgentSnapshot, ImportedRegistrations, RegistrationOrigin};
use tribune_snapshot::consul::{check_definition, service_definition};

use super::TakeoverParticipant;
use crate::consul_api::ConsulFailure;

/// Maximum number of concurrent requests to Consul's agent.
pub(super) const REQUESTS_MAX: usize = 16;

/// Maximum number of failed requests to report.
const WARNINGS_MAX: usize = 10;

/// Timeout of a request to Consul's agent, which holds one for 7 s during an election.
pub(super) const AGENT_TIMEOUT: Duration = Duration::from_secs(10);

pub(super) const NO_RESPONSE: &str = "Consul's agent did not respond in time";

/// One `PUT` to Consul's agent.
pub(super) struct AgentWrite {
    pub(super) target: String,
    pub(super) token: Option<TokenSecret>,
    pub(super) body: Value,
    pub(super) purpose: WritePurpose,
}

#[derive(Clone)]
pub(super) enum WritePurpose {
    Registration,
    /// Removes the entry that has `id` in this `field` of a catalog deregistration.
    Removal {
        field: &'static str,
        id: String,
    },
    /// Reports the result of a check with this TTL.
    Renewal(Duration),
}

impl AgentWrite {
    fn new(path: &str, token: Option<TokenSecret>, body: &impl Serialize) -> Self {
        let body = serde_json::to_value(body).unwrap_or_default();
        Self { target: format!("/v1/agent/{path}"), token, body, purpose: WritePurpose::Registration }
    }

    fn removing(self, field: &'static str, id: &str) -> Self {
        Self { purpose: WritePurpose::Removal { field, id: id.to_owned() }, ..self }
    }

    fn maintenance(spec: &CheckSpec, enable: bool, token: Option<TokenSecret>) -> Self {
        let subject = spec.service_id.as_ref().map(|id| format!("service/maintenance/{}", PercentEncoded(id.as_str())));
        let subject = subject.as_deref().unwrap_or("maintenance");
        Self::new(&format!("{subject}?enable={enable}&reason={}", PercentEncoded(&spec.notes)), token, &())
    }
}

impl TakeoverParticipant {
    /// Sends all differences. Returns the requests that Consul rejected as warnings, and fails if it does not respond.
    pub(super) async fn hand_back(&self) -> Result<Vec<String>, String> {
        let _turn = self.handback_turn.lock().await;
        let in_consul = self.read_consul_files().await?;
        let own = self.config.local_agent.snapshot();

        let mut warnings = Vec::new();
        for writes in self.plan_handback(&own, &in_consul) {
            let calls = writes.into_iter().map(|write| async move { self.send_write(&write).await });
            let mut results = stream::iter(calls.collect::<Vec<_>>()).buffer_unordered(REQUESTS_MAX);
            while let Some(result) = results.next().await {
                match result {
                    Err(failure) if failure.status.is_none() => return Err(failure.text),
                    Err(failure) if warnings.len() < WARNINGS_MAX => warnings.push(failure.text),
                    _ => {}
                }
            }
        }
        Ok(warnings)
    }

    /// Returns the writes that bring Consul's agent up to date, in stages. Those of one stage may be sent in any order.
    pub(super) fn plan_handback(&self, own: &AgentSnapshot, in_consul: &ImportedRegistrations) -> Vec<Vec<AgentWrite>> {
        let mut stages = Vec::from(removals(own, in_consul));
        stages.push(self.service_registrations(own, in_consul));
        stages.push(self.check_registrations(own, in_consul));
        stages.push(self.ttl_renewals(own));
        stages
    }

    /// Sends one write. The removal of something that is already gone succeeds.
    pub(super) async fn send_write(&self, write: &AgentWrite) -> Result<(), ConsulFailure> {
        let call = self.config.consul.put_known_fields(&write.target, write.token.as_ref(), write.body.clone());
        let is_removal = matches!(write.purpose, WritePurpose::Removal { .. });
        match timeout(AGENT_TIMEOUT, call).await {
            Ok(Err(failure)) if is_removal && failure.status == Some(StatusCode::NOT_FOUND) => Ok(()),
            Ok(result) => result.map(drop),
            Err(_) => Err(ConsulFailure { status: None, is_unsent: false, text: NO_RESPONSE.to_owned() }),
        }
    }

    fn service_registrations(&self, own: &AgentSnapshot, in_consul: &ImportedRegistrations) -> Vec<AgentWrite> {
        let known: BTreeMap<_, _> =
            in_consul.services.iter().map(|(it, token)| (it.id.folded(), (it, token))).collect();
        let registered = own.services().filter(|service| service.origin() == RegistrationOrigin::Api);
        let changed = registered.filter_map(|service| {
            let instance = service.as_registered();
            let token = self.config.host.secret_of(&service.sync_token());
            let is_same = |(old, old_token): &(&ServiceInstance, &_)| {
                service_definition(old) == service_definition(&instance) && **old_token == token
            };
            let old = known.get(&instance.id.folded());
            if old.is_some_and(is_same) {
                return None;
            }

            let mut definition = service_definition(&instance);
            // Other sites would see a new instance as healthy until its checks follow. In the pause of an undo, it
            // matters more that a check that Consul rejects does not cost the instance.
            if old.is_none() && !self.route().paused {
                for check in own.checks_of(instance.id.as_str()) {
                    let can_be_nested = ![CheckKind::Maintenance, CheckKind::Host].contains(&check.kind);
                    if check.status != HealthStatus::Passing && can_be_nested {
                        let mut nested = check_definition(&check.spec, check.status);
                        nested.service_id.clear();
                        definition.checks.push(nested);
                    }
                }
            }
            Some(AgentWrite::new("service/register", token, &definition))
        });
        changed.collect()
    }

    fn check_registrations(&self, own: &AgentSnapshot, in_consul: &ImportedRegistrations) -> Vec<AgentWrite> {
        let known: BTreeMap<_, _> = in_consul.checks.iter().map(|(it, token)| (it.id.folded(), (it, token))).collect();
        let registered = own.checks().filter(|check| check.origin() == RegistrationOrigin::Api);
        // Consul's agent rejects a host check. The export of `undo` names them.
        let changed = registered.filter(|check| check.kind != CheckKind::Host).filter_map(|check| {
            let old = known.get(&check.spec.id.folded());
            let token = self.config.host.secret_of(&own.check_token(check));
            if check.kind == CheckKind::Maintenance {
                return old.is_none().then(|| AgentWrite::maintenance(&check.spec, true, token));
            }
            let definition = check_definition(&check.spec, check.status);
            let is_same = old.is_some_and(|(old, old_token)| {
                check_definition(old, check.status) == definition && **old_token == token
            });
            (!is_same).then(|| AgentWrite::new("check/register", token, &definition))
        });
        changed.collect()
    }

    fn ttl_renewals(&self, own: &AgentSnapshot) -> Vec<AgentWrite> {
        let renewals = own.checks().filter(|check| check.kind == CheckKind::Ttl).map(|check| {
            let token = own.check_token(check);
            let body = json!({"Status": check.status.as_str(), "Output": &*check.output});
            let path = format!("check/update/{}", PercentEncoded(check.spec.id.as_str()));
            let purpose = WritePurpose::Renewal(check.spec.definition.ttl.unwrap_or(Duration::MAX));
            AgentWrite { purpose, ..AgentWrite::new(&path, self.config.host.secret_of(&token), &body) }
        });
        renewals.collect()
    }
}

/// Returns the stages that remove what only `in_consul` has.
pub(super) fn removals(own: &AgentSnapshot, in_consul: &ImportedRegistrations) -> [Vec<AgentWrite>; 2] {
    [check_removals(own, in_consul), service_removals(own, in_consul)]
}

/// Removes the checks that are gone, except those that go with their service.
fn check_removals(own: &AgentSnapshot, in_consul: &ImportedRegistrations) -> Vec<AgentWrite> {
    let gone = in_consul.checks.iter().filter(|(spec, _)| {
        own.check(spec.id.as_str()).is_none()
            && spec.service_id.as_ref().is_none_or(|id| own.service(id.as_str()).is_some())
    });
    let remove = |(spec, token): &(CheckSpec, Option<TokenSecret>)| {
        let id = spec.id.as_str();
        let write = if is_maintenance_check(id) {
            AgentWrite::maintenance(spec, false, token.clone())
        } else {
            AgentWrite::new(&format!("check/deregister/{}", PercentEncoded(id)), token.clone(), &())
        };
        write.removing("CheckID", id)
    };
    gone.map(remove).collect()
}

/// Removes the services that are gone. Consul removes a sidecar with its service.
fn service_removals(own: &AgentSnapshot, in_consul: &ImportedRegistrations) -> Vec<AgentWrite> {
    let is_gone = |id: &str| own.service(id).is_none();
    let belongs_to_service = |instance: &ServiceInstance| {
        let service = instance.id.as_str().strip_suffix("-sidecar-proxy");
        instance.mesh.as_ref().is_some_and(|role| role.is_sidecar) && service.is_some_and(is_gone)
    };
    let gone = in_consul.services.iter().filter(|(it, _)| is_gone(it.id.as_str()) && !belongs_to_service(it));
    gone.map(|(it, token)| {
        AgentWrite::new(&format!("service/deregister/{}", PercentEncoded(it.id.as_str())), token.clone(), &())
            .removing("ServiceID", it.id.as_str())
    })
    .collect()
}
