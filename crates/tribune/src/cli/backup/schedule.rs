//! What the setup of a server says about its backups. The packaged unit starts their timer by itself.

use std::path::Path;

use tribune_agent::setup::HostOutcome;

use crate::cli::host_setup::{DATA_DIR, sudo_prefix};
use crate::cli::output::OutputFormat;

/// On a server, says when backups are saved, and how to keep them safe.
pub(in crate::cli) fn describe_backups(
    outcome: &HostOutcome,
    is_packaged: bool,
    format: &OutputFormat,
) -> anyhow::Result<()> {
    if !outcome.settings.tls.trust.has_ca_key() {
        return Ok(());
    }
    if is_packaged {
        format.explain("\nBackups are saved hourly to /var/lib/tribune-backups. Copy them to another site.\n")?;
    } else {
        format.explain("\nFor backups, schedule `tribune backup save`.\n")?;
    }

    let mut command = format!("{}tribune backup secret", sudo_prefix());
    if let Some(dir) = outcome.settings.data_dir.as_deref()
        && dir != Path::new(DATA_DIR)
    {
        command += &format!(" -data-dir={}", dir.display());
    }
    format.explain(format!(
        "A restore needs the datacenter's backup secret. Store it elsewhere, unless you already have:\n    {command}\n"
    ))
}
