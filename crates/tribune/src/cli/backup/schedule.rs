//! The packaged timer that saves backups, and what the setup of a server says about them.

use std::path::Path;
use std::process::{Command, Stdio};

use tribune_agent::setup::HostOutcome;
use tribune_agent::shell::withhold_secrets;

use crate::cli::host_setup::{DATA_DIR, sudo_prefix};
use crate::cli::output::print;

const TIMER: &str = "tribune-backup.timer";

/// On a server, enables the timer if the packaged service was started, and says how to keep the backups safe.
pub(in crate::cli) fn set_up_backups(outcome: &HostOutcome, is_packaged: bool, is_started: bool) -> anyhow::Result<()> {
    if !outcome.settings.tls.trust.has_ca_key() {
        return Ok(());
    }
    if is_started && switch_timer("enable") {
        print("\nBackups are saved hourly to /var/lib/tribune-backups. Copy them to another site.\n")?;
    } else if is_packaged {
        print(format!("\nFor backups, enable {TIMER} or schedule `tribune backup save`.\n"))?;
    } else {
        print("\nFor backups, schedule `tribune backup save`.\n")?;
    }

    let mut command = format!("{}tribune backup secret", sudo_prefix());
    if let Some(dir) = outcome.settings.data_dir.as_deref()
        && dir != Path::new(DATA_DIR)
    {
        command += &format!(" -data-dir={}", dir.display());
    }
    print(format!(
        "A restore needs the datacenter's backup secret. Store it elsewhere, unless you already have:\n    {command}\n"
    ))
}

/// Runs `systemctl enable` or `disable` on the timer. Returns `false` if that fails, as it does without the package.
pub(in crate::cli) fn switch_timer(verb: &str) -> bool {
    let mut command = Command::new("systemctl");
    withhold_secrets(&mut command);
    command.args([verb, "--now", TIMER]).stdin(Stdio::null()).output().is_ok_and(|output| output.status.success())
}
