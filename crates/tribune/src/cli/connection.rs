//! The flags and environment variables that commands use to connect to an agent, and the credential that they use.
//!
//! | Given | The command uses |
//! |---|---|
//! | A token | That token, at the given or the default address |
//! | Only an address | The remembered login if it is for that address, and otherwise no token |
//! | Neither | The operator socket if it may open it, then the remembered login, then no token |
//!
//! The socket comes first, so that root's timers and repairs never depend on a login. The programs that `lock` and
//! `watch` start get no token from the login.

mod remembered_login;

use std::future::Future;
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::Context;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tribune_agent::operator_socket::{DEFAULT_OPERATOR_SOCKET, probe_operator_socket};
use tribune_api::acl::ACL_NOT_FOUND;
use tribune_api::clients::COMMAND_PROGRAM;
use tribune_api::duration_text::DurationPrecision::OneUnit;
use tribune_api::duration_text::format_duration;
use tribune_client::circuit_breaker::BreakerThresholds;
use tribune_client::{AgentAddress, ApiQuery, ApiQueryResponse, Client, ClientTls, Config, Error, SecretString, retry};
use tribune_core::parse_bool;

pub(super) use self::remembered_login::{LoginFile, RememberedLogin};
use super::flag::{parse_trimmed, read_token_file};
use super::output::{OutputFormat, replace_controls, request_failed};

/// Whether this command has fallen back to no token, because only root may open the operator socket.
static NEEDS_ROOT: AtomicBool = AtomicBool::new(false);

/// Whether this command uses the operator socket, and so has the permissions of root on this host.
static ACTS_AS_ROOT: AtomicBool = AtomicBool::new(false);

/// The remembered login that this command uses, with the configuration that it has led to.
static USED_LOGIN: OnceLock<(RememberedLogin, Config)> = OnceLock::new();

/// The address of the remembered login, if this command has gone to another one without a token.
static LOGIN_ELSEWHERE: OnceLock<String> = OnceLock::new();

/// Flags of every command that sends requests to an agent.
#[derive(Debug, Clone, clap::Args)]
#[command(next_help_heading = "HTTP API Options")]
pub(super) struct ConnectionArguments {
    /// Address and port of the agent: host:port, http://…, https://… or unix:///path/to/socket. Without an address and a
    /// token, root uses the agent's operator socket, and other users the agent and token of `tribune login`.
    #[arg(long, env = "CONSUL_HTTP_ADDR", value_name = "ADDRESS", value_parser = parse_trimmed)]
    http_addr: Option<String>,
    /// Token to send with requests.
    #[arg(long, env = "CONSUL_HTTP_TOKEN", hide_env_values = true, value_parser = parse_trimmed)]
    token: Option<String>,
    /// File that contains the token.
    #[arg(long, env = "CONSUL_HTTP_TOKEN_FILE", value_name = "FILE")]
    token_file: Option<PathBuf>,
    #[command(flatten)]
    tls: TlsArguments,
    /// Accepted because scripts for Consul Enterprise specify the default namespace.
    #[arg(long, alias = "partition", hide = true, value_parser = parse_namespace)]
    namespace: Option<()>,
    #[arg(skip)]
    operator_socket: Option<PathBuf>,
    #[arg(skip)]
    ignores_login: bool,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize, clap::Args)]
#[command(next_help_heading = "HTTP API Options")]
struct TlsArguments {
    /// CA certificate file for verifying the agent's certificate.
    #[arg(long, env = "CONSUL_CACERT", value_name = "FILE")]
    ca_file: Option<PathBuf>,
    /// Directory of CA certificates for verifying the agent's certificate.
    #[arg(long, env = "CONSUL_CAPATH", value_name = "DIRECTORY")]
    ca_path: Option<PathBuf>,
    /// Client certificate file, if the agent requires one.
    #[arg(long, env = "CONSUL_CLIENT_CERT", value_name = "FILE")]
    client_cert: Option<PathBuf>,
    /// Private key file for the client certificate.
    #[arg(long, env = "CONSUL_CLIENT_KEY", value_name = "FILE")]
    client_key: Option<PathBuf>,
    /// Name expected in the agent's certificate.
    #[arg(long, env = "CONSUL_TLS_SERVER_NAME", value_name = "NAME")]
    tls_server_name: Option<String>,
}

