//! The files of a directory: which ones count, and the identity in `tribune.hcl`.

use std::fs;
use std::io::ErrorKind;
use std::path::Path;

use anyhow::{Context as _, anyhow, bail, ensure};
use serde_json::Value;
use tribune_api::config_entry::ConfigEntryDocument;
use tribune_api::decode::ObjectDecoder;
use tribune_api::hcl::{self, ConfigFormat};

use super::kind::explain_decoding;
use super::suggestion;

pub(in crate::cli) const IDENTITY_FILE: &str = "tribune.hcl";
pub(in crate::cli) const POLICIES: &str = "policies";
pub(in crate::cli) const ROLES: &str = "roles";
pub(in crate::cli) const DATACENTERS: &str = "datacenters";
pub(in crate::cli) const KEYS: &str = "keys";

/// Maximum size of all files of a directory, which are held in memory.
pub(in crate::cli) const DIRECTORY_BYTES_MAX: u64 = 1 << 30;

/// What each file and folder counts beyond its size, so that their number is bounded too.
const ENTRY_BYTES: u64 = 1024;

/// Maximum length of a directory's ID, which is a part of keys.
const DIRECTORY_ID_BYTES_MAX: usize = 64;

/// The endings of the files that editors and merges leave behind.
const LEFTOVER_ENDINGS: [&str; 8] = ["~", "#", ".swp", ".swo", ".bak", ".orig", ".rej", ".tmp"];

/// The files of a directory, each with its path within it.
#[derive(Debug, Default)]
pub(in crate::cli) struct DirectoryListing {
    /// The files that define objects, sorted.
    pub(in crate::cli) files: Vec<String>,
    /// The hidden files and leftovers that someone may have meant to count.
    pub(in crate::cli) skipped: Vec<String>,
    pub(in crate::cli) problems: Vec<String>,
    bytes: u64,
}

/// Lists the files of a directory. It follows no symbolic link, which could put any file of the caller into a key.
pub(in crate::cli) fn list_files(root: &Path) -> anyhow::Result<DirectoryListing> {
    let mut listing = DirectoryListing::default();
    let mut folders = vec![String::new()];
    while let Some(folder) = folders.pop() {
        let unreadable = || format!("cannot read {}", root.join(&folder).display());
        for entry in fs::read_dir(root.join(&folder)).with_context(unreadable)? {
            let entry = entry.with_context(unreadable)?;
            let metadata = entry.metadata().with_context(unreadable)?;
            let name = entry.file_name();
            let path = format!("{folder}{}", name.to_string_lossy());
            if name.to_str().is_none() {
                listing.problems.push(format!("{path}: the name is not valid UTF-8"));
            } else if listing.add(&path, &metadata) {
                folders.push(format!("{path}/"));
            }
            ensure!(listing.bytes <= DIRECTORY_BYTES_MAX, "{} is larger than the limit of 1 GiB", root.display());
        }
    }
    listing.files.sort();
    listing.skipped.sort();
    listing.problems.sort();
    Ok(listing)
}

impl DirectoryListing {
    /// Notes an entry. Returns whether it is a folder to descend into.
    fn add(&mut self, path: &str, metadata: &fs::Metadata) -> bool {
        let (folder, name) = path.rsplit_once('/').unwrap_or(("", path));
        let is_key = folder.starts_with(DATACENTERS) && folder.split('/').nth(2) == Some(KEYS);
        if is_skipped(name) {
            if !folder.is_empty() && !name.starts_with(".git") && name != ".DS_Store" {
                self.skipped.push(path.to_owned());
            }
            return false;
        }
        if !is_key && !metadata.is_dir() && is_for_people(folder, name) {
            return false;
        }

        if folder.is_empty() && ![POLICIES, ROLES, DATACENTERS].contains(&name) {
            let hint = suggestion(name, [POLICIES, ROLES, DATACENTERS].into_iter());
            self.problems.push(format!("{path}: objects belong in {POLICIES}/, {ROLES}/ or {DATACENTERS}/NAME/{hint}"));
            return false;
        }
        self.bytes += ENTRY_BYTES;
        if metadata.is_file() {
            self.bytes += metadata.len();
            self.files.push(path.to_owned());
        } else if !metadata.is_dir() {
            self.problems
                .push(format!("{path}: a symbolic link or a special file is not read; put the file itself here"));
        }
        metadata.is_dir()
    }
}

/// Returns whether a file or folder with this name is hidden, or left behind by an editor.
pub(in crate::cli) fn is_skipped(name: &str) -> bool {
    name.starts_with('.') || LEFTOVER_ENDINGS.iter().any(|ending| name.ends_with(ending))
}

/// Returns whether a file defines no object, like a README, or a Makefile at the top.
fn is_for_people(folder: &str, name: &str) -> bool {
    if folder.is_empty() {
        let is_folder_name = [POLICIES, ROLES, DATACENTERS].contains(&name);
        return name == IDENTITY_FILE || (document_stem(name).is_none() && !is_folder_name);
    }
    name.ends_with(".md") || matches!(name, "README" | "README.txt")
}

/// Returns the path of an HCL or JSON file without its extension.
pub(in crate::cli) fn document_stem(path: &str) -> Option<&str> {
    path.strip_suffix(".hcl").or_else(|| path.strip_suffix(".json"))
}

/// Reads a text file without its byte order mark, and with Unix line endings.
pub(in crate::cli) fn read_text(file: &Path) -> anyhow::Result<String> {
    Ok(tribune_os::read_text_file(file, tribune_os::DOCUMENT_BYTES_MAX)?.replace("\r\n", "\n"))
}

/// Reads an HCL or JSON file as the body of a request.
pub(in crate::cli) fn read_document(file: &Path) -> anyhow::Result<Value> {
    let format = match file.extension().and_then(|extension| extension.to_str()) {
        Some("json") => ConfigFormat::Json,
        Some("hcl") => ConfigFormat::Hcl,
        _ => bail!("the name must end in .hcl or .json"),
    };
    let node = hcl::parse(&read_text(file)?, "", format)
        .map_err(|error| anyhow!("line {}: {}", error.location.line, tribune_core::hide_invitations(&error.text)))?;
    Ok(serde_json::to_value(ConfigEntryDocument::from_node(&node))?)
}

/// Reads the ID of a directory, or returns `None` if it has no [`IDENTITY_FILE`].
pub(in crate::cli) fn read_identity(root: &Path) -> anyhow::Result<Option<String>> {
    let file = root.join(IDENTITY_FILE);
    if fs::symlink_metadata(&file).is_err_and(|error| error.kind() == ErrorKind::NotFound) {
        return Ok(None);
    }
    let read = || -> anyhow::Result<String> {
        let mut fields = ObjectDecoder::new(read_document(&file)?)?;
        let id = fields.take_text(&["id"])?;
        fields.finish(()).map_err(explain_decoding)?;
        let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_');
        ensure!(
            (1..=DIRECTORY_ID_BYTES_MAX).contains(&id.len()) && id.bytes().all(is_allowed),
            "id must be 1 to {DIRECTORY_ID_BYTES_MAX} letters, digits, - and _"
        );
        Ok(id)
    };
    read().map(Some).with_context(|| format!("Error: {}", file.display()))
}

/// Returns the setting that gives a directory a new identity.
pub(in crate::cli) fn new_identity() -> String {
    format!("id = \"{}\"", uuid::Uuid::new_v4())
}
