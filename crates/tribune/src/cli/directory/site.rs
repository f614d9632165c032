//! The datacenters of the federation, and requests to one of them with a bound on how many are in flight.

use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::{Duration, Instant};

use anyhow::bail;
use futures::future::try_join_all;
use serde::de::DeserializeOwned;
use tokio::sync::Semaphore;
use tracing::debug;
use tribune_client::acl::AccessCheck;
use tribune_client::retry::RetryPolicy;
use tribune_client::txn::TxnOperation;
use tribune_client::{ApiQuery, ApiQueryResponse, Client, Error, federation, operator};
use tribune_core::federation::DatacenterTrust;

use super::suggestion;
use crate::cli::output::{error_text, request_failed};

/// Maximum number of requests in flight to one datacenter. Each waits for a round trip.
pub(in crate::cli) const SITE_REQUESTS_MAX: usize = 32;

/// Maximum number of requests in flight to all datacenters. An agent accepts 200 connections of one client.
const FEDERATION_REQUESTS_MAX: usize = 128;

/// The number of permissions that the API checks in one request.
const CHECKS_PER_REQUEST: usize = 64;

/// The time for which a request is repeated while a rate limit refuses it, and the longest pause in between.
const THROTTLED_PATIENCE: Duration = Duration::from_mins(2);
const THROTTLED_PAUSE: Duration = Duration::from_secs(2);

/// The status with which the API says that ACLs are disabled.
pub(in crate::cli) const ACLS_DISABLED: u16 = 401;

/// The datacenters as the agent knows them, without the removed ones.
pub(in crate::cli) struct FederationSites {
    pub(in crate::cli) sites: Vec<ApiSite>,
    pub(in crate::cli) primary: String,
}

/// One datacenter, reached through the agent.
pub(in crate::cli) struct ApiSite {
    pub(in crate::cli) name: String,
    pub(in crate::cli) client: Client,
    pub(in crate::cli) reach: SiteReach,
    own_permits: Semaphore,
    shared_permits: Rc<Semaphore>,
}

/// How the agent reaches a datacenter.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::cli) enum SiteReach {
    Local,
    Remote,
    /// The agent has no link to it at the moment.
    CutOff,
    /// It receives no tokens and no writes from other datacenters.
    Restricted,
}

impl FederationSites {
    /// Reads the list of datacenters, and the name of the primary.
    pub(in crate::cli) async fn discover(client: &Client) -> anyhow::Result<Self> {
        let failed = |error| request_failed("Error listing the datacenters", &error);
        let status = federation::status();
        let replication = operator::acl_replication();
        let mut listed = outlast_throttling(|| client.query(&status)).await.map_err(failed)?.value.datacenters;
        listed.retain(|datacenter| !datacenter.removed);
        listed.sort_by(|a, b| a.name.cmp(&b.name));
        let mut primary = match outlast_throttling(|| client.query(&replication)).await {
            Ok(response) => response.value.source_datacenter,
            Err(Error::Refused { status: ACLS_DISABLED, .. }) => String::new(),
            Err(error) => return Err(failed(error)),
        };

        let shared_permits = Rc::new(Semaphore::new(FEDERATION_REQUESTS_MAX));
        let mut sites = Vec::new();
        for datacenter in listed {
            let reach = if datacenter.is_local() {
                SiteReach::Local
            } else if datacenter.trust == Some(DatacenterTrust::Restricted) {
                SiteReach::Restricted
            } else if datacenter.is_cut_off() {
                SiteReach::CutOff
            } else {
                SiteReach::Remote
            };
            if reach == SiteReach::Local && primary.is_empty() {
                primary.clone_from(&datacenter.name);
            }
            sites.push(ApiSite {
                name: datacenter.name,
                client: client.clone(),
                reach,
                own_permits: Semaphore::new(SITE_REQUESTS_MAX),
                shared_permits: shared_permits.clone(),
            });
        }
        Ok(Self { sites, primary })
    }

    pub(in crate::cli) fn names(&self) -> Vec<String> {
        self.sites.iter().map(|site| site.name.clone()).collect()
    }

    /// Returns the datacenters with these names, or all if there is none.
    pub(in crate::cli) fn select(&self, names: &[String]) -> anyhow::Result<Vec<&ApiSite>> {
        for name in names {
            if let Some(problem) = find_unknown_datacenter(name, &self.names()) {
                bail!("Error: -datacenter: {problem}");
            }
        }
        let is_named = |site: &ApiSite| names.iter().any(|name| name.eq_ignore_ascii_case(&site.name));
        Ok(self.sites.iter().filter(|site| names.is_empty() || is_named(site)).collect())
    }
}

impl ApiSite {
    /// Returns the argument that directs a request here.
    pub(in crate::cli) fn datacenter(&self) -> Option<&str> {
        Some(&self.name)
    }

    /// Sends a request when it is its turn.
    pub(in crate::cli) async fn send<T, F>(&self, request: impl Fn() -> F) -> Result<T, Error>
    where
        F: Future<Output = Result<T, Error>>,
    {
        let _own = self.own_permits.acquire().await;
        let _shared = self.shared_permits.acquire().await;
        outlast_throttling(request).await
    }