/// Flags of every command that is served by the servers.
#[derive(Debug, clap::Args)]
#[command(next_help_heading = "HTTP API Options")]
pub(super) struct ScopeArguments {
    #[command(flatten)]
    pub(super) connection: ConnectionArguments,
    /// Datacenter to query. Defaults to the agent's.
    #[arg(long)]
    datacenter: Option<String>,
    /// Allows any server to respond, not only the leader.
    #[arg(long)]
    pub(super) stale: bool,
}

/// Flags of a command that lists what the servers hold and needs no other flags.
#[derive(Debug, clap::Args)]
pub(super) struct ListingArguments {
    #[command(flatten)]
    pub(super) format: OutputFormat,
    #[command(flatten)]
    pub(super) scope: ScopeArguments,
}

fn parse_namespace(name: &str) -> Result<(), String> {
    match name {
        "" | "default" => Ok(()),
        _ => Err("namespaces and partitions are not supported: omit this flag".to_owned()),
    }
}

impl ScopeArguments {
    /// Returns the datacenter, if one was specified.
    pub(super) fn datacenter(&self) -> Option<&str> {
        self.datacenter.as_deref().filter(|name| !name.is_empty())
    }

    /// Runs a query in this scope.
    pub(super) fn query<T: DeserializeOwned>(&self, failure: &str, query: ApiQuery<T>) -> anyhow::Result<T> {
        Ok(self.query_response(failure, query)?.value)
    }

    /// Runs a query in this scope, and returns the whole response. Warns if that is from a cache, as in an outage.
    pub(super) fn query_response<T: DeserializeOwned>(
        &self,
        failure: &str,
        query: ApiQuery<T>,
    ) -> anyhow::Result<ApiQueryResponse<T>> {
        let response = self.connection.send(failure, async |client| client.query(&self.apply_to(query)).await)?;
        if let Some(age) = response.cache_age {
            let age = format_duration(age, OneUnit);
            eprintln!("The response is from a cache, and was last confirmed {age} ago. See tribune status.");
        }
        Ok(response)
    }

    /// Adds the scope to a request.
    pub(super) fn apply_to<T>(&self, query: ApiQuery<T>) -> ApiQuery<T> {
        let query = match self.datacenter() {
            Some(name) => query.datacenter(name),
            None => query,
        };
        if self.stale { query.stale() } else { query }
    }
}

impl ConnectionArguments {
    /// Uses this operator socket in place of the default one, for a command that has read the agent's configuration.
    /// Such a command is about this host, so it ignores the remembered login.
    pub(super) fn with_operator_socket(&self, operator_socket: Option<PathBuf>) -> Self {
        Self { operator_socket, ..self.without_login() }
    }

    /// Uses the operator socket even with a token, unless an address was given or this process may not open it. For
    /// commands that need a token besides root's rights, on a host whose API may have any port.
    pub(super) fn preferring_operator_socket(&self) -> Self {
        if self.given_address().is_some() || !has_operator_socket() {
            return self.clone();
        }
        Self { http_addr: Some(format!("unix://{DEFAULT_OPERATOR_SOCKET}")), ..self.without_login() }
    }

    /// Returns these settings without the remembered login.
    pub(super) fn without_login(&self) -> Self {
        Self { ignores_login: true, ..self.clone() }
    }

    /// Returns whether a flag or variable sets a token.
    pub(super) fn has_token(&self) -> bool {
        self.token.as_deref().is_some_and(|text| !text.is_empty()) || non_empty_path(self.token_file.as_ref()).is_some()
    }

    fn given_address(&self) -> Option<&str> {
        self.http_addr.as_deref().filter(|text| !text.is_empty())
    }

    /// Returns whether these settings lead to the address at which a login was issued.
    pub(super) fn leads_to(&self, login: &RememberedLogin) -> anyhow::Result<bool> {
        let address = parse_address(self.given_address().unwrap_or(&login.address), is_env_true("CONSUL_HTTP_SSL"))?;
        Ok(address.to_string() == login.address)
    }

