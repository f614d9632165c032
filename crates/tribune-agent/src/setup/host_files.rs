//! The files of a host that is being set up. The configuration file is written last, so a host either has all of them
//! or counts as not set up.

use std::fs::{self, Permissions};
use std::io;
use std::net::IpAddr;
use std::os::unix::fs::{PermissionsExt as _, lchown};
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use serde::{Deserialize, Serialize};
use tribune_core::acl::TokenSecret;
use tribune_net::{AgentCa, HostKey, authorities_to_pem};
use tribune_os::PRIVATE_MODE;

use super::host_config::HostConfig;
use super::setup_file::PendingSetup;
use crate::backup::backup_secret::BackupSecret;
use crate::config::settings::{KeptAddress, Settings};
use crate::data_dir::host_file::HostKeyFile;
use crate::data_dir::owned_files::{failed, remove_if_present, write_prepared};
use crate::data_dir::{
    BACKUP_SECRET_FILE, CA_FILE, CA_HISTORY_FILE, ENROLLED_CONFIG_FILE, GOSSIP_DIR, HOST_KEY_FILE, KEPT_ADDRESS_FILE,
    LAST_BACKUP_FILE, RESTORED_STATE_FILE, ROTATED_ROOTS_FILE, SECRETS_FILE, SERVERS_FILE, SETUP_FILE,
    create_directory,
};
use crate::identity::ca::builtin_ca::configured_names;
use crate::identity::known_servers::ConfirmedServer;

/// The file with the management token, next to the configuration of a datacenter's first server.
pub const MANAGEMENT_TOKEN_FILE: &str = "management.token";

/// The file with the certificate of the datacenter's CA, next to the configuration.
pub const CA_CERTIFICATE_FILE: &str = "ca.pem";

/// The configuration has the gossip key, and is read by the agent's group.
const CONFIG_MODE: u32 = 0o640;
const CONFIG_DIR_MODE: u32 = 0o750;
const PUBLIC_MODE: u32 = 0o644;

/// The user that runs the agent, if another one sets the host up.
#[derive(Debug, Clone, Copy)]
pub struct FileOwner {
    /// The user ID.
    pub user: u32,
    /// The group ID.
    pub group: u32,
}

/// The secrets that a host generates. A repeated request has the same, so the servers recognize it.
#[derive(Serialize, Deserialize)]
pub(super) struct HostSecrets {
    pub(super) key: HostKey,
    /// Used only if the host becomes the first server of a datacenter.
    pub(super) ca: AgentCa,
}

/// Everything that [`HostFiles::install`] writes.
pub(super) struct HostContent {
    pub(super) config: HostConfig,
    pub(super) host: HostKeyFile,
    /// The address that the host advertises.
    pub(super) address: IpAddr,
    pub(super) authorities: Vec<Vec<u8>>,
    pub(super) ca: Option<AgentCa>,
    pub(super) backup_secret: Option<BackupSecret>,
    pub(super) restored_state: Option<Vec<u8>>,
    pub(super) servers: Vec<ConfirmedServer>,
    pub(super) management_token: Option<TokenSecret>,
    pub(super) setup: PendingSetup,
}

pub(super) struct HostFiles {
    pub(super) config_dir: PathBuf,
    pub(super) data_dir: PathBuf,
    pub(super) owner: Option<FileOwner>,
}

/// Stored secrets, and what storing them has created.
pub(super) struct StoredSecrets {
    pub(super) secrets: HostSecrets,
    created: Vec<PathBuf>,
}

impl HostSecrets {
    pub(super) fn generate(settings: &Settings) -> anyhow::Result<Self> {
        let domain = settings.dns.zone.domain.to_string();
        let names = configured_names(settings);
        let hosts = [settings.identity.name.to_string()];
        let ca = AgentCa::generate_builtin(uuid::Uuid::new_v4().to_string(), &domain, &names, &hosts)?;
        Ok(Self { key: HostKey::generate()?, ca })
    }
}

impl HostFiles {
    /// Returns the secrets of an interrupted attempt, or stores new ones. A host that has a key keeps it, because that
    /// proves its name. Also proves that both directories are writable, before an invitation is used.
    pub(super) fn store_secrets(&self, settings: &Settings) -> anyhow::Result<StoredSecrets> {
        let file = self.data_dir.join(SECRETS_FILE);
        let paths = [&file, &self.config_dir, &self.data_dir];
        let created: Vec<_> = paths.into_iter().filter(|path| !path.exists()).cloned().collect();
        self.create_directories()?;
        drop(
            tribune_os::PendingFile::create(&self.config_file(), PRIVATE_MODE)
                .map_err(|error| failed(&self.config_dir, error))?,
        );

        let secrets = match fs::read(&file) {
            Ok(bytes) => {
                serde_json::from_slice(&bytes).with_context(|| format!("{} is damaged; remove it", file.display()))?
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                let generated = HostSecrets::generate(settings)?;
                let current = HostKeyFile::read(&self.data_dir).ok().flatten();
                // Under another name it is another host, such as a clone of a virtual machine.
                let current = current.filter(|host| host.node == settings.identity.name);
                HostSecrets { key: current.map_or(generated.key, |host| host.key), ca: generated.ca }
            }
            Err(error) => return Err(failed(&file, error)),
        };
        self.write_data(SECRETS_FILE, &serde_json::to_vec(&secrets)?)?;
        Ok(StoredSecrets { secrets, created })
    }

