//! Makes the Consul agent on this host register what Tribune's agent has. It would otherwise revert the catalog to
//! its own registrations, in which all TTL checks have expired.

use std::collections::{BTreeMap, HashSet};

use futures::{StreamExt as _, stream};
use serde::Serialize;
use serde_json::{Value, json};
use tribune_api::query_parameters::PercentEncoded;
use tribune_core::acl::TokenSecret;
use tribune_core::check::is_maintenance_check;
use tribune_core::{CheckKind, CheckSpec, ServiceInstance};
use tribune_local::{AgentSnapshot, ImportedRegistrations, RegistrationOrigin};
use tribune_snapshot::consul::{check_definition, service_definition};

use super::TakeoverParticipant;

/// Maximum number of concurrent requests to Consul's agent.
const REQUESTS_MAX: usize = 16;

/// Maximum number of failed requests to report.
const WARNINGS_MAX: usize = 10;

/// One `PUT` to Consul's agent.
struct AgentWrite {
    target: String,
    token: Option<TokenSecret>,
    body: Value,
}

impl AgentWrite {
    fn new(path: &str, token: Option<TokenSecret>, body: &impl Serialize) -> Self {
        Self { target: format!("/v1/agent/{path}"), token, body: serde_json::to_value(body).unwrap_or_default() }
    }

    fn maintenance(spec: &CheckSpec, enable: bool, token: Option<TokenSecret>) -> Self {
        let subject = spec.service_id.as_ref().map(|id| format!("service/maintenance/{}", PercentEncoded(id.as_str())));
        let subject = subject.as_deref().unwrap_or("maintenance");
        Self::new(&format!("{subject}?enable={enable}&reason={}", PercentEncoded(&spec.notes)), token, &())
    }
}

impl TakeoverParticipant {
    /// Sends the differences from `in_consul`. Returns the requests that Consul rejected as warnings, and fails if it
    /// does not respond.
    pub(super) async fn hand_back(&self, in_consul: ImportedRegistrations) -> Result<Vec<String>, String> {
        let own = self.config.local_agent.snapshot();
        let stages = [
            check_removals(&own, &in_consul),
            service_removals(&own, &in_consul),
            self.service_registrations(&own, &in_consul),
            self.check_registrations(&own, &in_consul),
            self.ttl_renewals(&own),
        ];

        let mut warnings = Vec::new();
        // Until Consul has restored Tribune's tokens, its agent would cache a new one as unknown.
        let tokens = in_consul.services.iter().map(|it| &it.1).chain(in_consul.checks.iter().map(|it| &it.1));
        let known: HashSet<_> = tokens.flatten().map(TokenSecret::expose_secret).collect();
        let is_known = |token: &TokenSecret| self.route().paused || known.contains(token.expose_secret());
        for mut writes in stages {
            writes.retain(|write| write.token.as_ref().is_none_or(is_known));
            let calls = writes.into_iter().map(|AgentWrite { target, token, body }| async move {
                self.config.consul.put_known_fields(&target, token.as_ref(), body).await
            });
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
            (!known.get(&instance.id.folded()).is_some_and(is_same))
                .then(|| AgentWrite::new("service/register", token, &service_definition(&instance)))
        });
        changed.collect()
    }

    fn check_registrations(&self, own: &AgentSnapshot, in_consul: &ImportedRegistrations) -> Vec<AgentWrite> {
        let known: BTreeMap<_, _> = in_consul.checks.iter().map(|(it, token)| (it.id.folded(), (it, token))).collect();
        let registered = own.checks().filter(|check| check.origin() == RegistrationOrigin::Api);
        let changed = registered.filter_map(|check| {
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
            AgentWrite::new(
                &format!("check/update/{}", PercentEncoded(check.spec.id.as_str())),
                self.config.host.secret_of(&token),
                &body,
            )
        });
        renewals.collect()
    }
}

/// Removes the checks that are gone, except those that go with their service.
fn check_removals(own: &AgentSnapshot, in_consul: &ImportedRegistrations) -> Vec<AgentWrite> {
    let gone = in_consul.checks.iter().filter(|(spec, _)| {
        own.check(spec.id.as_str()).is_none()
            && spec.service_id.as_ref().is_none_or(|id| own.service(id.as_str()).is_some())
    });
    let remove = |(spec, token): &(CheckSpec, Option<TokenSecret>)| match is_maintenance_check(spec.id.as_str()) {
        true => AgentWrite::maintenance(spec, false, token.clone()),
        false => AgentWrite::new(&format!("check/deregister/{}", PercentEncoded(spec.id.as_str())), token.clone(), &()),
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
    })
    .collect()
}
