//! Lets one command in the primary run jobs in all enrolled datacenters, whichever registry is in charge of each.
//!
//! ```text
//!   command ─▶ agent ─▶ leader of the primary ── WAN port ──▶ a server ─▶ leader of a secondary
//!                                 ▲                                              │
//!                                 ╰──────────── announces its address ───────────╯
//! ```
//!
//! Idle datacenters have no links, so these calls rely only on the CAs that the invitation has exchanged. They carry no
//! data of the registry. A secondary takes commands only from its primary, which could give itself a management token
//! there anyway. The primary takes none.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use futures::future::BoxFuture;
use serde::Serialize;
use tokio::time::{Instant, sleep};
use tracing::debug;
use tribune_api::takeover::{TakeoverRoute, TakeoverSite};
use tribune_core::acl::TokenSecret;
use tribune_core::takeover::ActiveRegistry;
use tribune_core::{CallError, DatacenterName, State};
use tribune_net::{NodeClient, NodeEndpoint, PeerRole};
use tribune_rpc::NodeCall;

use super::{CoordinatorConfig, JobRequest, TakeoverCoordinator};
use crate::messages::{LeaderCall, LeaderReply, OperatorCall, SiteCall, SiteRequest};

/// Interval at which a secondary announces itself, and so the longest delay before it links.
const ANNOUNCE_INTERVAL: Duration = Duration::from_secs(1);

/// How long a new leader of the primary waits for the announcement of a secondary.
const ADDRESS_WAIT: Duration = Duration::from_secs(3);

/// Timeout for a call at one address. The agent of the operator waits ten seconds.
const SITE_TIMEOUT: Duration = Duration::from_secs(6);

/// Maximum number of announced addresses that are kept of a datacenter: one for each server of a large one.
const ADDRESSES_MAX: usize = 7;

/// What the coordinator needs from the federation.
pub trait TakeoverWan: Send + Sync + 'static {
    /// Returns the client for the WAN ports of other datacenters. It does not pass the gate.
    fn client(&self) -> &NodeClient;

    /// Returns the address of this server's WAN port.
    fn own_address(&self) -> SocketAddr;

    /// Returns the allowed addresses among `announced` and those that an invitation or a link has left of a datacenter.
    fn addresses<'a>(
        &'a self,
        datacenter: &'a DatacenterName,
        announced: Vec<SocketAddr>,
    ) -> BoxFuture<'a, Vec<SocketAddr>>;

    /// Returns whether a datacenter is restricted, so that it must get no token and has no say here.
    fn is_restricted(&self, datacenter: &DatacenterName) -> bool;

    /// Links to a datacenter through the server at `address`, unless there is a link.
    fn link<'a>(&'a self, datacenter: &'a DatacenterName, address: SocketAddr) -> BoxFuture<'a, ()>;
}

/// The addresses from which each secondary has announced itself, latest first.
pub(super) type AnnouncedAddresses = BTreeMap<DatacenterName, Vec<SocketAddr>>;

/// Tells the `primary` at `address` where it reaches this datacenter, and returns which registry is in charge there.
pub async fn announce_to_primary(
    wan: &dyn TakeoverWan,
    primary: &DatacenterName,
    address: SocketAddr,
) -> Result<ActiveRegistry, String> {
    let request = SiteRequest(SiteCall::Announce { address: wan.own_address() });
    match call_site(wan, primary, address, &request).await.map_err(|error| error.reason().to_owned())? {
        LeaderReply::Site(site) => Ok(site.route.registry),
        LeaderReply::Refused(_, reason) => Err(reason),
        _ => Err(format!("{primary} has no leader")),
    }
}