    /// Returns the remembered login, if these settings let the command use it.
    fn find_login(&self) -> anyhow::Result<Option<RememberedLogin>> {
        if self.ignores_login || self.has_token() {
            return Ok(None);
        }
        let Some(login) = LoginFile::find().map(|file| file.read()).transpose()?.flatten() else { return Ok(None) };
        if !self.leads_to(&login)? {
            LOGIN_ELSEWHERE.get_or_init(|| login.address);
            return Ok(None);
        }
        Ok(Some(login))
    }

    /// Fails if only the remembered login selects the agent, and that may be on another host. For commands that act on
    /// the agent itself, which people expect to be the one beside them.
    pub(super) fn require_chosen_agent(&self) -> anyhow::Result<()> {
        if self.given_address().is_some() || self.usable_operator_socket().is_some() {
            return Ok(());
        }
        if let Some(RememberedLogin { address, .. }) = self.find_login()?
            && parse_address(&address, false)? != AgentAddress::local()
        {
            anyhow::bail!(
                "This would act on the agent at {address}, where you have logged in. If you mean that one, add \
                 -http-addr={address}. For the agent of this host, use sudo"
            );
        }
        Ok(())
    }

    /// Returns the configuration for a new login: without a token, and by default with the agent of the previous one.
    /// Also returns what is to be remembered of that connection, which still lacks its token.
    pub(super) fn prepare_login(&self) -> anyhow::Result<(Config, RememberedLogin)> {
        // A new login is the remedy for a damaged one.
        let previous = self.find_login().ok().flatten();
        let config =
            Config { token: None, ..self.config_for(self.address_with(previous.as_ref())?, previous.as_ref())? };
        let login = RememberedLogin {
            address: config.addresses[0].to_string(),
            tls: self.tls_with(previous.as_ref()).with_absolute_paths()?,
            skip_verify: config.tls.skip_verify,
            datacenter: None,
            name: String::new(),
            accessor: String::new(),
            secret: String::new(),
        };
        Ok((config, login))
    }

    /// Returns the operator socket, if neither a token nor an address was given and this process may use it.
    fn usable_operator_socket(&self) -> Option<PathBuf> {
        if self.given_address().is_some() || self.has_token() {
            return None;
        }
        let path = self.operator_socket.as_deref().unwrap_or(Path::new(DEFAULT_OPERATOR_SOCKET));
        if let Err(error) = probe_operator_socket(path) {
            NEEDS_ROOT.store(error.kind() == std::io::ErrorKind::PermissionDenied, Ordering::Relaxed);
            return None;
        }
        ACTS_AS_ROOT.store(true, Ordering::Relaxed);
        Some(path.to_owned())
    }

    /// Runs a query against the agent. `failure` prefixes any error.
    pub(super) fn query<T: DeserializeOwned>(&self, failure: &str, query: ApiQuery<T>) -> anyhow::Result<T> {
        self.send(failure, async |client| Ok(client.query(&query).await?.value))
    }

    /// Runs requests to the agent on this thread. `failure` prefixes any error.
    pub(super) fn send<T>(
        &self,
        failure: &str,
        requests: impl AsyncFnOnce(Client) -> Result<T, Error>,
    ) -> anyhow::Result<T> {
        let client = self.build_client()?;
        block_on(async { requests(client).await.map_err(|error| request_failed(failure, &error)) })
    }

    /// Builds a client with these settings.
    pub(super) fn build_client(&self) -> anyhow::Result<Client> {
        Ok(Client::new(self.build_config()?)?)
    }

    /// Builds the client configuration. Retries are disabled, because an interactive user decides whether to try again.
    /// Long-running commands such as `watch` and `lock` pace themselves and need no circuit breaker.
    pub(super) fn build_config(&self) -> anyhow::Result<Config> {
        if let Some(path) = self.usable_operator_socket() {
            return self.config_for(AgentAddress::Unix(path), None);
        }
        let Some(login) = self.find_login()? else { return self.config_for(self.address_with(None)?, None) };
        let config = self.config_with(&login)?;
        NEEDS_ROOT.store(false, Ordering::Relaxed);
        USED_LOGIN.get_or_init(|| (login, config.clone()));
        Ok(config)
    }

