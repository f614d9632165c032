//! The flags of `tribune-kubernetes sync`.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::Context as _;
use clap::ArgAction::Set;
use tribune_api::GoDuration;
use tribune_client::circuit_breaker::BreakerThresholds;
use tribune_client::{AgentAddress, Client, ClientTls, Config, SecretString};
use tribune_core::acl::POD_TOKEN_FILE;
use tribune_core::node_lease::LEASE_TTLS;

/// Timeout for a request to the registry. Reading a node with 100,000 instances takes a few seconds.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(15);
/// Interval between checks whether the token file or the CA file has changed.
const FILE_CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// Registers the Services of a cluster in Tribune, and optionally creates Services for the others in the registry.
#[derive(clap::Args)]
pub(crate) struct SyncArguments {
    /// Name of the cluster, unique in the datacenter.
    #[arg(long, value_name = "NAME", value_parser = parse_cluster)]
    pub(super) cluster: String,
    /// Node that holds the cluster's instances. Defaults to k8s-CLUSTER.
    #[arg(long, value_name = "NAME")]
    node: Option<String>,
    /// Time without a running sync after which the node is deregistered; 0s means never.
    #[arg(long, value_name = "DURATION", default_value = "1h", value_parser = parse_lease)]
    pub(super) lease: Duration,
    /// Prints what would be synced, and exits.
    #[arg(long, conflicts_with = "remove")]
    pub(super) dry_run: bool,
    /// Deregisters the node with all its instances, and exits. Stop the sync first.
    #[arg(long)]
    pub(super) remove: bool,
    /// Kubeconfig file. Defaults to that of kubectl, or to the pod's service account.
    #[arg(long, value_name = "FILE")]
    pub(super) kubeconfig: Option<PathBuf>,
    /// Address for /live, /ready and /metrics.
    #[arg(long, value_name = "ADDRESS", default_value = "0.0.0.0:8080")]
    pub(super) listen: SocketAddr,
    #[command(flatten)]
    pub(super) registry: RegistryArguments,
    #[command(flatten)]
    pub(super) rules: RegistrationRules,
    #[command(flatten)]
    pub(super) mirror: MirrorArguments,
}

#[derive(clap::Args)]
#[command(next_help_heading = "Connection to Tribune")]
pub(super) struct RegistryArguments {
    /// Address of an agent or of the servers: host:port, http://… or https://….
    #[arg(long, env = "CONSUL_HTTP_ADDR", value_name = "ADDRESS", default_value = "127.0.0.1:8500")]
    http_addr: AgentAddress,
    /// CA certificate file for verifying the agent's certificate.
    #[arg(long, env = "CONSUL_CACERT", value_name = "FILE")]
    ca_file: Option<PathBuf>,
    /// Name expected in the agent's certificate.
    #[arg(long, env = "CONSUL_TLS_SERVER_NAME", value_name = "NAME")]
    tls_server_name: Option<String>,
    /// Token to send with requests.
    #[arg(long, env = "CONSUL_HTTP_TOKEN", hide_env_values = true)]
    token: Option<String>,
    /// File that contains the token.
    #[arg(long, env = "CONSUL_HTTP_TOKEN_FILE", value_name = "FILE")]
    token_file: Option<PathBuf>,
    /// Auth method to log in with, instead of using a stored token.
    #[arg(long, value_name = "NAME")]
    pub(super) login_method: Option<String>,
    /// File that contains the credential for the login.
    #[arg(long, value_name = "FILE", default_value = POD_TOKEN_FILE)]
    pub(super) bearer_token_file: PathBuf,
}

#[derive(clap::Args)]
#[command(next_help_heading = "From Kubernetes to Tribune")]
pub(super) struct RegistrationRules {
    /// Whether Services without the service-sync annotation are registered.
    #[arg(long, action = Set, num_args = 0..=1, default_value = "true", default_missing_value = "true")]
    pub(super) default_sync: bool,
    /// Namespaces whose Services are registered, separated by commas; * means all.
    #[arg(long, value_name = "NAMES", value_delimiter = ',', default_value = "*")]
    pub(super) allow_namespace: Vec<String>,
    /// Namespaces whose Services are never registered.
    #[arg(long, value_name = "NAMES", value_delimiter = ',', default_value = "kube-system,kube-public")]
    pub(super) deny_namespace: Vec<String>,
    /// Namespaces whose Services may take any name with the service-name annotation, and so add instances to any
    /// service; * means all. Elsewhere the name must keep its prefix and end in -NAMESPACE.
    #[arg(long, value_name = "NAMES", value_delimiter = ',')]
    pub(super) service_name_namespace: Vec<String>,
    /// Whether service names end in -NAMESPACE.
    #[arg(long, action = Set, num_args = 0..=1, default_value = "true", default_missing_value = "true")]
    pub(super) namespace_suffix: bool,
    /// Prefix of service names.
    #[arg(long, value_name = "TEXT", default_value = "", hide_default_value = true)]
    pub(super) prefix: String,
    /// Tag of all instances.
    #[arg(long, value_name = "TAG", default_value = "k8s")]
    pub(super) tag: String,
    /// Whether Services of type ClusterIP are registered.
    #[arg(long, action = Set, num_args = 0..=1, default_value = "true", default_missing_value = "true")]
    pub(super) cluster_ip_services: bool,
    /// Registers the pods of a LoadBalancer Service instead of its address.
    #[arg(long, action = Set, num_args = 0..=1, default_value = "false", default_missing_value = "true")]
    pub(super) load_balancer_endpoints: bool,
    /// Which address of a node is registered for a NodePort Service.
    #[arg(long, value_name = "CHOICE", default_value = "ExternalFirst")]
    pub(super) node_port_address: NodePortAddress,
}

