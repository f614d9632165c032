//! The condition that must hold from `check` until `finish`: every live Consul member has a live Tribune agent, and
//! requests to that host's usual ports reach it. Jobs refuse to go on without it, and `tribune status` reports it.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::Deserialize;
use tokio::time::{Instant, sleep};
use tribune_api::takeover::FindingSeverity::{Note, Warning};
use tribune_api::takeover::TakeoverRisk;
use tribune_core::FoldedName;
use tribune_core::acl::TokenSecret;

use super::CoordinatorConfig;
use super::attempt::TakeoverAttempt;
use super::findings::{about, finding};
use super::refresh::in_time;
use crate::participant::BYPASSED_INTERVAL;

/// The status of a live member in Consul's API.
const ALIVE: u8 = 1;

/// How long an agent may take to look for a bypass again, and gossip to spread the result.
const REDIRECT_WAIT: Duration = BYPASSED_INTERVAL.saturating_add(Duration::from_secs(3));
const REDIRECT_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// What a job says about the hosts with each risk, and what to do.
const DESCRIPTIONS: [(TakeoverRisk, &str, &str); 3] = [
    (
        TakeoverRisk::MissingAgents,
        "Consul members without a Tribune proxy",
        "Run tribune join -from-consul there, or stop their Consul.",
    ),
    (TakeoverRisk::FailedAgents, "Consul members whose Tribune agent has failed", "Start it, or stop their Consul."),
    (
        TakeoverRisk::BypassedProxy,
        "Hosts whose clients still reach Consul",
        "Repeat tribune join -from-consul there. Tribune's log there names the port.",
    ),
];

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct ConsulMember {
    name: String,
    status: u8,
}

impl CoordinatorConfig {
    /// Returns the hosts that violate the condition, each with the risk that names how.
    pub(super) async fn uncovered_hosts(&self, token: &TokenSecret) -> Result<BTreeMap<String, TakeoverRisk>, String> {
        let response = in_time(async { Ok(self.consul.get("/v1/agent/members", token).await?) }).await?;
        let in_consul: Vec<ConsulMember> =
            serde_json::from_slice(response.body()).map_err(|error| error.to_string())?;
        let proxies = (self.members)().into_iter().filter(|member| member.is_proxy);
        let proxies: BTreeMap<_, _> = proxies.map(|member| (FoldedName::new(&member.name), member)).collect();

        let mut uncovered = BTreeMap::new();
        for ConsulMember { name, .. } in in_consul.into_iter().filter(|member| member.status == ALIVE) {
            match proxies.get(&FoldedName::new(&name)) {
                None => uncovered.insert(name, TakeoverRisk::MissingAgents),
                Some(proxy) if !proxy.is_alive => uncovered.insert(name, TakeoverRisk::FailedAgents),
                Some(proxy) if proxy.is_bypassed => uncovered.insert(name, TakeoverRisk::BypassedProxy),
                Some(_) => None,
            };
        }
        Ok(uncovered)
    }
}

impl TakeoverAttempt<'_> {
    /// Gives hosts that have just redirected their clients the time to announce that.
    pub(super) async fn wait_for_redirects(&self) {
        let deadline = Instant::now() + REDIRECT_WAIT;
        let is_bypassed = || (self.config.members)().iter().any(|member| member.is_alive && member.is_bypassed);
        while is_bypassed() && Instant::now() < deadline {
            sleep(REDIRECT_POLL_INTERVAL).await;
        }
    }

    /// Warns about the hosts that violate the condition.
    pub(super) async fn note_uncovered_hosts(&self) -> Result<(), String> {
        let uncovered = match self.config.uncovered_hosts(&self.request.token).await {
            Ok(uncovered) => uncovered,
            // The idle Consul may not know a token that was created after the switch.
            Err(_) => self.config.uncovered_hosts(&(self.config.agent_secret)()).await?,
        };
        for (risk, description, advice) in DESCRIPTIONS {
            let names: Vec<_> = uncovered.iter().filter(|(_, it)| **it == risk).map(|(name, _)| name.clone()).collect();
            self.note(about(Warning(risk), description, &names, advice));
        }
        Ok(())
    }

    /// Notes if the leader's own token sees fewer members than the operator's. `status` depends on it after the switch.
    pub(super) async fn note_hidden_members(&self) {
        let response = self.config.consul.get("/v1/agent/members", &(self.config.agent_secret)()).await;
        if !response.is_ok_and(|it| !it.headers().contains_key(tribune_api::headers::RESULTS_FILTERED)) {
            let text = "After the switch, tribune status cannot notice a new host that runs only Consul, unless both \
                        agents of each server have the same acl.tokens.agent_recovery.";
            self.note([finding(Note, text)]);
        }
    }
}
