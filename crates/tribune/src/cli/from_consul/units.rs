//! The drop-in files for systemd that a host has during a migration.

use std::fs::{self, DirBuilder, Permissions};
use std::os::unix::fs::{DirBuilderExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use tribune_agent::setup::from_consul::InstalledConsul;

use super::consul_service::{CONSUL_UNIT, ConsulService};
use super::redirect::RULES_FILE;
use crate::cli::program::run_program;

const USER_FILE: &str = "tribune-takeover-user.conf";
const RULES_LOADING_FILE: &str = "tribune-takeover-rules.conf";

/// Every drop-in, with its unit.
const DROP_INS: [(&str, &str); 5] = [
    (CONSUL_UNIT, RULES_LOADING_FILE),
    ("nftables", RULES_LOADING_FILE),
    ("tribune", RULES_LOADING_FILE),
    ("tribune", USER_FILE),
    ("tribune-backup", USER_FILE),
];

const PUBLIC_MODE: u32 = 0o644;
const DIRECTORY_MODE: u32 = 0o755;

/// The directories that the packaged unit hides from the agent, with the setting that shows them read-only.
const HIDDEN_DIRS: [(&[&str], &str); 2] =
    [(&["/home", "/root"], "ProtectHome=read-only"), (&["/tmp", "/var/tmp"], "PrivateTmp=false")];

/// Runs the agent and its backups as Consul's user, which alone can read Consul's data directory. systemd changes the
/// owner of Tribune's directories accordingly, and back.
pub(super) fn run_as_consul(service: &ConsulService, consul: &InstalledConsul) -> anyhow::Result<()> {
    let groups: Vec<_> = service.groups.iter().map(u32::to_string).collect();
    let mut text = format!("[Service]\nUser={}\nSupplementaryGroups={}\n", service.owner.user, groups.join(" "));
    for (hidden, setting) in HIDDEN_DIRS {
        let mut paths = consul.config_paths.iter().chain([&consul.data_dir]);
        if paths.any(|path| hidden.iter().any(|dir| path.starts_with(dir))) {
            text += &format!("{setting}\n");
        }
    }
    for unit in ["tribune", "tribune-backup"] {
        write_drop_in(unit, USER_FILE, &text)?;
    }
    reload_units()
}

/// Keeps both agents from starting without the rules, and restores those after a firewall has flushed them. Also lets
/// Tribune follow each reload of Consul.
pub(super) fn keep_rules_loaded() -> anyhow::Result<()> {
    // systemd finds a program without a path in its own fixed list of directories.
    let load = format!("nft -f {RULES_FILE}");
    let before_start = format!("[Unit]\nAfter=nftables.service\n\n[Service]\nExecStartPre=+{load}\n");
    // Whoever edits Consul's files then reloads or restarts Consul's unit, and Tribune may be in charge.
    let after_start = "ExecStartPost=-+systemctl --no-block try-reload-or-restart tribune\n";
    write_drop_in(CONSUL_UNIT, RULES_LOADING_FILE, &format!("{before_start}{after_start}"))?;
    let on_reload = format!("\n[Unit]\nReloadPropagatedFrom={CONSUL_UNIT}.service\n");
    write_drop_in("tribune", RULES_LOADING_FILE, &format!("{before_start}{on_reload}"))?;
    let text = format!("[Service]\nExecStartPost={load}\nExecReload={load}\nExecStopPost={load}\n");
    write_drop_in("nftables", RULES_LOADING_FILE, &text)?;
    reload_units()
}

/// Returns whether any drop-in exists.
pub(super) fn has_drop_ins() -> bool {
    DROP_INS.iter().any(|(unit, name)| drop_in_dir(unit).join(name).exists())
}

/// Removes the drop-ins that load the rules.
pub(super) fn stop_loading_rules() -> anyhow::Result<()> {
    remove_drop_ins(RULES_LOADING_FILE)
}

/// Lets the agent run as its own user from its next start.
pub(super) fn run_as_tribune() -> anyhow::Result<()> {
    remove_drop_ins(USER_FILE)
}

/// Writes a file that has no secret.
pub(super) fn write_public(file: &Path, text: &str) -> anyhow::Result<()> {
    tribune_os::replace_file(file, text.as_bytes(), PUBLIC_MODE)
        .and_then(|()| fs::set_permissions(file, Permissions::from_mode(PUBLIC_MODE)))
        .with_context(|| format!("cannot write {}", file.display()))
}

fn remove_drop_ins(wanted: &str) -> anyhow::Result<()> {
    for (unit, name) in DROP_INS {
        let dir = drop_in_dir(unit);
        let file = dir.join(name);
        if name == wanted && file.exists() {
            fs::remove_file(&file).with_context(|| format!("cannot remove {}", file.display()))?;
            // A directory with the operator's own files stays.
            let _ = fs::remove_dir(dir);
        }
    }
    reload_units()
}

fn write_drop_in(unit: &str, name: &str, text: &str) -> anyhow::Result<()> {
    let dir = drop_in_dir(unit);
    let created = DirBuilder::new().recursive(true).mode(DIRECTORY_MODE).create(&dir);
    created.with_context(|| format!("cannot create {}", dir.display()))?;
    let header = "# For the migration from Consul. `tribune takeover clean-up` and `tribune reset` remove this file.";
    write_public(&dir.join(name), &format!("{header}\n{text}"))
}

fn drop_in_dir(unit: &str) -> PathBuf {
    format!("/etc/systemd/system/{unit}.service.d").into()
}

fn reload_units() -> anyhow::Result<()> {
    run_program("systemctl", &["daemon-reload"], "").map(drop).context("failed to reload systemd's units")
}