    /// Reads from a state that a quorum has confirmed, because writes are planned by the result.
    pub(in crate::cli) async fn read<T: DeserializeOwned>(
        &self,
        query: ApiQuery<T>,
    ) -> Result<ApiQueryResponse<T>, Error> {
        let query = query.datacenter(&self.name).consistent();
        self.send(|| self.client.query(&query)).await
    }

    /// Commits a transaction. One that is rolled back is refused with status 409.
    pub(in crate::cli) async fn transact(&self, operations: &[TxnOperation]) -> Result<(), Error> {
        match self.send(|| self.client.transact_in(operations, self.datacenter())).await?.into_iter().next() {
            None => Ok(()),
            Some(failure) => Err(Error::Refused { status: 409, message: failure.what }),
        }
    }

    /// Returns the permissions that the token lacks here.
    pub(in crate::cli) async fn denied(&self, mut checks: BTreeSet<AccessCheck>) -> Result<Vec<AccessCheck>, Error> {
        // One check spares most tokens a request for every few keys.
        if checks.len() > CHECKS_PER_REQUEST
            && self.denied_among(&[AccessCheck::new("key", "", "write-prefix")]).await?.is_empty()
        {
            checks.retain(|check| check.resource != "key");
        }
        let checks = Vec::from_iter(checks);
        Ok(try_join_all(checks.chunks(CHECKS_PER_REQUEST).map(|part| self.denied_among(part))).await?.concat())
    }

    async fn denied_among(&self, checks: &[AccessCheck]) -> Result<Vec<AccessCheck>, Error> {
        match self.send(|| self.client.authorize(checks, self.datacenter())).await {
            Ok(verdicts) => {
                let denied = checks.iter().zip(verdicts).filter(|(_, is_allowed)| !is_allowed);
                Ok(denied.map(|(check, _)| check.clone()).collect())
            }
            Err(Error::Refused { status: ACLS_DISABLED, .. }) => Ok(Vec::new()),
            Err(error) => Err(error),
        }
    }

    /// Returns the advice that follows a denial.
    pub(in crate::cli) fn advise_on_denial(&self) -> &'static str {
        match self.reach {
            SiteReach::Local => "",
            _ => {
                "; another datacenter needs a global token and cannot be changed from a restricted one, so use such a \
                 token in a trusted datacenter, or leave it out with -datacenter"
            }
        }
    }

    /// Explains why nothing is sent to a restricted datacenter.
    pub(in crate::cli) fn explain_restriction(&self) -> String {
        format!("it is restricted, so run the command at its own address with -datacenter={}", self.name)
    }
}

/// Repeats a request while a rate limit refuses it. That is also safe for a write, which has not been applied then.
async fn outlast_throttling<T, F>(request: impl Fn() -> F) -> Result<T, Error>
where
    F: Future<Output = Result<T, Error>>,
{
    let policy = RetryPolicy { delay_max: THROTTLED_PAUSE, ..RetryPolicy::default() };
    let started = Instant::now();
    let mut attempt = 0;
    loop {
        match request().await {
            Err(error)
                if matches!(error.error_response(), Some((429, _))) && started.elapsed() < THROTTLED_PATIENCE =>
            {
                debug!(%error, attempt, "waiting for a rate limit");
            }
            outcome => return outcome,
        }
        attempt += 1;
        tokio::time::sleep(policy.backoff_delay(attempt, rand::random())).await;
    }
}

/// Returns the problem with a name that is not among the `known` datacenters.
pub(in crate::cli) fn find_unknown_datacenter(name: &str, known: &[String]) -> Option<String> {
    if known.iter().any(|known| known.eq_ignore_ascii_case(name)) {
        return None;
    }
    let mut hint = suggestion(name, known.iter().map(String::as_str));
    if hint.is_empty() {
        hint = format!(" (the federation has {})", known.join(", "));
    }
    Some(format!("there is no datacenter {name:?}{hint}"))
}

/// Returns the reason for a failed request.
pub(in crate::cli) fn describe_failure(error: &Error) -> String {
    match error.error_response() {
        Some((_, message)) => message.to_owned(),
        None => error_text(error),
    }
}

/// Formats a permission as `tribune acl why` takes it.
pub(in crate::cli) fn describe_permission(AccessCheck { resource, segment, access }: &AccessCheck) -> String {
    match (*resource, *access) {
        (_, "write-prefix") => format!("key:write on the whole prefix {segment:?}"),
        ("acl" | "mesh" | "operator", _) => format!("{resource}:{access}"),
        _ => format!("{resource}:{access} on {segment:?}"),
    }
}

/// Turns the result of a check-and-set into an error if it was not applied.
pub(in crate::cli) fn require_applied(is_applied: bool) -> Result<(), Error> {
    if is_applied {
        return Ok(());
    }
    Err(Error::Refused { status: 409, message: "it has changed since it was read".to_owned() })
}
