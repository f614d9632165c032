//! `setup.json` in a server's data directory: what `tribune init` or `tribune join -wan` leaves for the server to write
//! to the log. The server deletes it afterward, so a token that is deleted later does not come back.

use std::io;
use std::path::Path;

use anyhow::Context as _;
use serde::{Deserialize, Serialize};
use tribune_api::invitation::InvitationCode;
use tribune_core::DatacenterName;
use tribune_core::acl::{HostCredential, SecretHash};
use tribune_os::PRIVATE_MODE;

use crate::data_dir::{SETUP_FILE, write_atomically};

/// The steps that remain.
#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct PendingSetup {
    /// Set on the first server of a new datacenter, which bootstraps it.
    pub(crate) first_tokens: Option<FirstTokens>,
    /// Set once the datacenter has redeemed an invitation.
    pub(crate) primary: Option<InvitingPrimary>,
}

/// What the servers store about the management token of a new datacenter, and about its first server.
#[derive(Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct FirstTokens {
    pub(crate) management: SecretHash,
    pub(crate) host: HostCredential,
}

/// The datacenter that has invited this one.
#[derive(Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct InvitingPrimary {
    pub(crate) name: DatacenterName,
    /// Its CA certificates, in DER.
    pub(crate) authorities: Vec<Vec<u8>>,
    pub(crate) addresses: Vec<String>,
    /// Whether it replaces a datacenter of that name even if that is running.
    #[serde(default)]
    pub(crate) is_forced: bool,
}

impl PendingSetup {
    /// Reads the file. Without one, no step remains.
    pub(crate) fn read(data_dir: &Path) -> anyhow::Result<Self> {
        let file = data_dir.join(SETUP_FILE);
        let parsed = match std::fs::read(&file) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Self::default()),
            read => read.and_then(|bytes| Ok(serde_json::from_slice(&bytes)?)),
        };
        parsed.with_context(|| format!("{} cannot be read", file.display()))
    }

    /// Replaces the file, or deletes it if no step remains.
    pub(crate) fn write(&self, data_dir: &Path) -> anyhow::Result<()> {
        let file = data_dir.join(SETUP_FILE);
        if *self != Self::default() {
            return write_atomically(&file, serde_json::to_vec(self)?, PRIVATE_MODE);
        }
        crate::data_dir::owned_files::remove_if_present(&file)?;
        Ok(tribune_os::sync_directory(data_dir)?)
    }
}

impl InvitingPrimary {
    pub(crate) fn new(code: &InvitationCode, authorities: Vec<Vec<u8>>) -> Self {
        Self { name: code.datacenter.clone(), authorities, addresses: code.addresses.clone(), is_forced: false }
    }
}

/// Returns whether the server of a data directory has yet to create its first tokens, or to reach the primary.
pub fn is_setup_pending(data_dir: &Path) -> bool {
    data_dir.join(SETUP_FILE).try_exists().unwrap_or(true)
}