    /// Builds the configuration with the address and the token of a login.
    pub(super) fn config_with(&self, login: &RememberedLogin) -> anyhow::Result<Config> {
        let config = self.config_for(login.address.parse()?, Some(login))?;
        Ok(Config { token: Some(SecretString::new(login.secret.clone())), ..config })
    }

    /// Builds the configuration for an address. `login` supplies only the TLS settings that are not given.
    fn config_for(&self, address: AgentAddress, login: Option<&RememberedLogin>) -> anyhow::Result<Config> {
        // A command that is meant for one namespace must not act on everything.
        for variable in ["CONSUL_NAMESPACE", "CONSUL_PARTITION"] {
            if std::env::var(variable).is_ok_and(|name| parse_namespace(&name).is_err()) {
                anyhow::bail!("Error: namespaces and partitions are not supported: unset {variable}");
            }
        }
        let verify = std::env::var("CONSUL_HTTP_SSL_VERIFY").ok().filter(|text| !text.is_empty());
        let verify = verify.as_deref().or(login.is_some_and(|login| login.skip_verify).then_some("false"));
        Ok(Config {
            addresses: vec![address],
            token: self.read_token()?,
            user_agent: Some(COMMAND_PROGRAM.to_owned()),
            credentials: parse_credentials(std::env::var("CONSUL_HTTP_AUTH").ok().as_deref()),
            tls: self.tls_with(login).read(verify)?,
            retry: retry::RetryPolicy::without_retries(),
            breaker: BreakerThresholds::disabled(),
            request_timeout: REQUEST_TIMEOUT,
            slow_response_max: SLOW_RESPONSE_MAX,
            fallback_responses_max: 0,
            ..Config::default()
        })
    }

    fn address_with(&self, login: Option<&RememberedLogin>) -> anyhow::Result<AgentAddress> {
        let default = login.map_or("127.0.0.1:8500", |login| &login.address);
        parse_address(self.given_address().unwrap_or(default), is_env_true("CONSUL_HTTP_SSL"))
    }

    fn tls_with(&self, login: Option<&RememberedLogin>) -> TlsArguments {
        login.map_or_else(|| self.tls.clone(), |login| self.tls.or(&login.tls))
    }

    /// Returns the token. As in Consul's CLI, the token file takes precedence over the token flag.
    fn read_token(&self) -> anyhow::Result<Option<SecretString>> {
        let token = match non_empty_path(self.token_file.as_ref()) {
            Some(file) => Some(read_token_file(file)?),
            None => self.token.clone(),
        };
        Ok(token.filter(|text| !text.is_empty()).map(SecretString::new))
    }
}

impl TlsArguments {
    /// Takes the CAs, the client certificate and the name each from these flags if they set it, or else from `other`.
    fn or(&self, other: &Self) -> Self {
        let has_any = |paths: [&Option<PathBuf>; 2]| paths.iter().any(|path| non_empty_path(path.as_ref()).is_some());
        let authorities = if has_any([&self.ca_file, &self.ca_path]) { self } else { other };
        let identity = if has_any([&self.client_cert, &self.client_key]) { self } else { other };
        let name = self.tls_server_name.as_ref().filter(|name| !name.is_empty());
        Self {
            ca_file: authorities.ca_file.clone(),
            ca_path: authorities.ca_path.clone(),
            client_cert: identity.client_cert.clone(),
            client_key: identity.client_key.clone(),
            tls_server_name: name.or(other.tls_server_name.as_ref()).cloned(),
        }
    }

    /// Makes the paths valid in any working directory.
    fn with_absolute_paths(mut self) -> std::io::Result<Self> {
        for path in [&mut self.ca_file, &mut self.ca_path, &mut self.client_cert, &mut self.client_key] {
            *path = non_empty_path(path.as_ref()).map(std::path::absolute).transpose()?;
        }
        Ok(self)
    }

