//! `tribune login`: exchanges an external credential, such as a JWT, for a token and writes it to a file.

use std::fs;
use std::io;
use std::path::Path;
use std::process::ExitCode;

use anyhow::{Context, bail};
use tribune_client::acl::LoginRequest;
use tribune_core::acl::POD_TOKEN_FILE;
use tribune_os::{PRIVATE_MODE, PendingFile};

use super::connection::ScopeArguments;
use super::flag::parse_pair;
use super::output::CommandResult;

/// Consul's settings for the aws-iam auth method, other than the region.
const AWS_FLAGS: [&str; 5] = [
    "aws-access-key-id",
    "aws-secret-access-key",
    "aws-server-id-header-value",
    "aws-session-token",
    "aws-sts-endpoint",
];

/// Exchanges a credential, such as a JWT, for a token and writes it to a file. `tribune logout` destroys the token.
#[derive(Debug, clap::Args)]
pub(super) struct LoginArguments {
    /// Name of the auth method that validates the credential.
    #[arg(long, value_name = "NAME", default_value = "", hide_default_value = true)]
    method: String,
    /// File to write the token to.
    #[arg(long, value_name = "FILE", default_value = "", hide_default_value = true)]
    token_sink_file: String,
    /// File that contains the credential. In a pod, defaults to the token of its service account.
    #[arg(long, value_name = "FILE", default_value = "", hide_default_value = true)]
    bearer_token_file: String,
    /// Metadata to include in the token's description. Can be repeated.
    #[arg(long, value_name = "KEY=VALUE", value_parser = parse_pair)]
    meta: Vec<(String, String)>,
    /// Type of the auth method. Ignored, because the servers know it.
    #[arg(long = "type", value_name = "TYPE", hide = true)]
    _method_type: Option<String>,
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
    let token =
        scope.connection.send("Error logging in", async |client| client.log_in(&login, scope.datacenter()).await)?;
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
