//! A server's part in enrollment: describing itself in invitations, and completing the setup of its datacenter.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, bail};
use parking_lot::Mutex;
use tokio::task::spawn_blocking;
use tokio::time::sleep;
use tracing::{debug, error, info, warn};
use tribune_api::acl::{NewTokenIds, builtin_policies, management_token};
use tribune_api::invitation::InvitationCode;
use tribune_core::acl::{
    AclChange, AclId, AclObject, AclRefusal, AclToken, DatacenterAdmission, GLOBAL_MANAGEMENT, HostChange, InvitedRole,
    StoredSecret, TokenSecret,
};
use tribune_core::federation::{FederationChange, InviterNames};
use tribune_core::{Authority, Command, CommandOutcome, CommandRefusal, LogThrottle, Timestamp};
use tribune_federation::WanTopology as _;
use tribune_http::{InvitationEndpoint, OperationError};
use tribune_net::authorities_hash;
use tribune_raft::Replica;

use super::{RunningNode, RunningRole};
use crate::host_port::{named_addresses, resolve_host};
use crate::identity::hosts::enrollment_messages::ApplicantClaims;
use crate::identity::hosts::enrollment_service::EnrollmentService;
use crate::identity::hosts::redemption::{RedemptionError, redeem};
use crate::membership;
use crate::server::ServerAgent;
use crate::setup::setup_file::{FirstTokens, InvitingPrimary, PendingSetup};

/// Interval between checks for a setup file, and between attempts to apply it.
const SETUP_INTERVAL: Duration = Duration::from_secs(1);

/// Interval between checks for a leader, and for the policy that it creates.
const LEADER_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Number of looks at the link to the primary after which an invitation with another CA may replace it.
const LINK_ATTEMPTS: usize = 2;

/// Delay before a configured invitation is presented again to servers that did not respond.
const REDEMPTION_PAUSE: Duration = Duration::from_secs(5);

impl RunningNode {
    /// Returns the service that redeems invitations.
    pub(crate) fn enrollment_service(&self, server: &ServerAgent) -> EnrollmentService {
        EnrollmentService {
            settings: self.settings.load_full(),
            replica: server.replica.clone(),
            lan_pool: self.parts.lan_pool.clone(),
            links: self.federation().map(|federation| federation.links.clone()),
            credentials: self.parts.security.wan_tls(),
            builtin_ca: self.parts.security.builtin_ca.clone(),
            refused_hosts: Arc::clone(&self.refused_hosts),
            refusal_throttle: Mutex::new(LogThrottle::per_minute(1)),
        }
    }

    /// Returns how the holder of an invitation for `role` finds and verifies this datacenter.
    pub(super) fn describe_invitation(&self, role: &InvitedRole) -> Result<InvitationEndpoint, OperationError> {
        let server = self.require_server()?;
        let authorities = self.enrollment_service(server).authorities_for(role);
        let ca_hash = authorities_hash(&authorities.map_err(super::host_error)?);

        let mut addresses: Vec<String> = match role {
            InvitedRole::Datacenter { .. } => self.wan_addresses(),
            _ => server.replica.cluster().servers.iter().map(|it| it.server.address.to_string()).collect(),
        };
        addresses.sort();
        addresses.dedup();
        let domain = self.settings.load().dns.zone.domain.to_string().trim_matches('.').to_owned();
        Ok(InvitationEndpoint { domain, addresses, ca_hash })
    }

    fn wan_addresses(&self) -> Vec<String> {
        let settings = self.settings.load();
        if let Some((host, own)) = settings.network.advertise_wan_host.as_ref().zip(self.parts.advertised.wan) {
            return vec![format!("{host}:{}", own.port())];
        }
        let entry = self.federation().and_then(|federation| federation.links.entry(&settings.datacenter));
        let members = self.parts.lan_pool.members();
        let mut addresses = Vec::from_iter(self.parts.advertised.wan);
        for (name, server) in entry.iter().flat_map(|entry| entry.gateways()) {
            // A server announces a new address at the WAN addresses of the others. Behind a load balancer that need
            // not reach this one, whose entry then stays outdated until the datacenter federates.
            let member = members.servers().iter().find(|member| member.name == *name);
            if member.is_some_and(|member| membership::has_changed_wan_address(member, &server.tags)) {
                debug!(server = %name, address = %server.address, "omitting a former address from an invitation");
                continue;
            }
            addresses.push(server.address);
        }
        addresses.iter().map(ToString::to_string).collect()
    }