    fn read(&self, verify: Option<&str>) -> anyhow::Result<ClientTls> {
        let mut authorities = Vec::new();
        if let Some(file) = non_empty_path(self.ca_file.as_ref()) {
            authorities.push(read_file(file)?);
        } else if let Some(directory) = non_empty_path(self.ca_path.as_ref()) {
            let entries = std::fs::read_dir(directory)
                .with_context(|| format!("cannot read the directory {}", directory.display()))?;
            for entry in entries {
                let entry = entry?;
                // As for the agent's `ca_path`: archives and mounted secrets add hidden files and directories.
                if !entry.file_name().as_encoded_bytes().starts_with(b".") && entry.path().is_file() {
                    authorities.push(read_file(&entry.path())?);
                }
            }
            // Without any, the client would trust the host's CAs instead.
            anyhow::ensure!(!authorities.is_empty(), "the directory {} contains no certificates", directory.display());
        }
        Ok(ClientTls {
            authorities,
            certificate: non_empty_path(self.client_cert.as_ref()).map(|file| read_file(file)).transpose()?,
            key: non_empty_path(self.client_key.as_ref()).map(|file| read_file(file)).transpose()?,
            server_name: self.tls_server_name.clone().filter(|name| !name.is_empty()),
            skip_verify: verify.is_some_and(|text| parse_bool(text) == Some(false)),
        })
    }
}

/// Request timeout. It is generous because a busy server can be slow and the user can see that the command is running.
const REQUEST_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(60);

/// How long a command waits for an agent that responds to pings: the largest snapshot at 1 Mbit/s.
const SLOW_RESPONSE_MAX: std::time::Duration = std::time::Duration::from_secs(3600);

/// How long a command that has failed waits to learn whether its login has ended.
const LOGIN_CHECK_WAIT: std::time::Duration = std::time::Duration::from_secs(3);

/// Follows any failure of a command that has used the remembered login with that login's part in it.
///
/// It asks the agent, because this host's clock may be wrong, and "ACL not found" can also be about another token.
pub(super) fn explain_login() {
    let Some((login, config)) = USED_LOGIN.get() else { return };
    let mut query = tribune_client::acl::own_token();
    if let Some(datacenter) = &login.datacenter {
        query = query.datacenter(datacenter);
    }
    let checked = block_on(async {
        let client = Client::new(config.clone())?;
        Ok(tokio::time::timeout(LOGIN_CHECK_WAIT, client.query(&query)).await?.err())
    });
    let address = &login.address;
    match checked {
        Ok(None) => {}
        Ok(Some(error)) if is_unknown_token(&error) => eprintln!(
            "Your login as {} at {address} has expired or was revoked: run tribune login.",
            replace_controls(&login.name)
        ),
        _ => eprintln!("This command used your login at {address}. To forget it, run tribune logout."),
    }
}

/// Returns whether an error says that the remembered login has ended, so that no retry can succeed.
pub(super) fn is_login_refused(error: &Error) -> bool {
    is_unknown_token(error) && USED_LOGIN.get().is_some()
}

/// Returns whether an error is Consul's response to a token that does not exist. Only its fixed text tells it from a denial.
pub(super) fn is_unknown_token(error: &Error) -> bool {
    matches!(error.error_response(), Some((403, message)) if message.contains(ACL_NOT_FOUND))
}

/// Returns whether this process may open the operator socket, which commands prefer to a login.
pub(super) fn has_operator_socket() -> bool {
    probe_operator_socket(Path::new(DEFAULT_OPERATOR_SOCKET)).is_ok()
}

/// Follows a denial or an empty list with the reason why the command had no credential, if there is a remedy.
pub(super) fn suggest_sudo() {
    if let Some(address) = LOGIN_ELSEWHERE.get() {
        eprintln!("This command ran without a token, because your login is only for {address}.");
    } else if NEEDS_ROOT.load(Ordering::Relaxed) {
        eprintln!("This command ran without a token. Run it with sudo, or set CONSUL_HTTP_TOKEN.");
    }
}

/// Follows a denial with the next step.
pub(super) fn suggest_credential() {
    suggest_sudo();
    if ACTS_AS_ROOT.load(Ordering::Relaxed) {
        eprintln!(
            "Root on this host may not do this. Use sudo on a server of the primary datacenter, or pass -token-file."
        );
    }
}

