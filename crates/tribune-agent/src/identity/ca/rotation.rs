//! Replaces the built-in CA on the servers of a datacenter.
//!
//! ```text
//!   the leader signs with a new key ─▶ the other servers copy it ─▶ agents renew ─▶ the leader retires the old root
//! ```
//!
//! The old key signs the new root, and agents present this chain, so a peer that has only an old root can verify them.
//! The leader finally reports the new root to the primary datacenter, from which the others replicate it.
//!
//! The state of a rotation is the CA file of each server, and every server copies the latest one. So a new leader
//! resumes it, a server that was offline catches up in the same way, and neither the log nor a restore is involved.
//! A server fetches the CA with its own key, not with a certificate: that of a server which was offline is no longer
//! accepted, and a server that was expelled can forge one until the old root is retired.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use axum::extract::Request;
use futures::future::{BoxFuture, join_all};
use http::StatusCode;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep, timeout};
use tracing::{debug, info, warn};
use tribune_api::ca::OutdatedPeer;
use tribune_core::{Backoff, Index, State};
use tribune_gossip::MemberStatus;
use tribune_net::{AgentCa, CaHistory, CaVersion, KeyHolders, NodeEndpoint, TlsCredentials};
use tribune_raft::{LeaderDuty, LeaderTerm, Replica};
use tribune_rpc::NodeCall;

use super::builtin_ca::BuiltinCa;
use super::trusted_roots::announced_version;
use crate::identity::certificates::calls::CaReport;
use crate::identity::hosts::host_caller::{confirm_host, find_host, presented_key};
use crate::identity::known_servers::ConfirmedServer;
use crate::identity::security::NodeSecurity;
use crate::local_server::LocalServer;
use crate::membership;
use crate::rpc_message::{RpcRefusal, encode_message};

/// Interval between checks for whether anything has to be done. They cause no traffic.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// The delays between comparisons while there is a reason to expect a later CA.
const COMPARISON_BACKOFF: Backoff = Backoff::new(CHECK_INTERVAL, Duration::from_secs(2));

/// Interval between comparisons without such a reason, for a server that gossip does not reach.
const COMPARISON_INTERVAL: Duration = Duration::from_secs(60);

/// Delay after a failure to lock out an expelled server.
const RETRY_PAUSE: Duration = Duration::from_secs(2);

/// How long another server may take to respond.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(3);

/// Maximum number of members that are asked in one round if no Raft server responds.
const CLAIMED_SERVERS_MAX: usize = 16;

/// How long the leader waits for live hosts to renew. They spread their requests over up to 20 seconds. A host that
/// misses it loses its connections, and then renews.
const RENEWAL_WAIT: Duration = Duration::from_secs(40);

/// Time for the requests on connections with old certificates to end, before those are aborted.
const DRAIN_TIME: Duration = Duration::from_secs(5);

/// One server's part in the rotations of its CA.
#[derive(Clone)]
pub(crate) struct CaRotation {
    pub(crate) server: LocalServer,
    pub(crate) builtin: Arc<BuiltinCa>,
    pub(crate) security: NodeSecurity,
}

/// The response of another server.
struct ServerCaReport {
    endpoint: NodeEndpoint,
    is_voter: bool,
    report: CaReport,
}

/// Decides when a server compares its CA with those of the others.
struct CaComparisonSchedule {
    backoff: Backoff,
    compared: Instant,
}

impl LeaderDuty for CaRotation {
    /// The term is not needed, because a rotation writes only to the CA files and the Raft configuration.
    fn lead<'a>(&'a self, term: &'a LeaderTerm) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            tokio::join!(Box::pin(self.follow_expulsions(term)), Box::pin(self.complete_rotations()));
        })
    }
}

