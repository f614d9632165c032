//! Reads back the configuration file that `init` or `join` has written. An operator may have edited or reformatted it.

use std::io;
use std::path::Path;

use anyhow::Context as _;
use tribune_api::hcl::{self, ConfigFormat, ConfigNode, ConfigValue};

use super::host_config::{GENERATED_MARK, HEADER_END};
use crate::data_dir::ENROLLED_CONFIG_FILE;

/// The contents of the file.
pub(super) struct GeneratedConfig {
    text: String,
    root: ConfigNode,
}

impl GeneratedConfig {
    /// Reads the file in `dir`. Returns `None` if there is none.
    pub(super) fn read(dir: &Path) -> anyhow::Result<Option<Self>> {
        let file = dir.join(ENROLLED_CONFIG_FILE);
        let text = match tribune_os::read_text_file(&file, tribune_os::DOCUMENT_BYTES_MAX) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            read => read.with_context(|| format!("cannot read {}; run this as root", file.display()))?,
        };
        let root = hcl::parse(&text, &file.display().to_string(), ConfigFormat::Hcl)?;
        Ok(Some(Self { text, root }))
    }

    /// Returns the command, invitation or backup that the header names. `None` if the file is the operator's own.
    pub(super) fn origin(&self) -> Option<&str> {
        let header = self.text.lines().find_map(|line| line.trim().strip_prefix(GENERATED_MARK))?;
        Some(header.split_once(HEADER_END).map_or(header, |(origin, _)| origin))
    }

    /// Returns the string that this file sets a key to, even if another file overrides it.
    pub(super) fn value(&self, key: &str) -> Option<&str> {
        match self.root.find(key).pop()?.value.unwrap_single_item() {
            ConfigValue::Text(text) => Some(text),
            _ => None,
        }
    }

    /// Returns the text with another `advertise_addr`.
    pub(super) fn with_address(&self, address: &str) -> String {
        let earlier: Vec<u32> = self.root.find("advertise_addr").iter().map(|node| node.location.line).collect();
        let numbered = self.text.lines().zip(1..);
        let kept: Vec<_> = numbered.filter(|(_, number)| !earlier.contains(number)).map(|(line, _)| line).collect();
        format!("{}\n\nadvertise_addr = {address:?}\n", kept.join("\n").trim_end())
    }
}