/// Runs the asynchronous part of a command on this thread.
pub(super) fn block_on<T>(future: impl Future<Output = anyhow::Result<T>>) -> anyhow::Result<T> {
    let mut output = None;
    run_to_completion(Box::pin(async { output = Some(future.await) }))?;
    output.expect("the future has completed")
}

/// Not generic, so that the runtime's code is compiled once instead of once per command.
fn run_to_completion(future: Pin<Box<dyn Future<Output = ()> + '_>>) -> std::io::Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(future);
    // A thread may still be blocked waiting for a key press.
    runtime.shutdown_background();
    Ok(())
}

/// Directs a query to `datacenter`, if there is one, without sending the token there.
pub(super) fn withheld_from<T>(query: ApiQuery<T>, datacenter: Option<&str>) -> ApiQuery<T> {
    match datacenter {
        Some(name) => query.datacenter(name).withhold_token(),
        None => query,
    }
}

fn parse_address(text: &str, tls: bool) -> anyhow::Result<AgentAddress> {
    // If TLS was requested, never downgrade, regardless of the address's scheme.
    let full = match text.split_once("://") {
        None | Some(("http", _)) if tls => format!("https://{}", text.trim_start_matches("http://")),
        _ => text.to_owned(),
    };
    Ok(full.parse::<AgentAddress>()?)
}

/// Treats an empty environment variable as unset.
fn non_empty_path(path: Option<&PathBuf>) -> Option<&PathBuf> {
    path.filter(|path| !path.as_os_str().is_empty())
}

fn read_file(file: &Path) -> anyhow::Result<Vec<u8>> {
    let text = tribune_os::read_text_file(file, tribune_os::PEM_FILE_BYTES_MAX);
    Ok(text.with_context(|| format!("cannot read {}", file.display()))?.into_bytes())
}

fn is_env_true(variable: &str) -> bool {
    std::env::var(variable).is_ok_and(|text| parse_bool(&text) == Some(true))
}

/// Parses `user:password`, or just `user`.
fn parse_credentials(text: Option<&str>) -> Option<(String, SecretString)> {
    let text = text.filter(|text| !text.is_empty())?;
    let (user, password) = text.split_once(':').unwrap_or((text, ""));
    Some((user.to_owned(), SecretString::new(password)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn connection() -> ConnectionArguments {
        ConnectionArguments {
            http_addr: None,
            token: None,
            token_file: None,
            tls: TlsArguments::default(),
            namespace: None,
            operator_socket: None,
            ignores_login: false,
        }
    }

    #[test]
    fn addresses_without_a_scheme_follow_the_environment() {
        let parse = |text, tls| parse_address(text, tls).unwrap().to_string();
        assert_eq!(connection().address_with(None).unwrap().to_string(), "http://127.0.0.1:8500");
        assert_eq!(parse("h:1", true), "https://h:1");
        assert_eq!(parse("http://h:1", true), "https://h:1");
        assert_eq!(parse("http://h:1", false), "http://h:1");
        assert_eq!(parse("unix:///run/h", true), "unix:///run/h");
    }

    #[test]
    fn the_token_file_wins_and_must_not_be_empty() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("token");
        std::fs::write(&file, "from-file\n").unwrap();
        let mut connection = ConnectionArguments { token: Some("direct".into()), ..connection() };
        assert_eq!(connection.read_token().unwrap(), Some(SecretString::new("direct")));
        connection.token_file = Some(file.clone());
        assert_eq!(connection.read_token().unwrap(), Some(SecretString::new("from-file")));
        std::fs::write(&file, "\n").unwrap();
        assert!(connection.read_token().unwrap_err().to_string().ends_with("the file is empty"));
        std::fs::remove_file(&file).unwrap();
        assert!(connection.read_token().unwrap_err().to_string().contains("Error loading token file"));
    }

    #[test]
    fn verification_is_on_unless_it_is_switched_off() {
        let skips = |text| connection().tls.read(text).unwrap().skip_verify;
        assert_eq!(
            [None, Some("true"), Some("x"), Some("false"), Some("0")].map(skips),
            [false, false, false, true, true]
        );
    }
}