impl CaRotation {
    /// Starts a rotation, even during another one, whose key a server that was expelled since may have.
    pub(crate) async fn start(&self) -> anyhow::Result<()> {
        let reports = self.ask_raft_servers().await;
        self.copy_latest(&reports).await?;
        let state = self.server.replica.confirmed_state().await?;
        let is_expelled = state.acl().is_expelled_server(self.server.own_info.name.as_str());
        ensure!(
            !is_expelled,
            "the leader has been expelled, and must not learn the new CA key; stop its agent, so that another server \
             becomes the leader"
        );
        let servers = state.acl().hosts().filter(|host| host.is_server).map(|host| host.id.clone()).collect();
        let holders = KeyHolders { servers, last_expulsion: state.acl().last_server_expulsion() };

        let current = self.builtin.current();
        let mut names = self.builtin.configured_names.clone();
        if reports.len() + 1 < self.server.replica.cluster().servers.len() {
            // A server that has not responded may need any of the current names.
            names.extend(current.permitted_names.iter().cloned());
        }
        names.extend(reports.into_iter().flat_map(|other| other.report.configured_names));

        // The first server keeps its name, also if an earlier version has permitted that with its subdomains.
        let nodes = state.acl().hosts().filter(|host| host.is_server).map(|host| host.node.to_string());
        let hosts: Vec<String> = nodes.filter(|node| current.permits(node)).collect();

        let next = current.rotate(self.builtin.domain(), &names, &hosts, holders)?;
        let generation = next.version.generation;
        ensure!(self.store(next).await?, "another rotation has just changed the CA; try again");
        info!(generation, "started a rotation of the datacenter's CA");
        Ok(())
    }

    /// Returns the enrolled hosts that have not announced `version`, except the absent ones.
    pub(crate) fn outdated_hosts(&self, version: CaVersion) -> Vec<OutdatedPeer> {
        let state = self.server.replica.state();
        let members = self.server.pool.members();
        let mut outdated = Vec::new();
        for host in state.acl().hosts().filter(|host| !state.is_host_absent(host)) {
            let member = members.get(host.node.as_str());
            if member.map(announced_version).unwrap_or_default() < version {
                let reachable = member.is_some_and(|member| member.status == MemberStatus::Alive);
                outdated.push(OutdatedPeer { name: host.node.to_string(), reachable });
            }
        }
        outdated
    }

    /// Copies the later CAs of other servers. Never returns.
    pub(crate) async fn follow_servers(&self) {
        let roots = &self.security.roots;
        let mut announced = CaVersion::default();
        let mut schedule = CaComparisonSchedule::new(Instant::now());
        let mut reported = String::new();
        loop {
            sleep(CHECK_INTERVAL).await;
            roots.announce(&self.server.pool, &mut announced).await;
            if self.server.replica.cluster().is_leader {
                // The other nodes learn from the leader whom to ask for the roots after a restart.
                self.security.known_servers.confirm(ConfirmedServer::all_of(&self.server.replica)).await;
            }
            // The others may reject this server because its root has been retired.
            let is_cut_off = !self.server.replica.leader_status().known_leader;
            let may_lag = is_cut_off || roots.version().is_rotating() || roots.lags_behind_servers(&self.server.pool);
            if !schedule.is_due(may_lag, Instant::now()) {
                continue;
            }

            let mut reports = self.ask_raft_servers().await;
            if reports.is_empty() && is_cut_off {
                reports = self.ask_claimed_servers().await;
            }
            let reason = self.copy_latest(&reports).await.err().map(|error| format!("{error:#}")).unwrap_or_default();
            if !reason.is_empty() && reason != reported {
                warn!(why = %reason, "failed to copy the datacenter's new CA; retrying");
            }
            reported = reason;
            schedule.note_comparison(Instant::now());
        }
    }

    async fn follow_expulsions(&self, term: &LeaderTerm) {
        loop {
            sleep(CHECK_INTERVAL).await;
            if let Err(error) = self.lock_out_expelled(term).await {
                warn!(why = format!("{error:#}"), "failed to lock out an expelled server; retrying");
                sleep(RETRY_PAUSE).await;
            }
        }
    }

    async fn lock_out_expelled(&self, term: &LeaderTerm) -> anyhow::Result<()> {
        let replica = &self.server.replica;
        // The key is replaced even if the removal has to wait for a quorum.
        let removal = Box::pin(self.server.remove_expelled_servers(term)).await;
        let may_be_due = is_held_by_expelled(&self.builtin.current(), &replica.state());
        if may_be_due {
            // A new leader may lack the last entries of the log, or a rotation that its predecessor has started.
            self.copy_latest(&self.ask_raft_servers().await).await?;
            let state = replica.confirmed_state().await?;
            if is_held_by_expelled(&self.builtin.current(), &state) {
                Box::pin(self.start()).await?;
            }
        }
        Ok(removal?)
    }

