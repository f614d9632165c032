//! Presents an invitation to the servers that it names. The secret is sent only to a server whose CA has the hash in
//! the invitation. A request is idempotent, so it is repeated after any failure.

use std::net::SocketAddr;
use std::time::Duration;

use tokio::time::{Instant, sleep};
use tribune_api::invitation::InvitationCode;
use tribune_api::timestamp::format_rfc3339;
use tribune_core::acl::{EnrollmentRefusal, InvitedRole};
use tribune_core::{Backoff, CallError, DatacenterName, Timestamp};
use tribune_net::{HostKey, NodeClient, NodeEndpoint, TlsCredentials, authorities_hash};
use tribune_rpc::NodeCall;

use super::clock_check::ClockComparison;
use super::enrollment_messages::{
    ApplicantClaims, ConfirmationRequest, EnrollmentRequest, EnrollmentResponse, HostGrant, OfferedAuthorities,
    PortCheckRequest, PortCheckResponse,
};
use super::port_check::PortCheck;
use crate::host_port::resolve_host;

/// Timeout of one call. An enrollment may wait for an election.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(15);

/// The delays between rounds over all addresses.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(250), Duration::from_secs(4));

/// How long an unknown invitation is presented again, because a follower may not have applied it yet.
const UNKNOWN_PATIENCE: Duration = Duration::from_secs(2);

/// Maximum length of a peer's error message, which is not authenticated in the first call.
const REASON_CHARS_MAX: usize = 512;

/// The reason an invitation was not redeemed.
#[derive(Debug, thiserror::Error)]
pub enum RedemptionError {
    /// The datacenter rejected it.
    #[error(transparent)]
    Refused(EnrollmentRefusal),
    /// The server has another CA than the invitation, and was not sent the secret.
    #[error(
        "the invitation belongs to another datacenter than the server at {address}, whose CA differs; its secret was \
         not sent. If {datacenter} was rebuilt or has moved, create a new invitation there"
    )]
    Foreign {
        /// The server.
        address: SocketAddr,
        /// The datacenter that created the invitation.
        datacenter: DatacenterName,
    },
    /// The host's agent could not work, because of a closed port or a wrong clock.
    #[error("{0}. Then run this again; this attempt has not used the invitation")]
    CheckFailed(String),
    /// No server decided the request.
    #[error("no server of the invitation responded: {reason}. {advice}")]
    Unreachable {
        /// The last failure.
        reason: String,
        /// What to check.
        advice: &'static str,
        /// Whether the invitation may have been used nevertheless.
        may_have_arrived: bool,
    },
}

/// How far a failed attempt came. The failure that came furthest is the one to report.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum FailureProgress {
    NoResponse,
    OtherDatacenter,
    Rejected,
    /// The invitation may have been used, which the operator needs to learn before anything else.
    OutcomeUnknown,
}

impl FailureProgress {
    fn of(error: &RedemptionError) -> Self {
        match error {
            RedemptionError::Unreachable { may_have_arrived: false, .. } => Self::NoResponse,
            RedemptionError::Foreign { .. } => Self::OtherDatacenter,
            RedemptionError::Refused(_) | RedemptionError::CheckFailed(_) => Self::Rejected,
            RedemptionError::Unreachable { may_have_arrived: true, .. } => Self::OutcomeUnknown,
        }
    }
}

/// A redeemed invitation.
pub(crate) struct Redemption {
    /// The CA certificates of the inviting datacenter, in DER.
    pub(crate) authorities: Vec<Vec<u8>>,
    pub(crate) grant: Option<HostGrant>,
}

/// What is checked before an invitation is used.
#[derive(Clone, Copy, Default)]
pub(crate) struct JoinChecks<'a> {
    pub(crate) compares_clocks: bool,
    pub(crate) ports: Option<&'a PortCheck>,
}

/// The state of the attempts to redeem one invitation.
struct Redeemer<'a> {
    code: &'a InvitationCode,
    request: EnrollmentRequest,
    key: Option<&'a HostKey>,
    checks: JoinChecks<'a>,
    /// Set to confirm an earlier enrollment instead. See [`ConfirmationRequest::known_servers`].
    confirms_with: Option<Vec<SocketAddr>>,
    /// From the last server that has offered the invitation's CA.
    clocks: Option<ClockComparison>,
    may_have_arrived: bool,
}

/// Redeems an invitation, and tries for `patience` while no server responds. A host presents its `key`.
pub(crate) async fn redeem(
    code: &InvitationCode,
    applicant: ApplicantClaims,
    key: Option<&HostKey>,
    patience: Duration,
) -> Result<Redemption, RedemptionError> {
    Box::pin(check_and_redeem(code, applicant, key, patience, JoinChecks::default())).await
}