#[derive(Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
#[value(rename_all = "PascalCase")]
pub(super) enum NodePortAddress {
    ExternalFirst,
    ExternalOnly,
    InternalOnly,
}

#[derive(clap::Args)]
#[command(next_help_heading = "From Tribune to Kubernetes")]
pub(super) struct MirrorArguments {
    /// Namespace in which a Service is created for each service of the registry.
    #[arg(long, value_name = "NAME")]
    pub(super) to_namespace: Option<String>,
    /// Filter for their instances, as for /v1/health/service.
    #[arg(long, value_name = "EXPRESSION", default_value = "", hide_default_value = true)]
    pub(super) to_filter: String,
    /// Type of those Services.
    #[arg(long, value_name = "TYPE", default_value = "ClusterIP")]
    pub(super) to_type: MirrorType,
    /// Tribune's DNS domain, for the type ExternalName.
    #[arg(long, value_name = "NAME", default_value = "consul")]
    pub(super) to_domain: String,
    /// How long a service without instances keeps its Service.
    #[arg(long, value_name = "DURATION", default_value = "10m", value_parser = parse_duration)]
    pub(super) to_grace: Duration,
}

#[derive(Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
#[value(rename_all = "PascalCase")]
pub(super) enum MirrorType {
    #[value(name = "ClusterIP")]
    ClusterIp,
    ExternalName,
}

impl SyncArguments {
    pub(super) fn node(&self) -> String {
        self.node.clone().unwrap_or_else(|| format!("k8s-{}", self.cluster))
    }
}

/// The token and the CA certificate, as they were read at startup.
#[derive(PartialEq)]
pub(super) struct RegistryCredentials {
    token: Option<String>,
    authority: Option<String>,
}

impl RegistryArguments {
    pub(super) fn read_credentials(&self) -> anyhow::Result<RegistryCredentials> {
        let read = |path: &PathBuf| {
            let text = tribune_os::read_text_file(path, tribune_os::PEM_FILE_BYTES_MAX);
            text.with_context(|| format!("cannot read {}", path.display()))
        };
        let token = self.token_file.as_ref().map(read).transpose()?.or_else(|| self.token.clone());
        Ok(RegistryCredentials { token, authority: self.ca_file.as_ref().map(read).transpose()? })
    }

    /// Returns when the files have other contents.
    pub(super) async fn wait_for_change(&self, known: &RegistryCredentials) {
        while !self.read_credentials().is_ok_and(|current| current != *known) {
            tokio::time::sleep(FILE_CHECK_INTERVAL).await;
        }
    }

    /// Creates a client that never returns a cached response.
    pub(super) fn build_client(&self, credentials: &RegistryCredentials) -> anyhow::Result<Client> {
        let token = credentials.token.as_ref();
        let authorities = credentials.authority.iter().cloned().map(String::into_bytes).collect();
        Ok(Client::new(Config {
            addresses: vec![self.http_addr.clone()],
            token: token.filter(|token| !token.trim().is_empty()).map(|token| SecretString::new(token.trim())),
            tls: ClientTls { authorities, server_name: self.tls_server_name.clone(), ..ClientTls::default() },
            request_timeout: REQUEST_TIMEOUT,
            breaker: BreakerThresholds::disabled(),
            fallback_responses_max: 0,
            ..Config::default()
        })?)
    }
}

fn parse_cluster(name: &str) -> Result<String, &'static str> {
    let is_valid = name.starts_with(|c: char| c.is_ascii_alphanumeric())
        && name.chars().all(|c| c.is_ascii_alphanumeric() || "-_.".contains(c));
    if is_valid { Ok(name.to_owned()) } else { Err("use only letters, digits, -, _ and .") }
}

fn parse_duration(text: &str) -> Result<Duration, &'static str> {
    let nanoseconds = text.parse::<GoDuration>().ok().and_then(|parsed| u64::try_from(parsed.0).ok());
    nanoseconds.map(Duration::from_nanos).ok_or("expected a duration such as 90s or 1h")
}

fn parse_lease(text: &str) -> Result<Duration, &'static str> {
    let ttl = parse_duration(text)?;
    if ttl.is_zero() || LEASE_TTLS.contains(&ttl) { Ok(ttl) } else { Err("must be 0s, or between 10s and 720h") }
}

/// Parses the flags of a test.
#[cfg(test)]
pub(super) fn parse_flags(flags: &str) -> SyncArguments {
    use clap::{Args as _, FromArgMatches as _};
    let words = ["sync", "--cluster=prod"].into_iter().chain(flags.split_whitespace());
    SyncArguments::from_arg_matches(&SyncArguments::augment_args(clap::Command::new("sync")).get_matches_from(words))
        .unwrap()
}