    async fn complete_rotations(&self) {
        loop {
            sleep(CHECK_INTERVAL).await;
            if self.security.roots.version().is_rotating()
                && let Err(error) = self.retire_old_roots().await
            {
                warn!(why = format!("{error:#}"), "failed to retire the old root of the datacenter's CA; retrying");
            }
        }
    }

    async fn retire_old_roots(&self) -> anyhow::Result<()> {
        let mut ca = self.builtin.current();
        let renewed = async {
            while self.outdated_hosts(ca.version).iter().any(|host| host.reachable) {
                sleep(CHECK_INTERVAL).await;
            }
        };
        if timeout(RENEWAL_WAIT, renewed).await.is_err() {
            debug!("no longer waiting for the hosts that have not renewed their certificates");
        }
        sleep(DRAIN_TIME).await;

        let reports = self.ask_raft_servers().await;
        let cluster = self.server.replica.cluster();
        if !cluster.is_leader || self.builtin.current() != ca {
            debug!("keeping the old root because the leader or the CA has changed");
            return Ok(());
        }
        // Tags can be forged, but these responses cannot. Without a majority, the retirement would cost the quorum.
        let root = ca.certificate_der()?;
        let holders = 1 + reports.iter().filter(|other| other.is_voter && other.report.history.root == root).count();
        let voters = cluster.servers.iter().filter(|member| member.voter).count();
        ensure!(holders > voters / 2, "only {holders} of {voters} voters have the new key; check the others' logs");

        ca.retire_predecessors();
        self.store(ca).await.map(drop)
    }

    /// Copies a CA that supersedes this server's. The one that most servers have comes first, so that a server which
    /// has left cannot outbid them with the old key.
    async fn copy_latest(&self, reports: &[ServerCaReport]) -> anyhow::Result<()> {
        let own = self.builtin.current().history()?;
        let votes = |history: &CaHistory| reports.iter().filter(|other| other.report.history == *history).count();
        let later = reports.iter().filter(|other| other.report.history.supersedes(&own));
        let Some(source) = later.max_by_key(|other| (votes(&other.report.history), other.report.history.version))
        else {
            return Ok(());
        };

        // The server must prove that it has the new key.
        let root = std::slice::from_ref(&source.report.history.root);
        let client = self.security.client_trusting(TlsCredentials::trusting(root, self.builtin.domain())?);
        let client = client.with_host_key(self.security.host_key.as_ref().context("this server has no key")?);
        let deadline = Instant::now() + RESPONSE_TIMEOUT;
        let response = Box::pin(client.call(&source.endpoint, NodeCall::CaKey.path(), &(), deadline)).await;
        let ca: AgentCa = response.with_context(|| source.endpoint.to_string())?;
        self.store(ca).await.map(drop)
    }

    async fn store(&self, ca: AgentCa) -> anyhow::Result<bool> {
        let builtin = Arc::clone(&self.builtin);
        spawn_blocking(move || builtin.adopt(ca)).await?
    }

    async fn ask_raft_servers(&self) -> Vec<ServerCaReport> {
        let mut calls = Vec::new();
        for member in &self.server.replica.cluster().servers {
            let is_expelled = self.server.replica.state().acl().is_expelled_server(member.server.name.as_str());
            if member.server.id != self.server.own_info.id && !is_expelled {
                calls.push(self.ask(self.server.current_endpoint(&member.server), member.voter));
            }
        }
        join_all(calls).await.into_iter().flatten().collect()
    }

    /// Asks the servers in gossip, for a server that has no log yet or whose peers have all been replaced.
    async fn ask_claimed_servers(&self) -> Vec<ServerCaReport> {
        let own = self.security.roots.version();
        let mut calls = Vec::new();
        for member in self.server.pool.members().servers() {
            if calls.len() < CLAIMED_SERVERS_MAX
                && announced_version(member) > own
                && let Some(address) = membership::rpc_address(member)
            {
                calls.push(self.ask(NodeEndpoint { address, datacenter: self.server.datacenter.clone() }, false));
            }
        }
        join_all(calls).await.into_iter().flatten().collect()
    }

