//! Decides by its name whether a file in a configuration directory is read, and whether skipping it needs a warning.

use std::path::Path;

use tribune_api::hcl::ConfigFormat;

/// Extensions of the copies that editors and package managers leave behind.
const BACKUP_EXTENSIONS: [&str; 14] = [
    "bak",
    "old",
    "orig",
    "swp",
    "swo",
    "tmp",
    "dpkg-old",
    "dpkg-new",
    "dpkg-dist",
    "ucf-old",
    "ucf-dist",
    "rpmnew",
    "rpmsave",
    "rpmorig",
];

/// Extensions of the credentials, variables and check scripts that are usually kept beside a configuration.
const COMPANION_EXTENSIONS: [&str; 7] = ["pem", "crt", "key", "token", "env", "sh", "py"];

/// What to do with a file in a configuration directory.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum DirectoryFile {
    Read(ConfigFormat),
    /// It may have been meant as configuration. The text says why it is not read.
    Skipped(&'static str),
    /// It was not meant as configuration.
    Unrelated,
}

impl DirectoryFile {
    /// `forced` is the format of `-config-format`.
    pub(super) fn of(path: &Path, forced: Option<ConfigFormat>) -> Self {
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        let extension = lowercase_extension(path);
        // macOS adds `._NAME` to archives. Emacs locks a file with `.#NAME`, and saves it as `#NAME#` and `NAME~`.
        let is_leftover = name.starts_with("._") || name.starts_with(".#") || name.ends_with(['~', '#']);
        if is_leftover || BACKUP_EXTENSIONS.contains(&extension.as_str()) {
            return Self::Unrelated;
        }
        if name.starts_with('.') {
            return match format_of(path) {
                Some(_) => Self::Skipped("its name starts with a dot"),
                None => Self::Unrelated,
            };
        }
        match forced.or(format_of(path)) {
            Some(format) => Self::Read(format),
            None if COMPANION_EXTENSIONS.contains(&extension.as_str()) => Self::Unrelated,
            None => Self::Skipped("its name does not end in .hcl or .json"),
        }
    }
}

/// Returns the format that a file's extension implies, in any letter case.
pub(super) fn format_of(path: &Path) -> Option<ConfigFormat> {
    match lowercase_extension(path).as_str() {
        "hcl" => Some(ConfigFormat::Hcl),
        "json" => Some(ConfigFormat::Json),
        _ => None,
    }
}

fn lowercase_extension(path: &Path) -> String {
    path.extension().unwrap_or_default().to_string_lossy().to_ascii_lowercase()
}
