//! Writes, finds and removes the files that `-from-consul` adds to the configuration directory.

use std::fs::{self, Permissions};
use std::os::unix::fs::{PermissionsExt as _, lchown};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, bail};
use tribune_api::hcl::ConfigNode;
use tribune_api::takeover::TakeoverRoute;

use super::consul_agent::InstalledConsul;
use super::{
    COPY_PREFIX, FLAGS_FILE, HTTPS_COPY_PREFIX, HTTPS_FILE, OPEN_ACLS_FILE, PORTS_FILE, RECOVERY_TOKEN_FILE,
    TAKEOVER_CONFIG_FILE,
};
use crate::config::consul_files::CONSUL_CONFIG_KEY;
use crate::config::{ConfigType as _, list_dir, parse_file};
use crate::data_dir::owned_files::{failed, remove_if_present, write_prepared};
use crate::data_dir::saved_route::read_saved_route;

/// The files can have tokens and keys, and are read by the agent's group.
const SHARED_MODE: u32 = 0o640;

/// The configuration directory of a host that may have come from Consul.
#[derive(Debug, Clone)]
pub struct ConvertedHost {
    pub(super) config_dir: PathBuf,
}

impl ConvertedHost {
    /// Describes the host with this configuration directory. Reads nothing.
    pub fn in_directory(config_dir: &Path) -> Self {
        Self { config_dir: config_dir.to_owned() }
    }

    /// Returns whether the agent is configured to stand in front of Consul.
    pub fn is_in_front_of_consul(&self) -> bool {
        self.config_dir.join(TAKEOVER_CONFIG_FILE).exists()
    }

    /// Returns the route that the agent with this data directory has last followed.
    pub fn saved_route(data_dir: &Path) -> anyhow::Result<TakeoverRoute> {
        Ok(read_saved_route(data_dir)?.unwrap_or_default())
    }

    /// Writes the files for `consul`, which the agent reads as a member of `group`.
    pub fn write(&self, consul: &InstalledConsul, group: u32) -> anyhow::Result<()> {
        let files = consul.config_files()?;
        if self.is_in_front_of_consul() {
            // An interrupted attempt may have seen other settings.
            self.remove_lasting_files()?;
        } else if let Some(file) = self.lasting_files()?.first() {
            bail!("{} is from an earlier migration: move what you still need to Consul, and delete it", file.display());
        }
        for file in files {
            write_shared(&self.config_dir.join(file.name), file.text.as_bytes(), group)?;
        }
        Ok(())
    }

    /// Removes all files. After a clean-up they are the host's own settings, and stay.
    pub fn remove(&self) -> anyhow::Result<()> {
        if self.is_in_front_of_consul() {
            self.remove_lasting_files()?;
            self.remove_takeover_files()?;
        }
        Ok(())
    }

    /// Removes the token from Consul's directory, and then the file that names that directory.
    pub(super) fn remove_takeover_files(&self) -> anyhow::Result<()> {
        for dir in self.consul_paths(CONSUL_CONFIG_KEY)?.iter().filter(|path| path.is_dir()) {
            remove_if_present(&dir.join(RECOVERY_TOKEN_FILE))?;
        }
        remove_if_present(&self.config_dir.join(TAKEOVER_CONFIG_FILE))?;
        Ok(tribune_os::sync_directory(&self.config_dir)?)
    }

    /// Returns the paths in a key of the `takeover` block.
    pub(super) fn consul_paths(&self, key: &str) -> anyhow::Result<Vec<PathBuf>> {
        let file = parse_file(&self.config_dir.join(TAKEOVER_CONFIG_FILE))?;
        let mut paths = Vec::<String>::new();
        for node in file.find(key) {
            let list = if node.to_json().is_array() { node.clone() } else { ConfigNode::into_list(node.clone()) };
            paths.accept(&list.value).map_err(|expected| node.diagnostic(format!("{key} {expected}")))?;
        }
        Ok(paths.into_iter().map(PathBuf::from).collect())
    }

    fn remove_lasting_files(&self) -> anyhow::Result<()> {
        self.lasting_files()?.iter().try_for_each(|file| remove_if_present(file))
    }

    /// Returns the files of a migration that outlast it.
    fn lasting_files(&self) -> anyhow::Result<Vec<PathBuf>> {
        let dir = &self.config_dir;
        let mut files = list_dir(dir).with_context(|| format!("cannot read {}", dir.display()))?;
        files.retain(|path| {
            let name = path.file_name().unwrap_or_default().to_string_lossy();
            [PORTS_FILE, HTTPS_FILE, OPEN_ACLS_FILE, FLAGS_FILE].contains(&&*name)
                || name.starts_with(COPY_PREFIX)
                || name.starts_with(HTTPS_COPY_PREFIX)
        });
        Ok(files)
    }
}

/// Writes a file that only root can change, and that `group` can read.
pub(super) fn write_shared(file: &Path, content: &[u8], group: u32) -> anyhow::Result<()> {
    write_prepared(file, content, |staged| {
        lchown(staged, None, Some(group)).map_err(|error| failed(file, error))?;
        fs::set_permissions(staged, Permissions::from_mode(SHARED_MODE)).map_err(|error| failed(file, error))
    })
}
