//! Health check probes. Each check kind has its own module; this file holds the dispatch and the shared limits.

pub(crate) mod alias;
mod allowed_networks;
mod api_client;
mod credentials;
mod dial;
pub(crate) mod docker;
mod external;
mod grpc;
mod h2ping;
mod host;
mod http;
mod os_service;
mod script;
pub(crate) mod shortage;
mod stopwatch;
mod tcp;
mod tls;
mod udp;

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Semaphore;
use tokio::time::{Instant, timeout};
use tribune_core::check::{ProbeObservation, truncate_output};
use tribune_core::{Catalog, CheckDefinition, CheckKind, CheckSpec, HealthStatus};

use crate::error::Error;
use crate::snapshot::RegisteredCheck;
use crate::sync_authorizer::SyncAuthorizer;
use dial::Dialer;
use shortage::ResourceShortage;
use tls::ProbeTls;

pub use credentials::{ProbeCertificate, ProbeCredentials, TrustedAuthorities};
pub use external::ExternalProber;
pub use shortage::has_recent_shortage;

/// Maximum number of concurrent network probes. Each uses a file descriptor. Even if all hang for the ten-second
/// timeout, about a hundred probes per second still complete.
const CONNECTIONS_MAX: usize = 1024;

/// Maximum number of concurrent check processes, so that checks do not dominate the host's load.
const PROGRAMS_MAX: usize = 64;

/// Default probe timeout.
const TIMEOUT_DEFAULT: Duration = Duration::from_secs(10);

/// Default timeout for checks that run a process.
const PROGRAM_TIMEOUT_DEFAULT: Duration = Duration::from_secs(30);

/// Extra bytes allowed for the probe's own text around the quoted output.
const PROBE_TEXT_BYTES: usize = 512;

/// The result of one attempt, or the reason that it has none.
type ProbeAttempt = Result<ProbeResult, ResourceShortage>;

pub(crate) struct ProbeResult {
    pub(crate) status: HealthStatus,
    pub(crate) output: String,
}

/// Runs probes with concurrency limits and timeouts.
pub(crate) struct Prober {
    docker: docker::DockerProbe,
    tls: ProbeTls,
    catalog: Arc<dyn Catalog>,
    authorizer: Arc<dyn SyncAuthorizer>,
    output_bytes_max: usize,
    connections: Semaphore,
    programs: Semaphore,
}

impl ProbeResult {
    fn passing(output: impl Into<String>) -> Self {
        Self { status: HealthStatus::Passing, output: output.into() }
    }

    fn warning(output: impl Into<String>) -> Self {
        Self { status: HealthStatus::Warning, output: output.into() }
    }

    fn critical(output: impl Into<String>) -> Self {
        Self { status: HealthStatus::Critical, output: output.into() }
    }

    /// Returns the result for a program that could not be started, unless the agent itself is the cause.
    fn not_started(program: &str, error: &std::io::Error) -> ProbeAttempt {
        match ResourceShortage::of(error) {
            Some(shortage) => Err(shortage),
            None => Ok(Self::critical(format!("cannot run {program}: {error}"))),
        }
    }

    /// Returns the result for a probe that timed out.
    fn silent(time: Duration) -> Self {
        Self::critical(format!("no response within {time:?}"))
    }
}

impl Prober {
    pub(crate) fn new(
        catalog: Arc<dyn Catalog>,
        authorizer: Arc<dyn SyncAuthorizer>,
        output_bytes_max: usize,
        credentials: ProbeCredentials,
    ) -> Result<Self, Error> {
        let tls = ProbeTls::new(credentials);
        Ok(Self {
            docker: docker::DockerProbe::new(&tls, docker::SOCKET.as_ref()).map_err(Error::Probes)?,
            tls,
            catalog,
            authorizer,
            output_bytes_max,
            connections: Semaphore::new(CONNECTIONS_MAX),
            programs: Semaphore::new(PROGRAMS_MAX),
        })
    }

