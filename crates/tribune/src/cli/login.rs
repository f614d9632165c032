//! `tribune login`: exchanges an external credential, such as a JWT, for a token and writes it to a file.

use std::fs::{self, File, OpenOptions};
use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::{Context, bail};
use tribune_client::acl::LoginRequest;
use tribune_core::acl::POD_TOKEN_FILE;

use super::connection::ScopeArguments;
use super::flag::parse_pair;
use super::output::CommandResult;

/// Token files are accessible only to their owner.
const SECRET_MODE: u32 = 0o600;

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
    #[command(flatten)]
    scope: ScopeArguments,
}

pub(super) fn run(arguments: &LoginArguments) -> CommandResult {
    let LoginArguments { method, token_sink_file, bearer_token_file, meta, scope, .. } = arguments;
    let is_pod_token = bearer_token_file.is_empty() && Path::new(POD_TOKEN_FILE).exists();
    let bearer_token_file = &if is_pod_token { POD_TOKEN_FILE.to_owned() } else { bearer_token_file.clone() };
    let needed = [("method", method), ("token-sink-file", token_sink_file), ("bearer-token-file", bearer_token_file)];
    if let Some((flag, _)) = needed.into_iter().find(|(_, value)| value.is_empty()) {
        bail!("Missing required '-{flag}' flag");
    }
    let proof = fs::read_to_string(bearer_token_file).with_context(|| format!("cannot read {bearer_token_file}"))?;
    if proof.trim().is_empty() {
        bail!("No bearer token found in {bearer_token_file}");
    }
    let bearer_token = proof.trim().to_owned();
    let login = LoginRequest { auth_method: method.clone(), bearer_token, meta: meta.iter().cloned().collect() };
    // Open the file first, so that no token is created if it cannot be saved.
    let sink = SecretFile::create(Path::new(token_sink_file))?;
    let token =
        scope.connection.send("Error logging in", async |client| client.log_in(&login, scope.datacenter()).await)?;
    sink.write(token.secret_id.as_deref().unwrap_or_default())?;
    Ok(ExitCode::SUCCESS)
}

/// A file that is replaced atomically by writing a temporary file next to it.
struct SecretFile {
    path: PathBuf,
    draft: PathBuf,
    open: File,
}

impl SecretFile {
    fn create(path: &Path) -> anyhow::Result<Self> {
        let failure = || format!("cannot write {}", path.display());
        let mut draft = path.as_os_str().to_owned();
        draft.push(format!(".{}.new", std::process::id()));
        let create = || -> std::io::Result<File> {
            if let Some(folder) = path.parent() {
                fs::create_dir_all(folder)?;
            }
            OpenOptions::new().write(true).create_new(true).mode(SECRET_MODE).open(&draft)
        };
        let open = create().with_context(failure)?;
        Ok(Self { path: path.to_owned(), draft: draft.into(), open })
    }

    fn write(mut self, secret: &str) -> anyhow::Result<()> {
        let write = |file: &mut File| -> std::io::Result<()> {
            file.write_all(secret.as_bytes())?;
            file.sync_all()
        };
        let written = write(&mut self.open).and_then(|()| fs::rename(&self.draft, &self.path));
        written.with_context(|| format!("cannot write {}", self.path.display()))
    }
}

impl Drop for SecretFile {
    fn drop(&mut self) {
        // The temporary file still exists only if the write did not complete.
        let _removed = fs::remove_file(&self.draft);
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[test]
    fn token_file_is_replaced_atomically() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("new").join("token");
        SecretFile::create(&path).unwrap().write("first").unwrap();
        assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, SECRET_MODE);
        drop(SecretFile::create(&path).unwrap());
        assert_eq!(fs::read_to_string(&path).unwrap(), "first");
        SecretFile::create(&path).unwrap().write("second").unwrap();
        assert_eq!(fs::read_to_string(&path).unwrap(), "second");
        assert_eq!(fs::read_dir(path.parent().unwrap()).unwrap().count(), 1, "no draft is left");
    }
}
