//! What each server keeps for external checks, and the call with which the leader asks the others for a second opinion.

pub(crate) mod rounds;

use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::Instant;
use tracing::debug;
use tribune_core::check::{ExternalCheckRules, ExternalMonitor, ExternalProbe, SecondOpinion, SecondOpinionRequest};
use tribune_gossip::MemberStatus;
use tribune_local::{ExternalProber, ProbeCredentials};
use tribune_net::{NodeClient, NodeEndpoint};
use tribune_rpc::NodeCall;

use super::ServerAgent;
use crate::config::settings::ExternalCheckSettings;
use crate::local_server::LocalServer;

/// Added to the timeout of a probe, for the response and for a lookup whose first name server is dead. A server that
/// hangs delays each failure by this long, so it is less than a lookup may take.
const RESPONSE_MARGIN: Duration = Duration::from_secs(7);

/// The parts that last until `external_checks` changes.
pub(crate) struct ConfiguredExternalChecks {
    pub(crate) rules: ExternalCheckRules,
    pub(crate) prober: ExternalProber,
    /// Has no results unless this server leads.
    pub(crate) monitor: Mutex<ExternalMonitor>,
}

/// The other servers, which the leader can ask to probe a target.
pub(crate) struct SecondOpinionSources {
    client: NodeClient,
    /// `None` for a server that is known to have failed.
    servers: Vec<Option<NodeEndpoint>>,
}

/// Keeps `configured` equal to the settings, on every server, because a follower gives second opinions.
pub(crate) async fn follow_external_check_settings(
    mut settings: watch::Receiver<ExternalCheckSettings>,
    credentials: ProbeCredentials,
    configured: watch::Sender<Option<Arc<ConfiguredExternalChecks>>>,
) {
    loop {
        let current = settings.borrow_and_update().clone();
        configured.send_replace(Some(Arc::new(ConfiguredExternalChecks {
            rules: current.rules,
            prober: ExternalProber::new(current.networks, credentials.clone()),
            monitor: Mutex::new(ExternalMonitor::new(current.rules)),
        })));
        if settings.changed().await.is_err() {
            return;
        }
    }
}

impl ServerAgent {
    /// Probes a check for the leader, within this server's own networks and limits.
    pub(super) async fn give_second_opinion(&self, request: &SecondOpinionRequest) -> SecondOpinion {
        let Some(checks) = self.external_checks.borrow().clone() else { return SecondOpinion::Absent };
        let probe = match request.probe(&self.replica.state(), checks.rules) {
            Ok(probe) => probe,
            Err(opinion) => return opinion,
        };
        metrics::counter!("tribune.external_checks.probes").increment(1);
        let (seen, contact) = checks.prober.probe(&probe).await;
        SecondOpinion::of_probe(&seen, contact)
    }
}

impl SecondOpinionSources {
    /// Lists only Raft peers, because anyone can claim to be a server in gossip.
    pub(crate) fn new(local: &LocalServer, client: NodeClient) -> Self {
        let members = local.pool.members();
        let mut servers = Vec::new();
        for peer in local.replica.cluster().servers {
            if peer.server.id == local.own_info.id {
                continue;
            }
            let has_failed = members.get(peer.server.name.as_str()).is_some_and(|it| it.status != MemberStatus::Alive);
            servers.push(if has_failed { None } else { Some(local.current_endpoint(&peer.server)) });
        }
        Self { client, servers }
    }

    /// Returns the opinion of each server, or `None` if there are some and the probe needs none.
    pub(crate) async fn ask(&self, probe: &ExternalProbe) -> Option<Vec<SecondOpinion>> {
        if self.servers.is_empty() {
            return Some(Vec::new());
        }
        if !probe.needs_opinions {
            return None;
        }
        let opinions = join_all(self.servers.iter().map(|server| self.ask_one(server.as_ref(), probe))).await;
        debug!(node = probe.node().as_str(), check = %probe.spec.id, ?opinions, "asked the other servers to probe");
        Some(opinions)
    }

    async fn ask_one(&self, server: Option<&NodeEndpoint>, probe: &ExternalProbe) -> SecondOpinion {
        let Some(server) = server else { return SecondOpinion::Absent };
        let deadline = Instant::now() + ExternalProber::timeout(probe) + RESPONSE_MARGIN;
        let request = probe.second_opinion_request();
        match self.client.call(server, NodeCall::SecondOpinion.path(), &request, deadline).await {
            Ok(opinion) => opinion,
            // An older version rejects the call. It too may be the only server that reaches the target.
            Err(error) => {
                debug!(server = ?server.address, %error, "cannot ask a server to probe an external check");
                SecondOpinion::Absent
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::supervisor::fixtures::{eventually, while_running};

    #[tokio::test(start_paused = true)]
    async fn configured_checks_follow_a_reload() {
        let settings = watch::Sender::new(ExternalCheckSettings::default());
        let (published, configured) = watch::channel(None);
        let following = follow_external_check_settings(settings.subscribe(), ProbeCredentials::default(), published);
        let is_enabled = || configured.borrow().as_ref().map(|checks| checks.rules.is_enabled);
        while_running(following, async {
            eventually("the first settings apply", || is_enabled() == Some(false)).await;
            settings.send_modify(|settings| settings.rules.is_enabled = true);
            eventually("the new settings apply", || is_enabled() == Some(true)).await;
        })
        .await;
    }
}
