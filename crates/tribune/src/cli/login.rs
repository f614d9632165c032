//! `tribune login`: exchanges a login at an identity provider, or a credential such as a JWT, for a token.
//!
//! With `-token-sink-file`, the token goes to that file as in Consul, and the remembered login plays no part.

mod loopback;
mod single_sign_on;

use std::fs;
use std::io;
use std::path::Path;
use std::process::ExitCode;

use anyhow::{Context, bail, ensure};
use jiff::Timestamp;
use jiff::tz::TimeZone;
use tribune_client::Client;
use tribune_client::acl::{AclLink, LoginRequest, TokenEntry};
use tribune_core::acl::POD_TOKEN_FILE;
use tribune_os::{PRIVATE_MODE, PendingFile};

use self::single_sign_on::{ProviderLogin, SingleSignOnArguments, find_method};
use super::connection::{LoginFile, ScopeArguments, block_on, has_operator_socket};
use super::flag::parse_pair;
use super::output::{CommandResult, align_columns, print, row};

/// Consul's settings for the aws-iam auth method, other than the region.
const AWS_FLAGS: [&str; 5] = [
    "aws-access-key-id",
    "aws-secret-access-key",
    "aws-server-id-header-value",
    "aws-session-token",
    "aws-sts-endpoint",
];

/// Logs in with single sign-on, and remembers the token and the agent for later commands. Also exchanges a credential,
/// such as a JWT, for a token in a file.
#[derive(Debug, clap::Args)]
pub(super) struct LoginArguments {
    /// Name of the auth method. Defaults to the only one for single sign-on.
    #[arg(long, value_name = "NAME", default_value = "", hide_default_value = true)]
    method: String,
    /// File to write the token to, instead of remembering it.
    #[arg(long, value_name = "FILE", default_value = "", hide_default_value = true)]
    token_sink_file: String,
    /// File that contains the credential. In a pod, defaults to the token of its service account.
    #[arg(long, value_name = "FILE", default_value = "", hide_default_value = true)]
    bearer_token_file: String,
    /// Metadata to include in the token's description. Can be repeated.
    #[arg(long, value_name = "KEY=VALUE", value_parser = parse_pair)]
    meta: Vec<(String, String)>,
    #[command(flatten)]
    single_sign_on: SingleSignOnArguments,
    /// Type of the auth method. Only `oidc` has an effect, because the servers know the type.
    #[arg(long = "type", value_name = "TYPE", hide = true)]
    method_type: Option<String>,
    /// Recognized only to explain that the auth method is not supported.
    #[arg(long, alias = "aws-include-entity", hide = true)]
    aws_auto_bearer_token: bool,
    /// Any other setting of that auth method.
    #[arg(long = "aws-region", aliases = AWS_FLAGS, hide = true)]
    aws_setting: Option<String>,
    #[command(flatten)]
    scope: ScopeArguments,
}

pub(super) fn run(arguments: &LoginArguments) -> CommandResult {
    // Not left to a value parser, whose error would repeat the secret.
    if arguments.aws_auto_bearer_token || arguments.aws_setting.is_some() {
        bail!("The aws-iam auth method is not supported: use a jwt or kubernetes method with -bearer-token-file");
    }
    if !is_single_sign_on(arguments) {
        return exchange_bearer_token(arguments);
    }
    if arguments.token_sink_file.is_empty() {
        return remember_login(arguments);
    }
    let client = arguments.scope.connection.without_login().build_client()?;
    let cannot_write = || format!("cannot write {}", arguments.token_sink_file);
    let create = || create_sink(Path::new(&arguments.token_sink_file)).with_context(cannot_write);
    // A draft that stayed open during the login would be left behind by Ctrl-C.
    drop(create()?);
    let token = log_in_at_provider(arguments, client)?;
    create()?.commit(token.secret_id.as_deref().unwrap_or_default().as_bytes()).with_context(cannot_write)?;
    eprint!("{}", describe_login(&token, ["Token file:", &arguments.token_sink_file]));
    Ok(ExitCode::SUCCESS)
}

fn is_single_sign_on(arguments: &LoginArguments) -> bool {
    if let Some(method_type) = arguments.method_type.as_deref().filter(|name| !name.is_empty()) {
        return method_type == "oidc";
    }
    if !arguments.bearer_token_file.is_empty() {
        return false;
    }
    if arguments.token_sink_file.is_empty() || arguments.single_sign_on.flow.is_some() {
        return true;
    }
    // What remains is a pod's login, or a program that has forgotten a flag, unless the method is for people.
    let scope = &arguments.scope;
    let list = async |client: Client| client.sign_in_methods(scope.datacenter()).await;
    let is_meant = |name: &str| arguments.method.is_empty() || name.eq_ignore_ascii_case(&arguments.method);
    !Path::new(POD_TOKEN_FILE).exists()
        && scope
            .connection
            .without_login()
            .send("", list)
            .is_ok_and(|it| it.methods.iter().any(|it| is_meant(&it.name)))
}

