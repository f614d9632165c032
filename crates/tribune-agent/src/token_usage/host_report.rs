//! Tells the servers which tokens this agent holds, so that they can say what a deletion would break.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use smol_str::SmolStr;
use tokio::time::{Instant, sleep, timeout};
use tracing::debug;
use tribune_core::NodeName;
use tribune_core::acl::{HeldToken, HostTokens, SecretHash, TokenSecret};
use tribune_local::{LocalAgent, SyncAuthorizer as _};
use tribune_rpc::Uplink;
use tribune_rpc::calls::ClientReport;

use super::{TokenUsage, now};
use crate::acl::agent_tokens::AgentTokenStore;
use crate::acl::token_authority::TokenAuthorities;
use crate::config::settings::AgentTokenPurpose;

/// Interval at which the tokens are compared with the last report.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Interval at which a report is repeated, because its server may have lost it.
const REPEAT_INTERVAL: Duration = Duration::from_mins(1);
/// Time that one report may take.
const REPORT_TIMEOUT: Duration = Duration::from_secs(5);

/// Where an agent sends its report.
pub(crate) enum HostReportTarget {
    OwnRecord(Arc<TokenUsage>),
    Servers(Uplink),
}

/// The service that reports the tokens of this agent.
pub(crate) struct HostTokenReports {
    pub(crate) node: NodeName,
    pub(crate) local_agent: LocalAgent,
    pub(crate) tokens: Arc<AgentTokenStore>,
    pub(crate) authorities: Arc<TokenAuthorities>,
    pub(crate) target: HostReportTarget,
}

/// What needs one token.
#[derive(Default)]
struct TokenNeeds {
    instances: BTreeSet<SmolStr>,
    settings: Vec<SmolStr>,
}

impl HostTokenReports {
    /// Never returns.
    pub(crate) async fn run(self) {
        let mut report = HostTokens { edition: rand::random(), tokens: Vec::new() };
        let mut due = Instant::now();
        loop {
            let tokens = self.list_tokens();
            if tokens != report.tokens {
                report = HostTokens { edition: rand::random(), tokens };
                due = Instant::now();
            }
            if due <= Instant::now() {
                match self.send(report.clone()).await {
                    Ok(()) => due = Instant::now() + REPEAT_INTERVAL,
                    Err(error) => debug!(%error, "failed to report the tokens of this agent"),
                }
            }
            sleep(CHECK_INTERVAL).await;
        }
    }

    fn list_tokens(&self) -> Vec<HeldToken> {
        let mut needs = BTreeMap::<TokenSecret, TokenNeeds>::new();
        let snapshot = self.local_agent.snapshot();
        for service in snapshot.services() {
            let id = service.instance.id.as_str();
            let of_checks = snapshot.checks_of(id).map(|check| snapshot.check_token(check));
            for token in of_checks.chain([service.sync_token()]) {
                needs.entry(self.authorities.secret_of(&token)).or_default().instances.insert(id.into());
            }
        }
        let configured = self.tokens.load();
        // The servers do not know the recovery token.
        for purpose in AgentTokenPurpose::ALL.into_iter().filter(|it| *it != AgentTokenPurpose::AgentRecovery) {
            if let Some(secret) = configured.get(purpose) {
                needs.entry(secret.clone()).or_default().settings.push(purpose.key().into());
            }
        }
        needs.remove(&TokenSecret::ANONYMOUS);

        let describe = |(secret, needs): (TokenSecret, TokenNeeds)| HeldToken {
            secret: SecretHash::of(&secret),
            instances: needs.instances.into_iter().collect(),
            settings: needs.settings,
        };
        needs.into_iter().map(describe).collect()
    }

    async fn send(&self, tokens: HostTokens) -> anyhow::Result<()> {
        match &self.target {
            HostReportTarget::OwnRecord(usage) => usage.record.lock().put_host(self.node.folded(), tokens, now()),
            HostReportTarget::Servers(uplink) => {
                let report =
                    ClientReport { node: self.node.clone(), counts: Vec::new(), page: None, tokens: Some(tokens) };
                timeout(REPORT_TIMEOUT, uplink.report_lookups(&report, &self.authorities.reader())).await??;
            }
        }
        Ok(())
    }
}
