//! `host-key.json` in the data directory of a host that `init` or `join` has set up: its key, and what it has enrolled
//! as. The configuration has no credential of the host, so copying it gives nobody that identity.

use std::io;
use std::path::Path;

use anyhow::Context as _;
use serde::{Deserialize, Serialize};
use tribune_core::NodeName;
use tribune_net::HostKey;

use super::HOST_KEY_FILE;

/// The contents of the file.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct HostKeyFile {
    pub(crate) key: HostKey,
    pub(crate) node: NodeName,
    /// The domain of the names in the datacenter's certificates.
    pub(crate) domain: String,
}

impl HostKeyFile {
    /// Reads the file. Returns `None` if there is none, and fails if it is damaged.
    pub(crate) fn read(data_dir: &Path) -> anyhow::Result<Option<Self>> {
        let file = data_dir.join(HOST_KEY_FILE);
        let parsed = match std::fs::read(&file) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            read => read.and_then(|bytes| Ok(serde_json::from_slice(&bytes)?)),
        };
        parsed.map(Some).with_context(|| format!("{} cannot be read", file.display()))
    }
}