    /// Applies the setup file whenever there is one, and redeems a configured invitation. Never returns on a server.
    pub(crate) async fn complete_setup(&self) {
        let settings = self.settings.load_full();
        let (RunningRole::Server(server, _), Some(data_dir)) = (&self.parts.role, &settings.data_dir) else { return };
        let data_dir: Arc<Path> = data_dir.as_path().into();
        let following = async {
            let mut reported = String::new();
            loop {
                let failure = self.apply_setup_file(&server.replica, &data_dir).await.err();
                let reason = failure.map(|error| format!("{error:#}")).unwrap_or_default();
                if !reason.is_empty() && reason != reported {
                    warn!(why = %reason, "failed to complete the setup of this datacenter; retrying");
                }
                reported = reason;
                sleep(SETUP_INTERVAL).await;
            }
        };
        let redeeming = async {
            if let Some(code) = &settings.invitation
                && !self.parts.security.is_rehearsal()
            {
                self.redeem_for_datacenter(code, &data_dir).await;
            }
        };
        tokio::join!(Box::pin(following), Box::pin(redeeming));
    }

    /// Redeems the invitation of a datacenter that has its own certificates. Repeating that changes nothing.
    async fn redeem_for_datacenter(&self, code: &InvitationCode, data_dir: &Arc<Path>) {
        let (InvitedRole::Datacenter { name, is_restricted }, Some(tls)) = (&code.role, self.parts.security.wan_tls())
        else {
            return;
        };
        let error = loop {
            let authorities = tls.authority_certificates();
            let claims = ApplicantClaims::Datacenter { name: name.clone(), is_restricted: *is_restricted, authorities };
            match redeem(code, claims, None, Duration::ZERO).await {
                Ok(redemption) => {
                    let primary = Some(InvitingPrimary::new(code, redemption.authorities));
                    let setup = PendingSetup { first_tokens: None, primary };
                    let data_dir = Arc::clone(data_dir);
                    let Ok(Err(error)) = spawn_blocking(move || setup.write(&data_dir)).await else { return };
                    break error;
                }
                Err(error @ RedemptionError::Unreachable { .. })
                    if Timestamp::from(tribune_clock::now()) < code.expires =>
                {
                    self.report_join_failure(&error.to_string());
                    sleep(REDEMPTION_PAUSE).await;
                }
                Err(error) => break error.into(),
            }
        };

        // The invitation of a datacenter that has joined long ago is expected to fail.
        let Ok(server) = self.require_server() else { return };
        while server.replica.confirmed_state().await.is_err() {
            sleep(SETUP_INTERVAL).await;
        }
        if server.replica.state().acl().admission(&code.datacenter).is_none() {
            self.report_join_failure(&format!("{error:#}"));
        }
    }

    /// Shows why this datacenter has not joined, in `tribune status` and once in the log.
    fn report_join_failure(&self, reason: &str) {
        if self.federation().is_some_and(|federation| federation.note_join_failure(reason)) {
            warn!(why = %reason, "failed to redeem the datacenter's invitation");
        }
    }

    async fn apply_setup_file(&self, replica: &Replica, data_dir: &Arc<Path>) -> anyhow::Result<()> {
        let dir = Arc::clone(data_dir);
        let setup = spawn_blocking(move || PendingSetup::read(&dir)).await??;
        if setup == PendingSetup::default() {
            return Ok(());
        }
        while !replica.leader_status().known_leader {
            sleep(LEADER_POLL_INTERVAL).await;
        }

        if let Some(primary) = &setup.primary {
            if !primary.is_forced && self.would_replace_running(replica, primary).await? {
                // The file must not wait for the next outage of the real one.
                let refused = primary.authorities.clone();
                edit_setup(data_dir, move |setup| drop(setup.primary.take_if(|it| it.authorities == refused))).await?;
                error!(
                    primary = %primary.name,
                    "ignoring an invitation because the running datacenter of that name has another CA; to replace it, \
                     run `tribune join -wan -force`"
                );
                return Ok(());
            }
            let admission = DatacenterAdmission::with_authorities(primary.name.clone(), primary.authorities.clone());
            // With the built-in policies, the local management token works before the first replication.
            let policies = builtin_policies().into_iter().filter(|it| replica.state().acl().policy(&it.id).is_none());
            put_objects(replica, policies.map(AclObject::Policy).chain([AclObject::Admission(admission)]).collect())
                .await?;
        }
        if let Some(tokens) = &setup.first_tokens {
            self.create_first_tokens(replica, tokens, setup.primary.is_some()).await?;
            return edit_setup(data_dir, |setup| setup.first_tokens = None).await;
        }
        if let Some(primary) = setup.primary {
            self.join_primary(&primary).await?;
            record_inviter(replica, &primary).await?;
            info!(primary = %primary.name, "joined the federation");
            return edit_setup(data_dir, move |setup| drop(setup.primary.take_if(|it| *it == primary))).await;
        }
        Ok(())
    }

