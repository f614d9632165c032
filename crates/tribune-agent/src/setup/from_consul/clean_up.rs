//! Turns the configuration of a converted host into one that needs nothing of Consul.
//!
//! The new files are staged in a subdirectory, which the agent does not read, so that they can be validated first.

use std::fs::{self, Permissions};
use std::os::unix::fs::{PermissionsExt as _, lchown};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, ensure};
use tribune_os::{DOCUMENT_BYTES_MAX, PEM_FILE_BYTES_MAX, read_text_file};

use super::converted_host::{ConvertedHost, write_shared};
use super::{
    COPY_PREFIX, ConfigFileText, FLAGS_FILE, HTTPS_COPY_PREFIX, HTTPS_FILE, RECOVERY_TOKEN_FILE, TAKEOVER_CONFIG_FILE,
};
use crate::config::consul_files::{CONSUL_CONFIG_KEY, lasting_keys};
use crate::config::hcl_text::{quote_path, to_hcl};
use crate::config::{ConfigSources, parse_file};
use crate::data_dir::owned_files::{failed, remove_if_present};

const STAGING_DIR: &str = "clean-up";
const STAGING_MODE: u32 = 0o750;

/// The staged configuration of a host after its migration.
#[derive(Debug)]
pub struct LastingConfig {
    host: ConvertedHost,
    /// The names of the staged files.
    pub staged: Vec<String>,
    /// The files for HTTPS that were copied, each with its copy. Whatever renews them must now replace the copy.
    pub copied_certificates: Vec<(PathBuf, PathBuf)>,
}

impl ConvertedHost {
    /// Stages the files that replace Consul's. `can_read` tells whether the agent's own user can read a file.
    ///
    /// # Errors
    ///
    /// Fails if a setting names a file in one of Consul's directories, which the agent will no longer be able to read.
    pub fn stage_lasting_config(&self, group: u32, can_read: impl Fn(&Path) -> bool) -> anyhow::Result<LastingConfig> {
        let sources = self.consul_paths(CONSUL_CONFIG_KEY)?;
        let mut consul_dirs = self.consul_paths("takeover.data_dir")?;
        consul_dirs.extend(sources.iter().filter(|path| path.is_dir()).cloned());

        let mut files = Vec::new();
        for (number, source) in sources.iter().enumerate() {
            // The copies must sort in the order in which Consul reads them.
            let prefix = if sources.len() == 1 { COPY_PREFIX.to_owned() } else { format!("{COPY_PREFIX}{number:02}-") };
            for path in ConfigSources::of_paths(std::slice::from_ref(source)).file_paths() {
                let name = path.file_name().unwrap_or_default().to_string_lossy();
                if name != RECOVERY_TOKEN_FILE {
                    files.extend(lasting_copy(&path, &format!("{prefix}{name}"), &consul_dirs)?);
                }
            }
        }
        let flags = self.config_dir.join(FLAGS_FILE);
        if flags.exists() {
            let copy = lasting_copy(&flags, FLAGS_FILE, &consul_dirs)?;
            files.push(copy.unwrap_or_else(|| ConfigFileText::new(FLAGS_FILE, String::new())));
        }

        let mut config = LastingConfig { host: self.clone(), staged: Vec::new(), copied_certificates: Vec::new() };
        let is_lost = |path: &Path| consul_dirs.iter().any(|dir| path.starts_with(dir)) || !can_read(path);
        files.extend(config.copy_https_files(group, is_lost)?);
        config.write_staged(files, group)?;
        Ok(config)
    }
}

impl LastingConfig {
    /// Returns the files that the agent will read, in order, with the staged ones where they are now.
    pub fn file_paths(&self) -> Vec<PathBuf> {
        let mut paths = self.current_files();
        paths.retain(|path| !self.is_replaced(path));
        paths.extend(self.staged.iter().map(|name| self.staging_dir().join(name)));
        paths.sort_by_key(|path| path.file_name().map(ToOwned::to_owned));
        paths
    }

    /// Puts the staged files into effect. If that is interrupted, the host still counts as converted.
    pub fn install(self) -> anyhow::Result<()> {
        let dir = &self.host.config_dir;
        for path in self.current_files().iter().filter(|path| is_copy(path)) {
            remove_if_present(path)?;
        }
        for name in &self.staged {
            let file = dir.join(name);
            tribune_os::rename_durably(&self.staging_dir().join(name), &file).map_err(|error| failed(&file, error))?;
        }
        self.remove_staged()?;
        self.host.remove_takeover_files()
    }