    async fn ask(&self, endpoint: NodeEndpoint, is_voter: bool) -> Option<ServerCaReport> {
        let client = self.security.client_trusting(self.security.wan_tls()?);
        let deadline = Instant::now() + RESPONSE_TIMEOUT;
        let report = client.call(&endpoint, NodeCall::CaHistory.path(), &(), deadline).await.ok()?;
        Some(ServerCaReport { endpoint, is_voter, report })
    }
}

impl CaComparisonSchedule {
    fn new(now: Instant) -> Self {
        Self { backoff: COMPARISON_BACKOFF, compared: now }
    }

    /// `may_lag` is whether there is a reason to expect a later CA. Without one, the backoff starts over.
    fn is_due(&mut self, may_lag: bool, now: Instant) -> bool {
        if !may_lag {
            self.backoff.reset();
        }
        let interval = if may_lag { self.backoff.delay() } else { COMPARISON_INTERVAL };
        now - self.compared >= interval
    }

    fn note_comparison(&mut self, now: Instant) {
        self.compared = now;
        let _elapsed = self.backoff.next_delay();
    }
}

/// Returns whether a server was expelled after the key was made. A rebuilt datacenter starts its indexes again.
pub(crate) fn is_held_by_expelled(ca: &AgentCa, state: &State) -> bool {
    let expulsion = state.acl().last_server_expulsion();
    expulsion != Index(0) && expulsion != ca.holders.last_expulsion
}

/// Responds to [`NodeCall::CaHistory`] or [`NodeCall::CaKey`].
pub(crate) async fn respond_with_ca(
    call: NodeCall,
    builtin: &BuiltinCa,
    replica: &Replica,
    request: Request,
) -> Result<Vec<u8>, RpcRefusal> {
    // It is read first, so that the caller is not judged by a state from before the key.
    let ca = builtin.current();
    if call == NodeCall::CaHistory {
        let history = ca.history().map_err(|error| (StatusCode::INTERNAL_SERVER_ERROR, error.to_string()))?;
        return encode_message(&CaReport { history, configured_names: builtin.configured_names.clone() });
    }

    let key = presented_key(&request)?;
    let mut host = find_host(replica, &key).await?;
    // This server may not know of an expulsion. Those that the key was made for need no quorum, which may depend on them.
    if host.is_server && !ca.holders.servers.contains(&host.id) {
        host = confirm_host(replica, &key).await?;
    }
    if !host.is_server {
        debug!(host = %host.node, "refusing the signing key because the host has not enrolled as a server");
        return Err((StatusCode::FORBIDDEN, "this host is not a server: join with an invitation for one".to_owned()));
    }
    debug!(host = %host.node, generation = ca.version.generation, "sending the signing key to an enrolled server");
    encode_message(&ca)
}

#[cfg(test)]
mod tests {
    use tribune_core::Timestamp;
    use tribune_core::acl::{HostChange, HostCredential, HostPublicKey, SecretHash, TokenSecret};

    use super::*;
    use crate::identity::fixtures::TestCredentials;
    use crate::local_server::fixtures::start_local_server;
    use crate::supervisor::fixtures::{LoneLeader, TestLan, dc, eventually, node, while_running};

    /// Advances to the next comparison, and returns the milliseconds until then.
    fn next_pause(schedule: &mut CaComparisonSchedule, may_lag: bool) -> u128 {
        let mut pause = CHECK_INTERVAL;
        let start = schedule.compared;
        while !schedule.is_due(may_lag, start + pause) {
            pause += CHECK_INTERVAL;
        }
        schedule.note_comparison(start + pause);
        pause.as_millis()
    }

    #[test]
    fn comparisons_back_off_while_a_later_ca_is_expected_and_are_rare_otherwise() {
        let mut schedule = CaComparisonSchedule::new(Instant::now());
        assert_eq!([true; 5].map(|may_lag| next_pause(&mut schedule, may_lag)), [250, 500, 1000, 2000, 2000]);
        assert!(!schedule.is_due(false, schedule.compared + CHECK_INTERVAL));
        assert_eq!(next_pause(&mut schedule, true), 250);
        assert_eq!(next_pause(&mut schedule, false), COMPARISON_INTERVAL.as_millis());
    }

