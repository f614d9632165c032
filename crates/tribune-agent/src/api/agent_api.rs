//! The operations on the process behind `/v1/agent`: its description, members, logs, tokens, joining and leaving.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;

use bytes::Bytes;
use futures::future::{BoxFuture, join_all};
use futures::stream::{self, BoxStream, StreamExt as _};
use serde_json::Value;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tracing::Level;
use tribune_api::agent::{AgentMetrics, AgentSelf, AgentVersion, ForceLeaveOutcome, MemberBody};
use tribune_core::acl::TokenSecret;
use tribune_core::{Authority, Node, NodeName};
use tribune_gossip::{GossipMember, GossipPool, MemberStatus};
use tribune_http::{AgentOperations, OperationError};
use tribune_net::PeerRefusals;
use tribune_raft::Replica;

use super::agent_self::{self, AgentDescriber};
use super::{host_error, host_info};
use crate::acl::agent_tokens::AgentTokenStore;
use crate::config::settings::AgentTokenPurpose;
use crate::diagnosis::alerts::channel::AlertChannel;
use crate::federation::{Federation, NO_FEDERATION};
use crate::host_port::resolve_address;
use crate::identity::gossip_keys::sync::KeyringSync;
use crate::identity::hosts::host_name::HostName;
use crate::live_settings::{LiveSettings, ReloadHandle};
use crate::logging::{LogFormat, LogHandle};
use crate::membership::{self, ALONE_TAG, AdvertisedAddresses, REFUSED_TAG};
use crate::role::RunningRole;
use crate::{telemetry, version};

/// The operations of every agent.
pub(crate) struct OwnAgentApi {
    pub(crate) settings: Arc<LiveSettings>,
    pub(crate) record: Node,
    pub(crate) advertised: AdvertisedAddresses,
    pub(crate) describer: AgentDescriber,
    pub(crate) role: RunningRole,
    pub(crate) lan_pool: GossipPool,
    pub(crate) refusals: PeerRefusals,
    pub(crate) tokens: Arc<AgentTokenStore>,
    pub(crate) host_name: HostName,
    /// `None` unless this host is enrolled and gossip is encrypted.
    pub(crate) keyring: Option<Arc<KeyringSync>>,
    pub(crate) log: LogHandle,
    pub(crate) reloads: ReloadHandle,
    pub(crate) alerts: AlertChannel,
    pub(crate) shutdown: ShutdownSignals,
}

/// What the API and the daemon tell each other about a shutdown.
#[derive(Clone, Default)]
pub(crate) struct ShutdownSignals {
    pub(crate) leave_requested: CancellationToken,
    /// Ends the streams of metrics, which would otherwise delay the shutdown.
    pub(crate) streams_ended: CancellationToken,
    /// Set once this node has stopped and saved its data. The error is why it did not leave the datacenter first.
    pub(crate) has_left: watch::Sender<Option<Result<(), String>>>,
}

impl OwnAgentApi {
    /// Returns the WAN member list of an unfederated node: only itself, if it is a server.
    fn members_without_federation(&self) -> Vec<MemberBody> {
        let RunningRole::Server(..) = &self.role else { return Vec::new() };
        let mut own = agent_self::own_member(&self.lan_pool, &self.record.id);
        let settings = self.settings.load();
        own.name = format!("{}.{}", own.name, settings.datacenter);
        own.port = settings.network.wan.map_or(0, |wan| wan.port());
        own.tags.insert(ALONE_TAG.to_owned(), "1".to_owned());
        vec![own]
    }

    /// Returns the federation, or the reason this node has none.
    fn require_federation(&self) -> Result<&Federation, OperationError> {
        match &self.role {
            RunningRole::Server(_, Some(federation)) => Ok(federation),
            RunningRole::Server(_, None) => Err(host_error(NO_FEDERATION)),
            RunningRole::Client(_) => Err(host_error("agent: Must be a server to join WAN cluster")),
        }
    }

    /// Joins members of this datacenter, and returns the failures. An enrolled host may first need their gossip key.
    async fn join_lan(&self, addresses: &[SocketAddr]) -> Vec<(SocketAddr, String)> {
        let failures = self.lan_pool.join(addresses).await.failures;
        let Some(keyring) = &self.keyring else { return failures };
        if failures.len() < addresses.len() {
            return failures;
        }
        match keyring.fetch_keyring_from(addresses).await {
            Ok(()) => self.lan_pool.join(addresses).await.failures,
            Err(error) => {
                let explain = |(address, reason)| (address, format!("{reason}; failed to fetch the keys: {error:#}"));
                failures.into_iter().map(explain).collect()
            }
        }
    }
}

impl AgentOperations for OwnAgentApi {
    fn agent_self(&self) -> AgentSelf {
        agent_self::describe_agent(&self.describer)
    }

    fn list_members(&self, wan: bool) -> Vec<MemberBody> {
        let refusals = self.refusals.current();
        let to_api = |member: &GossipMember| {
            let mut body = membership::api_member(member);
            let addresses = [Some(member.address), membership::rpc_address(member)];
            let refusal = addresses.iter().flatten().find_map(|address| refusals.get(address));
            body.tags.extend(refusal.map(|reason| (REFUSED_TAG.to_owned(), reason.clone())));
            body
        };
        if !wan {
            return self.lan_pool.members().iter().map(to_api).collect();
        }
        match self.role.federation() {
            Some(federation) => federation.members().iter().map(to_api).collect(),
            None => self.members_without_federation(),
        }
    }

    fn agent_ca(&self) -> Option<tribune_http::AgentCaWatch> {
        self.role.server()?.agent_ca.as_ref().map(|store| store.active())
    }