    /// Runs one probe. Returns within the check's timeout, plus the time of its lookups and of any shortage. For
    /// aliases of other nodes, it returns shortly after the watch timeout.
    pub(crate) async fn probe(&self, check: &RegisteredCheck) -> ProbeObservation {
        let spec = &*check.spec;
        if check.kind == CheckKind::Alias {
            let result = match alias::watch_alias(&*self.catalog, &*self.authorizer, check).await {
                Ok(result) => result,
                Err(error) => alias::wait_for_token(&error).await,
            };
            return self.to_observation(spec, result, Duration::ZERO);
        }

        let program = matches!(check.kind, CheckKind::Script | CheckKind::Docker | CheckKind::OsService);
        let limit = if program { &self.programs } else { &self.connections };
        let _permit = limit.acquire().await;
        let default = if program { PROGRAM_TIMEOUT_DEFAULT } else { TIMEOUT_DEFAULT };
        let time = spec.definition.timeout.filter(|time| !time.is_zero()).unwrap_or(default);
        let bytes_max = spec.output_bytes_max(self.output_bytes_max);
        if check.kind.uses_network() {
            let dialer = Dialer::default();
            let result = probe_network(&spec.definition, check.kind, &dialer, &self.tls, bytes_max, time).await;
            return self.to_observation(spec, result, dialer.elapsed());
        }

        loop {
            let start = Instant::now();
            let result = match timeout(time, self.probe_this_host(spec, check.kind, bytes_max)).await {
                Ok(Ok(result)) => result,
                Ok(Err(shortage)) => {
                    shortage.wait().await;
                    continue;
                }
                Err(_) if program => ProbeResult::critical(format!("Timed out ({time:?}) running check")),
                Err(_) => ProbeResult::silent(time),
            };
            return self.to_observation(spec, result, start.elapsed());
        }
    }

    async fn probe_this_host(&self, spec: &CheckSpec, kind: CheckKind, bytes_max: usize) -> ProbeAttempt {
        let definition: &CheckDefinition = &spec.definition;
        match kind {
            CheckKind::Script => script::probe(&definition.script_args, bytes_max).await,
            CheckKind::Docker => self.docker.probe(definition, bytes_max).await,
            CheckKind::OsService => os_service::probe(&definition.os_service).await,
            CheckKind::Host => match &spec.host {
                Some(host) => host::probe(host).await,
                None => Ok(ProbeResult::critical("the check specifies no host resource")),
            },
            _ => Ok(ProbeResult::critical(format!("a check of kind {} cannot be probed", kind.as_str()))),
        }
    }

    fn to_observation(&self, spec: &CheckSpec, result: ProbeResult, elapsed: Duration) -> ProbeObservation {
        let bytes_max = spec.output_bytes_max(self.output_bytes_max) + PROBE_TEXT_BYTES;
        let output = truncate_output(&result.output, bytes_max);
        ProbeObservation { status: result.status, output: Arc::from(&*output), took: elapsed }
    }
}

/// Runs a network probe within `time`, and quotes up to `bytes_max` of the response. Lookups do not count toward that
/// time, and an attempt that meets a shortage is repeated.
async fn probe_network(
    definition: &CheckDefinition,
    kind: CheckKind,
    dialer: &Dialer,
    tls: &ProbeTls,
    bytes_max: usize,
    time: Duration,
) -> ProbeResult {
    loop {
        dialer.start_attempt();
        let ended = match kind {
            // A status that is received in time counts even if the body is incomplete, so this keeps the time itself.
            CheckKind::Http => Some(http::probe(definition, dialer, tls, bytes_max, time).await),
            CheckKind::Tcp => dialer.run_within(time, Box::pin(tcp::probe(definition, dialer, tls))).await,
            CheckKind::Udp => dialer.run_within(time, Box::pin(udp::probe(definition, dialer, time))).await,
            CheckKind::Grpc => {
                dialer.run_within(time, Box::pin(grpc::probe(definition, dialer, tls, bytes_max > 0))).await
            }
            CheckKind::H2ping => dialer.run_within(time, Box::pin(h2ping::probe(definition, dialer, tls))).await,
            _ => Some(ProbeResult::critical(format!("a check of kind {} has no network address", kind.as_str()))),
        };
        match dialer.take_shortage() {
            Some(shortage) => shortage.wait().await,
            None => return ended.unwrap_or_else(|| ProbeResult::silent(time)),
        }
    }
}

/// Formats an error and its sources on one line.
pub(crate) fn error_chain(error: &dyn std::error::Error) -> String {
    let mut text = error.to_string();
    let mut cause = error.source();
    while let Some(error) = cause {
        text.push_str(": ");
        text.push_str(&error.to_string());
        cause = error.source();
    }
    text
}