/// Like [`redeem`], but leaves the invitation unused if a check fails.
pub(crate) async fn check_and_redeem(
    code: &InvitationCode,
    applicant: ApplicantClaims,
    key: Option<&HostKey>,
    patience: Duration,
    checks: JoinChecks<'_>,
) -> Result<Redemption, RedemptionError> {
    let request = EnrollmentRequest { invitation: code.id.clone(), secret: code.secret.clone(), applicant };
    let redeemer = Redeemer { code, request, key, checks, confirms_with: None, clocks: None, may_have_arrived: false };
    try_until_decided(redeemer, patience).await
}

/// Succeeds if the servers already accept the applicant, so that it need not [`redeem`] the invitation.
pub(crate) async fn confirm_enrollment(
    code: &InvitationCode,
    applicant: ApplicantClaims,
    key: Option<&HostKey>,
    known_servers: Vec<SocketAddr>,
    patience: Duration,
) -> Result<(), RedemptionError> {
    let request = EnrollmentRequest { invitation: code.id.clone(), secret: code.secret.clone(), applicant };
    let checks = JoinChecks::default();
    let confirms_with = Some(known_servers);
    let redeemer = Redeemer { code, request, key, checks, confirms_with, clocks: None, may_have_arrived: false };
    try_until_decided(redeemer, patience).await.map(drop)
}

async fn try_until_decided(mut redeemer: Redeemer<'_>, patience: Duration) -> Result<Redemption, RedemptionError> {
    let code = redeemer.code;
    let checks = redeemer.checks;
    let started = Instant::now();
    let mut backoff = BACKOFF;
    loop {
        let error = match redeemer.try_each_server().await {
            Ok(redemption) => return Ok(redemption),
            Err(error) => error,
        };
        let now = redeemer.clocks.map_or_else(own_time, |clocks| clocks.datacenter.now);
        let has_expired = now >= code.expires;
        let limit = match &error {
            RedemptionError::Unreachable { reason, may_have_arrived: false, .. }
                if has_expired && checks.compares_clocks && redeemer.clocks.is_none() =>
            {
                return Err(RedemptionError::CheckFailed(format!(
                    "no server responded ({reason}), and by this host's clock, which shows {}, the invitation has \
                     expired. Create a new one, or correct the clock and check the port",
                    format_rfc3339(now)
                )));
            }
            RedemptionError::Unreachable { .. } | RedemptionError::Refused(EnrollmentRefusal::Unknown(_))
                if has_expired && !redeemer.may_have_arrived =>
            {
                return Err(RedemptionError::Refused(EnrollmentRefusal::Expired));
            }
            RedemptionError::Unreachable { .. } => patience,
            RedemptionError::Refused(EnrollmentRefusal::Unknown(_)) => UNKNOWN_PATIENCE,
            RedemptionError::Refused(_) | RedemptionError::Foreign { .. } | RedemptionError::CheckFailed(_) => {
                Duration::ZERO
            }
        };
        if started.elapsed() >= limit {
            return Err(error);
        }
        sleep(backoff.next_delay()).await;
    }
}

