//! Keeps a development agent away from the data of any other. It runs as a lone server with its own settings, so it
//! would serve that data without ACLs, and could become a second leader.

use std::path::Path;

use anyhow::ensure;
use tribune_os::DEFAULT_MODE;

use super::owned_files::remove_if_present;
use super::{DATA_ENTRIES, DEVELOPMENT_FILE, RejectedDataDir, create_directory, write_atomically};

/// Marks an unused directory as that of a development agent. Fails if another kind of agent has used it.
pub(crate) fn claim_for_development(path: &Path) -> anyhow::Result<()> {
    let mark = path.join(DEVELOPMENT_FILE);
    if mark.exists() {
        return Ok(());
    }
    ensure!(
        !DATA_ENTRIES.iter().any(|name| path.join(name).exists()),
        RejectedDataDir(format!(
            "data_dir {}: has the data of an agent that runs without -dev; start that agent with its own \
             configuration, or give -dev an empty directory. With -data-dir=\"\", -dev keeps its data in memory",
            path.display()
        ))
    );
    create_directory(path)?;
    write_atomically(&mark, "", DEFAULT_MODE)
}

/// Records that an agent without `-dev` uses the directory from now on.
pub(crate) fn end_development(path: &Path) -> anyhow::Result<()> {
    remove_if_present(&path.join(DEVELOPMENT_FILE))
}