impl TakeoverCoordinator {
    /// Handles a call from a server of the datacenter `from`, on any server.
    pub fn handle_site_call(
        &self,
        from: DatacenterName,
        request: SiteRequest,
    ) -> BoxFuture<'_, impl Serialize + use<>> {
        Box::pin(async move {
            let state = self.replica.state();
            let is_restricted = self.wan().is_some_and(|wan| wan.is_restricted(&from));
            if !is_enrolled(&state, &from) || is_restricted {
                debug!(%from, is_restricted, "refusing a takeover call because of the standing of its datacenter");
                return LeaderReply::Refused(403, format!("{from} is restricted, or has not joined by invitation"));
            }
            // Any server of such a datacenter may have lost its takeover block, including the leader.
            let takeover = state.takeover();
            let is_never_on_consul = self.config.is_none() && takeover.version == 0;
            let is_over = match request.0 {
                SiteCall::Announce { .. } => takeover.is_finished || is_never_on_consul,
                SiteCall::Operate { call: OperatorCall::Describe, .. } => takeover.is_finished,
                SiteCall::Operate { .. } => false,
            };
            if is_over {
                let route = TakeoverRoute { finished: true, ..TakeoverRoute::open(ActiveRegistry::Tribune) };
                return LeaderReply::Site(TakeoverSite { route, ..TakeoverSite::default() });
            }
            let Some(config) = &self.config else { return LeaderReply::NotLeader };
            let call = LeaderCall::FromSite { datacenter: from, call: request.0 };
            config.participant.call_leader(call, SITE_TIMEOUT).await.unwrap_or_else(|it| LeaderReply::Refused(500, it))
        })
    }

    /// Handles the call of another datacenter on the leader.
    pub(super) async fn serve_site(&self, from: DatacenterName, call: SiteCall) -> LeaderReply {
        match call {
            SiteCall::Announce { address } => {
                self.note_address(from, address);
                self.describe().await
            }
            SiteCall::Operate { call: OperatorCall::Describe, .. } => self.describe().await,
            SiteCall::Operate { call, is_authorized } if self.primary().as_ref() == Some(&from) => {
                // No operator of another datacenter is known here.
                self.operate(call, PeerRole::Client, is_authorized).await
            }
            SiteCall::Operate { .. } => {
                debug!(%from, "refusing a takeover command because it is not from the primary");
                LeaderReply::Refused(403, "only the primary datacenter runs takeover commands in another".to_owned())
            }
        }
    }

    /// Handles an operator's call from a node with `role`. `is_authorized` says that the primary has checked the token.
    pub(super) async fn operate(&self, call: OperatorCall, role: PeerRole, is_authorized: bool) -> LeaderReply {
        match call {
            OperatorCall::Describe => self.describe().await,
            OperatorCall::Start { action, accepted, token, plan } => {
                let request = JobRequest { plan, ..JobRequest::new(action, accepted, token, role) };
                match self.start_job(request, is_authorized).await {
                    Ok(job) => LeaderReply::Job(job),
                    Err((status, text)) => LeaderReply::Refused(status.as_u16(), text),
                }
            }
            OperatorCall::ReadJob { id } => self.read_job(&id),
            OperatorCall::CancelJob { id } => {
                self.update_job(|job| job.canceled |= job.id == id);
                self.read_job(&id)
            }
            OperatorCall::ReleaseJob { id, barrier } => {
                self.update_job(|job| {
                    if job.id == id && job.waits_at == Some(barrier) {
                        job.waits_at = None;
                    }
                });
                self.read_job(&id)
            }
        }
    }

    /// Handles an operator's call for `datacenter`, which may be this one.
    pub(super) async fn operate_in(
        &self,
        datacenter: Option<DatacenterName>,
        mut call: OperatorCall,
        role: PeerRole,
    ) -> LeaderReply {
        let Some(config) = &self.config else {
            return LeaderReply::Refused(409, "the leader has no takeover block".to_owned());
        };
        let Some(datacenter) = datacenter.filter(|name| *name != config.datacenter) else {
            return self.operate(call, role, false).await;
        };
        let has_joined = is_enrolled(&self.replica.state(), &datacenter);
        let Some(wan) = self.wan().filter(|wan| has_joined && !wan.is_restricted(&datacenter)) else {
            let text = format!("{datacenter} is restricted, or has not joined by invitation: use one of its agents");
            return LeaderReply::Refused(409, text);
        };

        let mut is_authorized = false;
        if let OperatorCall::Start { action, token, .. } = &mut call {
            let request = JobRequest::new(*action, Vec::new(), token.clone(), role);
            if let Err((status, text)) = self.authorize(config, &request).await {
                return LeaderReply::Refused(status.as_u16(), text);
            }
            is_authorized = self.vouches_for(config, &request).await;
            let state = self.replica.state();
            if token.is_of_host() || state.acl().token_by_secret(token).is_some_and(|token| token.is_local) {
                debug!(dc = %datacenter, "withholding the token of a takeover command because it is local");
                *token = TokenSecret::ANONYMOUS;
            }
        }
        self.relay(wan, &datacenter, &SiteRequest(SiteCall::Operate { call, is_authorized })).await
    }

    /// Returns whether Tribune knows the requester to manage it. An idle copy knows that only of its hosts' operators.
    async fn vouches_for(&self, config: &CoordinatorConfig, request: &JobRequest) -> bool {
        if let Some(secret) = &request.operator {
            return config.authorize_operator(secret).await.is_ok();
        }
        self.replica.takeover().registry == ActiveRegistry::Tribune
            && config.authorizer.default_policy().is_some()
            && config.authorize_in_tribune(&request.token).await.is_ok()
    }

    /// Sends a request to one server of a datacenter after the other, until it may have had an effect.
    async fn relay(&self, wan: &dyn TakeoverWan, datacenter: &DatacenterName, request: &SiteRequest) -> LeaderReply {
        let mut failure = "none of its servers has announced itself; look at their logs".to_owned();
        for address in self.wait_for_addresses(wan, datacenter).await {
            match call_site(wan, datacenter, address, request).await {
                Ok(LeaderReply::NotLeader) => failure = "it has no leader with a takeover block".to_owned(),
                Ok(reply) => {
                    self.note_address(datacenter.clone(), address);
                    return reply;
                }
                Err(CallError::Unknown(reason)) if request.starts_job() => {
                    let text = format!("the response of {datacenter} was lost: {reason}");
                    return LeaderReply::Refused(500, text);
                }
                Err(error) => failure = error.reason().to_owned(),
            }
        }
        LeaderReply::Refused(500, format!("cannot reach Tribune's servers in {datacenter}: {failure}"))
    }

    async fn wait_for_addresses(&self, wan: &dyn TakeoverWan, datacenter: &DatacenterName) -> Vec<SocketAddr> {
        let deadline = Instant::now() + ADDRESS_WAIT;
        loop {
            let announced = self.announced.lock().get(datacenter).cloned().unwrap_or_default();
            let addresses = wan.addresses(datacenter, announced).await;
            if !addresses.is_empty() || Instant::now() >= deadline {
                return addresses;
            }
            sleep(ANNOUNCE_INTERVAL / 4).await;
        }
    }

    fn note_address(&self, datacenter: DatacenterName, address: SocketAddr) {
        let mut announced = self.announced.lock();
        let addresses = announced.entry(datacenter).or_default();
        addresses.retain(|known| *known != address);
        addresses.insert(0, address);
        addresses.truncate(ADDRESSES_MAX);
    }

    /// Announces this datacenter to the one that has invited it, and links the two once both have switched. Never
    /// returns.
    pub(super) async fn keep_announcing(&self) {
        loop {
            Box::pin(self.announce_once()).await;
            sleep(ANNOUNCE_INTERVAL).await;
        }
    }

    async fn announce_once(&self) {
        let (Some(config), Some(wan), Some(primary)) = (&self.config, self.wan(), self.primary()) else { return };
        let is_due = primary != config.datacenter && !self.replica.takeover().is_finished;
        if !is_due || !is_enrolled(&self.replica.state(), &primary) {
            return;
        }
        let responded = self.announced.lock().get(&primary).cloned().unwrap_or_default();
        for address in wan.addresses(&primary, responded).await {
            match announce_to_primary(wan, &primary, address).await {
                Ok(registry) => {
                    self.note_address(primary.clone(), address);
                    if registry == ActiveRegistry::Tribune {
                        wan.link(&primary, address).await;
                    }
                    return;
                }
                Err(error) => debug!(%address, error, "failed to announce this datacenter to the primary"),
            }
        }
    }

    async fn describe(&self) -> LeaderReply {
        let Ok(state) = self.replica.confirmed_state().await else { return LeaderReply::NotLeader };
        let takeover = state.takeover();
        let route =
            TakeoverRoute { registry: takeover.registry, paused: takeover.is_paused, finished: takeover.is_finished };
        let (Some(config), Some(primary)) = (&self.config, self.primary()) else {
            return LeaderReply::Refused(409, "the leader has no takeover block".to_owned());
        };
        let mut enrolled = Vec::new();
        for admission in state.acl().admissions() {
            let name = &admission.datacenter;
            let is_reached = is_enrolled(&state, name) && self.wan().is_some_and(|wan| !wan.is_restricted(name));
            if is_reached && *name != config.datacenter && config.datacenters.may_be_migrating(name) {
                enrolled.push(name.to_string());
            }
        }
        enrolled.sort();
        LeaderReply::Site(TakeoverSite {
            datacenter: config.datacenter.to_string(),
            primary: primary.to_string(),
            route,
            enrolled,
            unlinked: config.datacenters.reached_through_own_consul().iter().map(ToString::to_string).collect(),
        })
    }

    fn wan(&self) -> Option<&dyn TakeoverWan> {
        self.config.as_ref()?.wan.as_deref()
    }

    fn primary(&self) -> Option<DatacenterName> {
        Some(self.replica.state().federation().primary(&self.config.as_ref()?.primary).clone())
    }
}

/// Returns whether an invitation has recorded the CA of a datacenter.
pub(super) fn is_enrolled(state: &State, datacenter: &DatacenterName) -> bool {
    state.acl().admission(datacenter).is_some_and(|admission| !admission.authorities.is_empty())
}

async fn call_site(
    wan: &dyn TakeoverWan,
    datacenter: &DatacenterName,
    address: SocketAddr,
    request: &SiteRequest,
) -> Result<LeaderReply, CallError> {
    let server = NodeEndpoint { address, datacenter: datacenter.clone() };
    wan.client().call(&server, NodeCall::TakeoverSite.path(), request, Instant::now() + SITE_TIMEOUT).await
}