impl Redeemer<'_> {
    /// Returns the first decision. Without one, returns the failure that says most.
    async fn try_each_server(&mut self) -> Result<Redemption, RedemptionError> {
        let mut failures = Vec::new();
        for name in &self.code.addresses {
            let addresses = resolve_host(name, 0).await;
            let addresses = addresses.inspect_err(|error| failures.push(self.unreachable(error.to_string())));
            for address in addresses.unwrap_or_default() {
                match self.try_server(address).await {
                    Err(error) if !error.is_decision() => failures.push(error),
                    decided => return decided,
                }
            }
        }

        let failure = failures.into_iter().max_by_key(FailureProgress::of);
        Err(failure.unwrap_or_else(|| self.unreachable("it has no address".to_owned())))
    }

    async fn try_server(&mut self, address: SocketAddr) -> Result<Redemption, RedemptionError> {
        let to = NodeEndpoint { address, datacenter: self.code.datacenter.clone() };
        let authorities = Box::pin(self.find_authorities(&to)).await?;
        let mut client = self.client(&authorities)?;
        if let Some(key) = self.key {
            client = client.with_host_key(key);
        }
        if let Some(check) = self.checks.ports {
            tokio::select! {
                checked = Box::pin(self.check_ports(check, &client, &to)) => checked?,
                never = Box::pin(check.respond()) => match never {},
            }
        }
        // The request may use the invitation, after which a check must not keep the host from repeating it.
        self.checks = JoinChecks::default();

        let deadline = Instant::now() + RESPONSE_TIMEOUT;
        let response: Result<EnrollmentResponse, _> = match self.confirms_with.clone() {
            None => client.call(&to, NodeCall::Enroll.path(), &self.request, deadline).await,
            Some(known_servers) => {
                let request = ConfirmationRequest { enrollment: self.request.clone(), known_servers };
                client.call(&to, NodeCall::ConfirmEnrollment.path(), &request, deadline).await
            }
        };
        match response.and_then(|response| response.map_err(CallError::Unknown)) {
            Ok(decision) => Ok(Redemption { authorities, grant: decision.map_err(RedemptionError::Refused)? }),
            Err(error) => {
                self.may_have_arrived |= !error.is_unprocessed();
                Err(self.unreachable(error.reason().to_owned()))
            }
        }
    }

    async fn check_ports(
        &self,
        check: &PortCheck,
        client: &NodeClient,
        to: &NodeEndpoint,
    ) -> Result<(), RedemptionError> {
        let request = PortCheckRequest { enrollment: self.request.clone(), ports: check.ports };
        let response: Result<PortCheckResponse, _> =
            client.call(to, NodeCall::CheckPorts.path(), &request, Instant::now() + RESPONSE_TIMEOUT).await;
        match response.and_then(|response| response.map_err(CallError::Unknown)) {
            Ok(Ok(report)) => check.complete(&report).await.map_err(RedemptionError::CheckFailed),
            Ok(Err(refusal)) => Err(RedemptionError::Refused(refusal)),
            Err(error) => Err(self.unreachable(error.reason().to_owned())),
        }
    }

    fn check_clocks(&self) -> Result<(), RedemptionError> {
        if !self.checks.compares_clocks {
            return Ok(());
        }
        let clocks = self.clocks.ok_or_else(|| self.unreachable(tribune_clock::NoAgreedTime.to_string()))?;
        match clocks.describe() {
            Some(difference) if !clocks.is_safe_for(&self.code.role) => Err(RedemptionError::CheckFailed(difference)),
            _ => Ok(()),
        }
    }

    /// Returns the current CA certificates of a server, if the invitation vouches for them.
    async fn find_authorities(&mut self, to: &NodeEndpoint) -> Result<Vec<Vec<u8>>, RedemptionError> {
        let started = own_time();
        let OfferedAuthorities { certificates: mut offered, time } =
            self.fetch_authorities(self.client(&[])?.unverified(), to).await?;
        let is_current = authorities_hash(&offered) == self.code.ca_hash;
        if !is_current {
            // After a rotation, a server lists its roots, newest first. The invitation's root verifies that list.
            offered.retain(|root| authorities_hash(std::slice::from_ref(root)) == self.code.ca_hash);
        }
        if offered.is_empty() {
            return Err(RedemptionError::Foreign { address: to.address, datacenter: self.code.datacenter.clone() });
        }

        self.clocks = time.map(|time| ClockComparison::new(time, started..=own_time()));
        self.check_clocks()?;
        if is_current {
            return Ok(offered);
        }
        let mut verified = self.fetch_authorities(self.client(&offered)?, to).await?.certificates;
        verified.truncate(1);
        Ok(verified)
    }

    async fn fetch_authorities(
        &self,
        client: NodeClient,
        to: &NodeEndpoint,
    ) -> Result<OfferedAuthorities, RedemptionError> {
        let fetched = client.call(to, NodeCall::Authorities.path(), &(), Instant::now() + RESPONSE_TIMEOUT).await;
        fetched.map_err(|error| self.unreachable(error.reason().to_owned()))
    }

    fn client(&self, authorities: &[Vec<u8>]) -> Result<NodeClient, RedemptionError> {
        let credentials = TlsCredentials::trusting(authorities, &self.code.domain);
        Ok(NodeClient::tls(credentials.map_err(|error| self.unreachable(error.reason))?, true).without_certificate())
    }

    fn unreachable(&self, reason: String) -> RedemptionError {
        let advice = match self.code.role {
            InvitedRole::Datacenter { .. } => {
                "Check that this host reaches their WAN port (8302/TCP by default), and run this again. That port \
                 accepts a new datacenter only while an unexpired invitation exists: see `sudo tribune invite list` on \
                 one of those servers"
            }
            InvitedRole::Client | InvitedRole::Server => {
                "Check that this host reaches the server port (8300/TCP by default), and run this again. If the \
                 address is wrong, repeat `init` or `join` on that server with -advertise, and create a new invitation"
            }
        };
        let mut reason: String = reason.chars().filter(|c| !c.is_control()).take(REASON_CHARS_MAX).collect();
        if let Some(difference) = self.clocks.and_then(ClockComparison::describe) {
            reason = format!("{reason}. Note that {difference}");
        }
        RedemptionError::Unreachable { reason, advice, may_have_arrived: self.may_have_arrived }
    }
}

impl RedemptionError {
    /// Returns whether a later attempt may succeed. A name is released when its holder leaves.
    pub fn may_pass(&self) -> bool {
        matches!(self, Self::Unreachable { .. } | Self::Refused(EnrollmentRefusal::NameInUse { .. }))
    }

    /// Returns whether there is no point in trying another server.
    fn is_decision(&self) -> bool {
        match self {
            Self::Refused(refusal) => !matches!(refusal, EnrollmentRefusal::Unknown(_)),
            Self::CheckFailed(_) => true,
            Self::Foreign { .. } | Self::Unreachable { .. } => false,
        }
    }
}

fn own_time() -> Timestamp {
    tribune_clock::now().into()
}