    /// A leader whose datacenter has one more enrolled server, node 2, which is neither in gossip nor in Raft.
    struct RotatingLeader {
        leader: LoneLeader,
        rotation: CaRotation,
        _credentials: TestCredentials,
        _lan: TestLan,
    }

    impl RotatingLeader {
        async fn start() -> Self {
            let leader = LoneLeader::start().await;
            for number in [1, 2] {
                let node = node(number).name;
                let token = SecretHash::of(&TokenSecret::new(node.as_str()));
                let credential = HostCredential { key: HostPublicKey(vec![number]), token };
                let change = HostChange::AddFirstServer { node, datacenter: dc("dc1"), credential, now: Timestamp(1) };
                leader.write(change.into()).await;
            }
            let mut lan = TestLan::default();
            let server = start_local_server(&leader.replica, &mut lan).await;
            let credentials = TestCredentials::generate();
            let rotation =
                CaRotation { server, builtin: credentials.builtin.clone(), security: credentials.security.clone() };
            Self { leader, rotation, _credentials: credentials, _lan: lan }
        }

        fn lead(&self) -> BoxFuture<'_, ()> {
            self.rotation.lead(&self.leader.term)
        }

        fn version(&self) -> CaVersion {
            self.rotation.builtin.current().version
        }

        async fn expel(&self, number: u8) {
            self.leader.write(HostChange::Expel { node: node(number).name, keeps_invitation: false }.into()).await;
        }
    }

    #[tokio::test(start_paused = true)]
    async fn the_old_root_is_retired_once_the_reachable_hosts_have_renewed() {
        let server = Box::pin(RotatingLeader::start()).await;
        let services = futures::future::join(server.lead(), Box::pin(server.rotation.follow_servers()));
        while_running(services, async {
            Box::pin(server.rotation.start()).await.unwrap();
            sleep(DRAIN_TIME / 2).await;
            assert_eq!(server.version(), CaVersion { oldest_trusted: 0, generation: 1 });
            sleep(DRAIN_TIME).await;
            assert_eq!(server.version(), CaVersion { oldest_trusted: 1, generation: 1 });
        })
        .await;
        server.leader.stop().await;
    }

    #[tokio::test(start_paused = true)]
    async fn a_live_host_that_does_not_renew_delays_the_retirement_for_a_limited_time() {
        // Without `follow_servers`, node 1 never announces its new certificate.
        let server = Box::pin(RotatingLeader::start()).await;
        while_running(server.lead(), async {
            Box::pin(server.rotation.start()).await.unwrap();
            sleep(RENEWAL_WAIT).await;
            assert!(server.version().is_rotating());
            eventually("the old root is retired", || !server.version().is_rotating()).await;
        })
        .await;
        server.leader.stop().await;
    }

    #[tokio::test(start_paused = true)]
    async fn an_expulsion_causes_one_rotation_without_the_expelled_server() {
        let server = Box::pin(RotatingLeader::start()).await;
        while_running(server.lead(), async {
            sleep(RETRY_PAUSE * 2).await;
            assert_eq!(server.version().generation, 0);
            server.expel(2).await;
            eventually("a rotation starts", || server.version().generation > 0).await;
            sleep(RETRY_PAUSE * 2).await;
            assert_eq!(server.version().generation, 1);
        })
        .await;
        let remaining = server.leader.replica.state().acl().host_named("n1").unwrap().id.clone();
        assert_eq!(server.rotation.builtin.current().holders.servers, [remaining]);
        server.leader.stop().await;
    }

    #[tokio::test(start_paused = true)]
    async fn an_expelled_leader_generates_no_key() {
        let server = Box::pin(RotatingLeader::start()).await;
        server.expel(1).await;
        let error = Box::pin(server.rotation.start()).await.unwrap_err();
        assert!(error.to_string().contains("has been expelled"), "{error}");
        assert_eq!(server.version().generation, 0);
        server.leader.stop().await;
    }
}
