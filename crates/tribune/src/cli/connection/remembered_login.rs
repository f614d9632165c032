//! The file in which `tribune login` remembers a token, the agent at which it was issued, and how to reach that agent.
//!
//! The file belongs to one user. Another user's is never read or replaced, even if `sudo` has kept their `HOME`.

use std::fs::{self, DirBuilder};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};

use anyhow::{Context, ensure};
use nix::unistd::geteuid;
use serde::{Deserialize, Serialize};
use tribune_os::{PRIVATE_MODE, PendingFile, SECRET_FILE_BYTES_MAX};

use super::TlsArguments;

/// The variable that selects another file, or none if it is empty.
const FILE_VARIABLE: &str = "TRIBUNE_LOGIN_FILE";

/// The result of the last `tribune login`. It has no `Debug`, because it holds the token.
#[derive(Clone, Serialize, Deserialize)]
pub(in crate::cli) struct RememberedLogin {
    /// The only address to which the token is sent, in the form in which `AgentAddress` prints it.
    pub(in crate::cli) address: String,
    pub(super) tls: TlsArguments,
    pub(super) skip_verify: bool,
    /// The datacenter that has issued the token, if the user has named one.
    pub(in crate::cli) datacenter: Option<String>,
    /// The person's name.
    pub(in crate::cli) name: String,
    pub(in crate::cli) accessor: String,
    pub(in crate::cli) secret: String,
}

/// The place of a user's [`RememberedLogin`].
#[derive(Debug)]
pub(in crate::cli) struct LoginFile(pub(in crate::cli) PathBuf);

impl LoginFile {
    /// Returns the file that the environment selects. It is state, not configuration, which people copy between hosts.
    pub(in crate::cli) fn find() -> Option<Self> {
        if let Some(path) = std::env::var_os(FILE_VARIABLE) {
            return (!path.is_empty()).then(|| Self(path.into()));
        }
        let directory = |variable| std::env::var_os(variable).map(PathBuf::from).filter(|path| path.is_absolute());
        let state = directory("XDG_STATE_HOME").or_else(|| Some(directory("HOME")?.join(".local/state")))?;
        Some(Self(state.join("tribune/login.json")))
    }

    /// Like [`Self::find`], for a command that needs the file.
    pub(in crate::cli) fn require() -> anyhow::Result<Self> {
        Self::find().with_context(|| {
            format!("there is no place to remember the login: set HOME or {FILE_VARIABLE}, or pass -token-sink-file")
        })
    }

    /// Returns this user's login, if there is one.
    pub(in crate::cli) fn read(&self) -> anyhow::Result<Option<RememberedLogin>> {
        let unusable = || format!("cannot use the login in {}; run tribune login or tribune logout", self.0.display());
        let metadata = match fs::metadata(&self.0) {
            Ok(metadata) => metadata,
            // A service often runs with a `HOME` that is missing, or is another user's.
            Err(error) if is_out_of_reach(&error) => return Ok(None),
            Err(error) => return Err(error).with_context(unusable),
        };
        if metadata.uid() != geteuid().as_raw() {
            return Ok(None);
        }
        let parse = || {
            ensure!(metadata.mode() & 0o077 == 0, "other users have access to the file");
            let text = tribune_os::read_text_file(&self.0, SECRET_FILE_BYTES_MAX)?;
            // The parser's message could quote the token.
            serde_json::from_str(&text).ok().context("the file is damaged")
        };
        parse().with_context(unusable).map(Some)
    }

    /// Prepares the replacement of the file, which `RememberedLogin` as JSON completes.
    pub(in crate::cli) fn prepare(&self) -> anyhow::Result<PendingFile> {
        let directory = self.0.parent().unwrap_or(Path::new(""));
        let owner = self.0.ancestors().find_map(|path| fs::metadata(path).ok()).map(|metadata| metadata.uid());
        // Root would leave a directory or a file that its user can neither read nor replace.
        ensure!(
            !geteuid().is_root() || owner.is_none_or(|owner| owner == 0),
            "{} is in another user's directory: run tribune login without sudo",
            self.0.display()
        );
        let created = DirBuilder::new().recursive(true).mode(0o700).create(directory);
        let pending = created.and_then(|()| PendingFile::create(&self.0, PRIVATE_MODE));
        pending.with_context(|| format!("cannot write {}", self.0.display()))
    }

    pub(in crate::cli) fn remove(&self) -> anyhow::Result<()> {
        fs::remove_file(&self.0).with_context(|| format!("cannot remove {}", self.0.display()))
    }
}

fn is_out_of_reach(error: &io::Error) -> bool {
    matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory | ErrorKind::PermissionDenied)
}