    /// Removes the staged files.
    pub fn remove_staged(&self) -> anyhow::Result<()> {
        let dir = self.staging_dir();
        if dir.exists() {
            fs::remove_dir_all(&dir).map_err(|error| failed(&dir, error))?;
        }
        Ok(())
    }

    fn current_files(&self) -> Vec<PathBuf> {
        ConfigSources::of_paths(std::slice::from_ref(&self.host.config_dir)).file_paths()
    }

    fn is_replaced(&self, path: &Path) -> bool {
        is_copy(path) || path.ends_with(TAKEOVER_CONFIG_FILE) || self.staged.iter().any(|name| path.ends_with(name))
    }

    fn staging_dir(&self) -> PathBuf {
        self.host.config_dir.join(STAGING_DIR)
    }

    /// Copies the certificates that the agent would lose. Returns the settings that name the copies.
    fn copy_https_files(
        &mut self,
        group: u32,
        is_lost: impl Fn(&Path) -> bool,
    ) -> anyhow::Result<Option<ConfigFileText>> {
        let file = self.host.config_dir.join(HTTPS_FILE);
        if !file.exists() {
            return Ok(None);
        }
        let settings = parse_file(&file)?;
        let mut text = read_text_file(&file, DOCUMENT_BYTES_MAX)?;
        for name in ["cert", "key", "ca"] {
            let value = settings.find(&format!("tls.https.{name}_file")).pop().map(|node| node.to_json());
            let Some(original) = value.as_ref().and_then(|value| value.as_str()).map(Path::new) else { continue };
            if !is_lost(original) {
                continue;
            }
            let copy = self.host.config_dir.join(format!("{HTTPS_COPY_PREFIX}{name}.pem"));
            let content = read_text_file(original, PEM_FILE_BYTES_MAX);
            let content = content.with_context(|| format!("cannot read {}", original.display()))?;
            write_shared(&copy, content.as_bytes(), group)?;
            text = text.replace(&quote_path(original), &quote_path(&copy));
            self.copied_certificates.push((original.to_owned(), copy));
        }
        Ok(Some(ConfigFileText::new(HTTPS_FILE, text)))
    }

    fn write_staged(&mut self, files: Vec<ConfigFileText>, group: u32) -> anyhow::Result<()> {
        let dir = self.staging_dir();
        self.remove_staged()?;
        fs::create_dir(&dir)
            .and_then(|()| lchown(&dir, None, Some(group)))
            .and_then(|()| fs::set_permissions(&dir, Permissions::from_mode(STAGING_MODE)))
            .map_err(|error| failed(&dir, error))?;
        for ConfigFileText { name, text } in files {
            write_shared(&dir.join(&name), text.as_bytes(), group)?;
            self.staged.push(name);
        }
        Ok(())
    }
}

fn is_copy(path: &Path) -> bool {
    path.file_name().is_some_and(|name| name.to_string_lossy().starts_with(COPY_PREFIX))
}

/// Returns what remains of one file. One that needs no change keeps its format and its comments.
fn lasting_copy(path: &Path, name: &str, consul_dirs: &[PathBuf]) -> anyhow::Result<Option<ConfigFileText>> {
    let original = parse_file(path)?;
    let kept = lasting_keys(original.clone());
    let text = to_hcl(&kept);
    for dir in consul_dirs {
        // Joining an empty name adds the final slash.
        let prefix = dir.join("");
        ensure!(
            !text.contains(&*prefix.to_string_lossy()),
            "{} names a file in {}, which Tribune's user will not be able to read. Move that file, for example to \
             /usr/local/bin, and change the path",
            path.display(),
            dir.display()
        );
    }

    if text.is_empty() {
        return Ok(None);
    }
    if kept == original {
        return Ok(Some(ConfigFileText::new(name, read_text_file(path, DOCUMENT_BYTES_MAX)?)));
    }
    // A file that was JSON keeps its place in the order, and cannot collide with another.
    let name = if name.ends_with(".hcl") { name.to_owned() } else { format!("{name}.hcl") };
    Ok(Some(ConfigFileText::new(&name, format!("# The settings of {path:?} that apply to Tribune.\n{text}"))))
}