    fn version(&self) -> AgentVersion {
        AgentVersion {
            sha: version::REVISION.to_owned(),
            human_version: version::CONSUL.to_owned(),
            tribune: version::TRIBUNE.to_owned(),
            ..AgentVersion::default()
        }
    }

    fn machine_info(&self) -> BTreeMap<String, Value> {
        host_info::describe_machine(&self.settings.load())
    }

    fn metrics(&self) -> AgentMetrics {
        telemetry::render_json(telemetry::metrics(), &self.settings.load().telemetry)
    }

    fn metrics_intervals(&self) -> BoxStream<'static, ()> {
        let stopped = self.shutdown.streams_ended.clone().cancelled_owned();
        Box::pin(telemetry::metrics().closed_intervals().take_until(stopped))
    }

    fn prometheus_metrics(&self) -> Option<String> {
        telemetry::render_prometheus(telemetry::metrics(), &self.settings.load().telemetry)
    }

    fn stream_logs(&self, level: Level, json: bool) -> BoxStream<'static, Bytes> {
        let form = if json { LogFormat::Json } else { LogFormat::Text };
        match self.log.monitor(level, form) {
            Ok(lines) => Box::pin(lines),
            Err(error) => Box::pin(stream::iter([Bytes::from(format!("{error}\n"))])),
        }
    }

    fn reload_config(&self) -> BoxFuture<'_, Result<BTreeMap<String, String>, OperationError>> {
        Box::pin(async move { self.reloads.reload().await.map_err(host_error) })
    }

    fn test_alerts(&self) -> BoxFuture<'_, Result<(), OperationError>> {
        Box::pin(self.alerts.post_test_message())
    }

    fn default_token(&self) -> Option<TokenSecret> {
        self.tokens.load().get(AgentTokenPurpose::Default).cloned()
    }

    fn set_token<'a>(
        &'a self,
        name: &'a str,
        secret: Option<TokenSecret>,
    ) -> BoxFuture<'a, Result<(), OperationError>> {
        Box::pin(async move {
            let unknown = || OperationError::NotFound(format!("Token {name:?} is unknown"));
            let kind = AgentTokenPurpose::parse(name).ok_or_else(unknown)?;
            let tokens = self.tokens.clone();
            let setting = tokio::task::spawn_blocking(move || tokens.set(kind, secret));
            setting.await.map_err(host_error)?.map_err(host_error)
        })
    }

    fn join_pool<'a>(&'a self, address: &'a str, wan: bool) -> BoxFuture<'a, Result<(), OperationError>> {
        Box::pin(async move {
            let federation = wan.then(|| self.require_federation()).transpose()?;
            let addresses = resolve_address(address, self.advertised.gossip_port(wan)).await.map_err(host_error)?;
            let failures = match federation {
                Some(federation) => {
                    let join = async |address: SocketAddr| {
                        federation.join_with_advice(address).await.err().map(|reason| (address, reason))
                    };
                    join_all(addresses.iter().copied().map(join)).await.into_iter().flatten().collect()
                }
                None => self.join_lan(&addresses).await,
            };
            if failures.len() < addresses.len() {
                return Ok(());
            }
            let reasons = failures.iter().map(|(address, reason)| format!("Failed to join {address}: {reason}"));
            Err(host_error(reasons.collect::<Vec<_>>().join("; ")))
        })
    }

    fn leave_pool(&self) -> BoxFuture<'_, Result<(), OperationError>> {
        Box::pin(async move {
            if let RunningRole::Server(server, _) = &self.role {
                let prepared = server.prepare_leave().await;
                prepared.map_err(|reason| host_error(format!("the agent keeps running, because {reason}")))?;
            }
            let mut left = self.shutdown.has_left.subscribe();
            self.shutdown.leave_requested.cancel();
            // The caller may power off the host as soon as it gets a response, so wait for shutdown, which is bounded.
            match left.wait_for(Option::is_some).await.as_deref() {
                Ok(Some(Ok(()))) => Ok(()),
                Ok(Some(Err(reason))) => {
                    Err(host_error(format!("the agent stopped before it left the datacenter: {reason}")))
                }
                _ => Err(host_error("the agent stopped before it left the datacenter")),
            }
        })
    }

    fn force_leave<'a>(
        &'a self,
        node: &'a str,
        prune: bool,
        wan: bool,
        caller: &'a Authority,
    ) -> BoxFuture<'a, Result<ForceLeaveOutcome, OperationError>> {
        Box::pin(async move {
            if node.eq_ignore_ascii_case(self.record.name.as_str()) {
                return Ok(ForceLeaveOutcome::StillAlive);
            }
            let status = if wan {
                self.require_federation()?.member_status(node)
            } else {
                self.lan_pool.members().get(node).map(|member| member.status)
            };
            if matches!(status, Some(MemberStatus::Alive | MemberStatus::Leaving)) {
                return Ok(ForceLeaveOutcome::StillAlive);
            }

            let mut forced = if wan {
                self.require_federation()?.force_leave(node, prune)
            } else {
                self.lan_pool.force_leave(node, prune).await
            };
            // Gossip may never have heard of an enrolled host, as after a restore. Only a server can tell that it exists.
            let state = self.role.replica().map(Replica::state);
            let is_unlisted = status.is_none() && state.is_some_and(|state| state.acl().host_named(node).is_some());
            if (is_unlisted || matches!(status, Some(MemberStatus::Failed | MemberStatus::Left)))
                && !wan
                && let Ok(name) = NodeName::new(node)
            {
                self.host_name.release_name(&name, caller).await.map_err(host_error)?;
                forced |= is_unlisted;
            }
            if forced {
                Ok(ForceLeaveOutcome::Left)
            } else {
                Err(host_error(format!("agent: No node found with name '{node}'")))
            }
        })
    }
}