    /// Returns whether this server has a link to a datacenter of the inviter's name that has none of the inviter's CAs.
    /// `tribune join` cannot check that while the agent is stopped, and an invitation may also be configured.
    async fn would_replace_running(&self, replica: &Replica, inviter: &InvitingPrimary) -> anyhow::Result<bool> {
        let (Some(federation), Some(tls)) = (self.federation(), self.parts.security.wan_tls()) else {
            return Ok(false);
        };
        let state = replica.confirmed_state().await?;
        let mut trusted = tls.authority_certificates();
        trusted.extend(state.acl().admission(&inviter.name).into_iter().flat_map(|it| it.authorities.clone()));
        if inviter.authorities.iter().any(|offered| trusted.contains(offered)) {
            return Ok(false);
        }
        if state.federation().datacenter(&inviter.name).is_none_or(|entry| !entry.is_member()) {
            return Ok(false);
        }

        // A server that has just started may have called before it trusted the recorded CA.
        for _ in 0..LINK_ATTEMPTS {
            if federation.links.stream_endpoint(&inviter.name, false).await.is_ok() {
                return Ok(true);
            }
            federation.links.retry_link(&inviter.name);
            sleep(SETUP_INTERVAL).await;
        }
        Ok(false)
    }

    async fn create_first_tokens(&self, replica: &Replica, tokens: &FirstTokens, is_local: bool) -> anyhow::Result<()> {
        while replica.state().acl().policy(&GLOBAL_MANAGEMENT).is_none() {
            sleep(LEADER_POLL_INTERVAL).await;
        }

        let settings = self.settings.load_full();
        let now = tribune_clock::now().into();
        let accessor = AclId::from_bytes(uuid::Uuid::new_v4().into_bytes());
        let ids = NewTokenIds { accessor, secret: TokenSecret::ANONYMOUS };
        let token = management_token(ids, &format!("Management token of {}", settings.datacenter), now);
        let management = AclToken { secret: StoredSecret::Hashed(tokens.management), is_local, ..token };
        let node = settings.identity.name.clone();
        let host = HostChange::AddFirstServer {
            node,
            datacenter: settings.datacenter.clone(),
            credential: tokens.host.clone(),
            now,
        };

        propose(replica, AclChange::Host(host)).await?;
        match is_local {
            true => put_objects(replica, vec![AclObject::Token(management)]).await?,
            false => propose(replica, AclChange::Bootstrap { token: management, reset: None }).await?,
        }
        info!("created the management token and this server's token");
        Ok(())
    }

    async fn join_primary(&self, primary: &InvitingPrimary) -> anyhow::Result<()> {
        let federation = self.federation().context("this server has no WAN port (ports.serf_wan)")?;
        // After a forced join, the link may still be that to the datacenter that it replaces.
        if !primary.is_forced && federation.reachability().get(&primary.name) == Some(&true) {
            return Ok(());
        }
        let mut reason = "the invitation has no address that resolves".to_owned();
        for name in &primary.addresses {
            for address in resolve_host(name, 0).await.unwrap_or_default() {
                match federation.join(address).await {
                    Ok(_) => return Ok(()),
                    Err(error) => reason = format!("{address}: {error}"),
                }
            }
        }
        federation.note_join_failure(&reason);
        bail!("cannot join {}: {reason}", primary.name)
    }
}

/// Rereads the setup file, which `tribune join` may have replaced meanwhile, and changes it.
async fn edit_setup(data_dir: &Arc<Path>, edit: impl FnOnce(&mut PendingSetup) + Send + 'static) -> anyhow::Result<()> {
    let data_dir = Arc::clone(data_dir);
    let editing = spawn_blocking(move || {
        let mut setup = PendingSetup::read(&data_dir)?;
        edit(&mut setup);
        setup.write(&data_dir)
    });
    editing.await?
}

/// Writes the DNS names of an invitation to the log, where all present and future servers of this datacenter find them.
async fn record_inviter(replica: &Replica, primary: &InvitingPrimary) -> anyhow::Result<()> {
    let names = named_addresses(&primary.addresses);
    if !names.is_empty() {
        let change = FederationChange::SetInviter(InviterNames { datacenter: primary.name.clone(), names });
        replica.propose(&Authority::Unrestricted, Command::from(change)).await?;
    }
    Ok(())
}

async fn put_objects(replica: &Replica, put: Vec<AclObject>) -> anyhow::Result<()> {
    propose(replica, AclChange::Copy { put, removed: Vec::new() }).await
}

async fn propose(replica: &Replica, change: AclChange) -> anyhow::Result<()> {
    match replica.propose(&Authority::Unrestricted, Command::Acl(Box::new(change))).await? {
        // An earlier attempt has succeeded.
        CommandOutcome::Refused(CommandRefusal::Acl(AclRefusal::Bootstrapped(_))) => Ok(()),
        CommandOutcome::Refused(refusal) => bail!("the change was rejected: {refusal:?}"),
        _ => Ok(()),
    }
}