    pub(super) fn install(&self, content: &HostContent) -> anyhow::Result<()> {
        self.create_directories()?;
        remove_if_present(&self.config_file())?;
        // The keyring of an earlier enrollment would override the new key.
        let gossip_dir = self.data_dir.join(GOSSIP_DIR);
        if gossip_dir.exists() {
            fs::remove_dir_all(&gossip_dir).map_err(|error| failed(&gossip_dir, error))?;
        }

        // So would its roots override the new ones.
        for name in [CA_HISTORY_FILE, ROTATED_ROOTS_FILE] {
            remove_if_present(&self.data_dir.join(name))?;
        }

        // An interrupted restore must not become part of another setup.
        for name in [BACKUP_SECRET_FILE, LAST_BACKUP_FILE, RESTORED_STATE_FILE] {
            remove_if_present(&self.data_dir.join(name))?;
        }
        if let Some(secret) = &content.backup_secret {
            self.write_data(BACKUP_SECRET_FILE, secret.expose_secret().as_bytes())?;
        }
        if let Some(state) = &content.restored_state {
            self.write_data(RESTORED_STATE_FILE, state)?;
        }

        match &content.ca {
            Some(ca) => self.write_data(CA_FILE, &serde_json::to_vec(ca)?)?,
            None => remove_if_present(&self.data_dir.join(CA_FILE))?,
        }
        self.write_data(HOST_KEY_FILE, &serde_json::to_vec(&content.host)?)?;
        self.write_data(SERVERS_FILE, &serde_json::to_vec(&content.servers)?)?;
        match KeptAddress::of(content.address) {
            Some(kept) if content.config.has_builtin_ca => {
                self.write_data(KEPT_ADDRESS_FILE, &serde_json::to_vec(&kept)?)?
            }
            _ => remove_if_present(&self.data_dir.join(KEPT_ADDRESS_FILE))?,
        }
        self.write_setup(&content.setup)?;
        if let Some(token) = &content.management_token {
            self.write_config(MANAGEMENT_TOKEN_FILE, &format!("{}\n", token.expose_secret()), PRIVATE_MODE)?;
        }
        self.write_config(CA_CERTIFICATE_FILE, &authorities_to_pem(&content.authorities), PUBLIC_MODE)?;
        self.write_config(ENROLLED_CONFIG_FILE, &content.config.to_hcl(), CONFIG_MODE)?;
        self.forget_secrets()
    }

    pub(super) fn replace_config(&self, text: &str) -> anyhow::Result<()> {
        self.write_config(ENROLLED_CONFIG_FILE, text, CONFIG_MODE)
    }

    pub(super) fn forget_secrets(&self) -> anyhow::Result<()> {
        remove_if_present(&self.data_dir.join(SECRETS_FILE))
    }

    pub(super) fn write_setup(&self, setup: &PendingSetup) -> anyhow::Result<()> {
        if *setup == PendingSetup::default() {
            remove_if_present(&self.data_dir.join(SETUP_FILE))
        } else {
            self.write_data(SETUP_FILE, &serde_json::to_vec(setup)?)
        }
    }

    pub(super) fn config_file(&self) -> PathBuf {
        self.config_dir.join(ENROLLED_CONFIG_FILE)
    }

    fn create_directories(&self) -> anyhow::Result<()> {
        if !self.data_dir.exists() {
            create_directory(&self.data_dir)?;
            self.give_to_agent(&self.data_dir, true)?;
        }
        if !self.config_dir.exists() {
            create_directory(&self.config_dir)?;
            self.share_with_agent(&self.config_dir, CONFIG_DIR_MODE)?;
        }
        Ok(())
    }

    pub(super) fn write_data(&self, name: &str, content: &[u8]) -> anyhow::Result<()> {
        write_prepared(&self.data_dir.join(name), content, |file| self.give_to_agent(file, true))
    }

    fn write_config(&self, name: &str, content: &str, mode: u32) -> anyhow::Result<()> {
        let share = |file: &Path| if mode == PRIVATE_MODE { Ok(()) } else { self.share_with_agent(file, mode) };
        write_prepared(&self.config_dir.join(name), content.as_bytes(), share)
    }

    fn share_with_agent(&self, path: &Path, mode: u32) -> anyhow::Result<()> {
        self.give_to_agent(path, false)?;
        fs::set_permissions(path, Permissions::from_mode(mode)).map_err(|error| failed(path, error))
    }

    /// Sets the group of a file, and its user if `may_write`.
    fn give_to_agent(&self, path: &Path, may_write: bool) -> anyhow::Result<()> {
        let Some(owner) = self.owner else { return Ok(()) };
        lchown(path, may_write.then_some(owner.user), Some(owner.group)).map_err(|error| failed(path, error))
    }
}

impl StoredSecrets {
    /// Removes what this attempt has created, after a request that is known to have had no effect.
    pub(super) fn discard(self) {
        for path in self.created {
            // A directory that has gained other files stays.
            let _ = if path.is_dir() { fs::remove_dir(path) } else { fs::remove_file(path) };
        }
    }
}

pub(super) fn new_secret() -> TokenSecret {
    TokenSecret::new(uuid::Uuid::new_v4().to_string())
}
