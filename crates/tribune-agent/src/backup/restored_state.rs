//! The state that `tribune init -restore` leaves in the data directory. The server turns it into its log before it
//! serves anything, because an empty state would tell hosts that they are not enrolled.

use std::path::Path;

use anyhow::Context as _;
use tokio::task::spawn_blocking;
use tracing::info;
use tribune_core::State;
use tribune_core::state::SnapshotRecord;
use tribune_raft::{ServerInfo, seed_cluster};

use crate::config::reset_advice::reset_command_of;
use crate::config::settings::Settings;
use crate::data_dir::owned_files::remove_if_present;
use crate::data_dir::{RAFT_DIR, RESTORED_STATE_FILE};

/// Creates the server's log from the file and deletes that, if there is one.
pub(crate) async fn apply_restored_state(settings: &Settings, own: ServerInfo) -> anyhow::Result<()> {
    let Some(data_dir) = settings.data_dir.clone() else { return Ok(()) };
    let datacenter = settings.datacenter.clone();
    let reset = reset_command_of(settings);
    spawn_blocking(move || seed_from_file(&data_dir, datacenter.as_str(), &own, &reset)).await?
}

pub(crate) fn encode_state(state: &State) -> anyhow::Result<Vec<u8>> {
    let records: Vec<SnapshotRecord> = state.records().collect();
    Ok(rmp_serde::to_vec_named(&records)?)
}

fn seed_from_file(data_dir: &Path, datacenter: &str, own: &ServerInfo, reset: &str) -> anyhow::Result<()> {
    let file = data_dir.join(RESTORED_STATE_FILE);
    if !file.try_exists()? {
        return Ok(());
    }
    let advice = || format!("{} cannot be read; run `{reset} -force`, and restore again", file.display());
    let records = rmp_serde::from_slice(&std::fs::read(&file).with_context(advice)?).with_context(advice)?;
    seed_cluster(&data_dir.join(RAFT_DIR), datacenter, own, records)?;
    info!("restored the datacenter from a backup");
    remove_if_present(&file)
}