fn remember_login(arguments: &LoginArguments) -> CommandResult {
    let connection = &arguments.scope.connection;
    let file = LoginFile::require()?;
    // No token is created that cannot be saved.
    drop(file.prepare()?);
    let (config, mut login) = connection.prepare_login()?;
    let token = log_in_at_provider(arguments, Client::new(config)?)?;
    login.datacenter = arguments.scope.datacenter().map(str::to_owned);
    login.name = token.user_name().to_owned();
    login.accessor = token.accessor_id.clone();
    login.secret = token.secret_id.clone().unwrap_or_default();
    let saved = file.prepare()?.commit(&serde_json::to_vec_pretty(&login)?);
    saved.with_context(|| format!("cannot write {}", file.0.display()))?;

    print(describe_login(&token, ["Agent:", &login.address]))?;
    if connection.has_token() {
        eprintln!(
            "Commands ignore this login while a token is set. Run: unset CONSUL_HTTP_TOKEN CONSUL_HTTP_TOKEN_FILE"
        );
    }
    if has_operator_socket() {
        eprintln!(
            "Commands prefer this host's operator socket. To use the login, run: export CONSUL_HTTP_ADDR={}",
            login.address
        );
    }
    Ok(ExitCode::SUCCESS)
}

fn log_in_at_provider(arguments: &LoginArguments, client: Client) -> anyhow::Result<TokenEntry> {
    ensure!(arguments.bearer_token_file.is_empty(), "Cannot use '-bearer-token-file' flag with '-type=oidc'");
    let datacenter = arguments.scope.datacenter();
    block_on(async {
        let mut method = arguments.method.clone();
        if method.is_empty() {
            method = find_method(&client, datacenter).await?;
        }
        let meta = arguments.meta.iter().cloned().collect();
        let client_nonce = hex::encode(rand::random::<[u8; 32]>());
        ProviderLogin { client, datacenter, method, meta, client_nonce }.run(&arguments.single_sign_on).await
    })
}

/// Says who has logged in, with what access and until when. `place` is the last row.
fn describe_login(token: &TokenEntry, place: [&str; 2]) -> String {
    let grants = &token.grants;
    let names = |links: &[AclLink]| links.iter().map(|link| link.name.clone()).collect::<Vec<_>>();
    let access = [
        ("Roles:", names(&grants.roles)),
        ("Policies:", names(&grants.policies)),
        ("Templates:", grants.templated_policies.iter().map(|it| it.template_name.clone()).collect()),
        ("Services:", grants.service_identities.iter().map(|it| it.service_name.clone()).collect()),
        ("Nodes:", grants.node_identities.iter().map(|it| it.node_name.clone()).collect()),
    ];
    let mut rows = vec![row(["Logged in as:", token.user_name()])];
    for (label, names) in access {
        if !names.is_empty() {
            rows.push(row([label, &names.join(", ")]));
        }
    }
    if let Some(expiry) = token.expiration_time.as_ref().and_then(|time| time.parse::<Timestamp>().ok()) {
        rows.push(row([
            "Until:",
            &expiry.to_zoned_datetime(TimeZone::system()).strftime("%Y-%m-%d %H:%M %Z").to_string(),
        ]));
    }
    rows.push(row(place));
    align_columns(&rows)
}

fn exchange_bearer_token(arguments: &LoginArguments) -> CommandResult {
    let LoginArguments { method, token_sink_file, bearer_token_file, meta, scope, .. } = arguments;
    let is_pod_token = bearer_token_file.is_empty() && Path::new(POD_TOKEN_FILE).exists();
    let bearer_token_file = &if is_pod_token { POD_TOKEN_FILE.to_owned() } else { bearer_token_file.clone() };
    let needed = [("method", method), ("token-sink-file", token_sink_file), ("bearer-token-file", bearer_token_file)];
    if let Some((flag, _)) = needed.into_iter().find(|(_, value)| value.is_empty()) {
        bail!("Missing required '-{flag}' flag");
    }
    let proof = tribune_os::read_text_file(bearer_token_file, tribune_os::SECRET_FILE_BYTES_MAX);
    let proof = proof.with_context(|| format!("cannot read {bearer_token_file}"))?;
    if proof.trim().is_empty() {
        bail!("No bearer token found in {bearer_token_file}");
    }
    let bearer_token = proof.trim().to_owned();
    let login = LoginRequest { auth_method: method.clone(), bearer_token, meta: meta.iter().cloned().collect() };
    let cannot_write = || format!("cannot write {token_sink_file}");

    // Open the file first, so that no token is created if it cannot be saved.
    let sink = create_sink(Path::new(token_sink_file)).with_context(cannot_write)?;
    let log_in = async |client: Client| client.log_in(&login, scope.datacenter()).await;
    let token = scope.connection.without_login().send("Error logging in", log_in)?;
    sink.commit(token.secret_id.as_deref().unwrap_or_default().as_bytes()).with_context(cannot_write)?;
    Ok(ExitCode::SUCCESS)
}

/// Prepares a file that only its owner may read. Creates its directory if necessary.
fn create_sink(path: &Path) -> io::Result<PendingFile> {
    path.parent().map_or(Ok(()), fs::create_dir_all)?;
    PendingFile::create(path, PRIVATE_MODE)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[test]
    fn token_file_is_replaced_atomically() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("new").join("token");
        create_sink(&path).unwrap().commit(b"first").unwrap();
        assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, PRIVATE_MODE);
        drop(create_sink(&path).unwrap());
        assert_eq!(fs::read_to_string(&path).unwrap(), "first");
        create_sink(&path).unwrap().commit(b"second").unwrap();
        assert_eq!(fs::read_to_string(&path).unwrap(), "second");
        assert_eq!(fs::read_dir(path.parent().unwrap()).unwrap().count(), 1, "no draft is left");
    }
}
