//! Keeps a switch from reverting edits of configuration files. An operator reloads only the agent in charge, so the
//! idle one may still have the definitions that it read last.

use std::collections::{BTreeMap, HashSet};
use std::time::Duration;

use http::{Method, StatusCode};
use serde_json::Value;
use tokio::time::{Instant, sleep};
use tribune_core::acl::TokenSecret;
use tribune_core::takeover::ActiveRegistry;
use tribune_core::{Check, HealthStatus};
use tribune_local::{AgentSnapshot, RegistrationOrigin};
use tribune_snapshot::consul::{check_from_json, instance_from_json};

use super::TakeoverParticipant;
use crate::messages::AgentWarning;
use crate::registrations::{NodeRegistrations, RegistrationChanges};

/// Interval between looks at whether Consul's agent has probed its new checks.
const PROBE_POLL_INTERVAL: Duration = Duration::from_millis(250);

impl TakeoverParticipant {
    /// Reloads the agent of the registry that is not `in_charge`. Returns a warning if that is needed but not allowed.
    pub(super) async fn reload_idle_agent(&self, in_charge: ActiveRegistry) -> Result<Option<String>, String> {
        let host = &self.config.host;
        if in_charge == ActiveRegistry::Consul {
            return host.reload().await.map(|()| None);
        }
        match self.config.consul.call(Method::PUT, "/v1/agent/reload", Some(&host.agent_secret()), "").await {
            Ok(_) => Ok(None),
            Err(failure) if failure.status == Some(StatusCode::FORBIDDEN) => {
                let warning = "Consul's agent may have outdated service files, and reloading it needs the same \
                               acl.tokens.agent_recovery on both agents. Reload it yourself before you accept this.";
                Ok(host.may_have_new_definitions().then(|| warning.to_owned()))
            }
            Err(failure) => Err(failure.text),
        }
    }

    /// Returns warnings about what Consul's agent would change, apart from the registrations that are handed back.
    pub(super) async fn compare_with_consul_agent(&self, probe_wait: Duration) -> Result<Vec<AgentWarning>, String> {
        let deadline = Instant::now() + probe_wait;
        loop {
            let own = self.config.local_agent.snapshot();
            let in_consul = without_api_origin(self.list_in_consul(&own).await?, &own);
            let is_probing = in_consul.checks.iter().any(|check| awaits_first_result(check, &own));
            if is_probing && Instant::now() < deadline {
                sleep(PROBE_POLL_INTERVAL).await;
                continue;
            }

            let mut changes = RegistrationChanges::default();
            changes.add(&self.config.node, &without_api_origin(NodeRegistrations::of(&own), &own), &in_consul);
            return Ok(changes.warnings().collect());
        }
    }

    /// Lists what any of this agent's tokens can see on Consul's agent. Agents never get the operator's token.
    async fn list_in_consul(&self, own: &AgentSnapshot) -> Result<NodeRegistrations, String> {
        let host = &self.config.host;
        let mut tokens: Vec<_> = host.reading_secrets().into_iter().map(Some).chain([None]).collect();
        let services = own.services().filter(|it| it.origin() == RegistrationOrigin::File);
        let checks = own.checks().filter(|it| it.origin() == RegistrationOrigin::File);
        let of_files = services.map(|it| it.sync_token()).chain(checks.map(|it| own.check_token(it)));
        tokens.extend(of_files.map(|token| host.secret_of(&token)));
        let mut seen = HashSet::new();
        tokens.retain(|token| seen.insert(token.as_ref().map(|it| it.expose_secret().to_owned())));

        let instances = self.list_with("/v1/agent/services", &tokens).await?;
        let checks = self.list_with("/v1/agent/checks", &tokens).await?;
        Ok(NodeRegistrations {
            instances: instances.into_values().map(instance_from_json).collect::<Result<_, _>>()?,
            checks: checks.into_values().map(check_from_json).collect::<Result<_, _>>()?,
        })
    }

    async fn list_with(&self, path: &str, tokens: &[Option<TokenSecret>]) -> Result<BTreeMap<String, Value>, String> {
        let mut entries = BTreeMap::new();
        for token in tokens {
            match self.config.consul.call(Method::GET, path, token.as_ref(), "").await {
                Ok(response) => {
                    entries.append(&mut serde_json::from_slice(response.body()).map_err(|error| error.to_string())?);
                }
                Err(failure) if failure.status == Some(StatusCode::FORBIDDEN) => {}
                Err(failure) => return Err(failure.text),
            }
        }
        Ok(entries)
    }
}

/// Removes what was registered through the API of the agent `own`.
fn without_api_origin(mut all: NodeRegistrations, own: &AgentSnapshot) -> NodeRegistrations {
    all.instances.retain(|it| own.service(it.id.as_str()).is_none_or(|own| own.origin() != RegistrationOrigin::Api));
    all.checks.retain(|it| own.check(it.id.as_str()).is_none_or(|own| own.origin() != RegistrationOrigin::Api));
    all
}

fn awaits_first_result(in_consul: &Check, own: &AgentSnapshot) -> bool {
    in_consul.status == HealthStatus::Critical
        && in_consul.output.is_empty()
        && own.check(in_consul.id.as_str()).is_some_and(|own| own.kind.is_probed() && own.status != in_consul.status)
}
