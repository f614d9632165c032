//! Remembers the address of an enrolled host, and notices when DHCP or a VPN replaces it.

use std::net::IpAddr;
use std::path::PathBuf;
use std::time::Duration;

use tokio::task::spawn_blocking;
use tokio::time::sleep;
use tracing::warn;
use tribune_os::DEFAULT_MODE;

use crate::config::settings::KeptAddress;
use crate::data_dir::{KEPT_ADDRESS_FILE, write_atomically};

/// Interval between checks of the interfaces.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// Saves the address of an enrolled host. If it was detected, fails once the agent must restart to advertise another.
pub(crate) async fn follow_address(data_dir: PathBuf, address: IpAddr, is_detected: bool) -> Result<(), String> {
    let Some(kept) = KeptAddress::of(address) else { return Ok(()) };
    let file = data_dir.join(KEPT_ADDRESS_FILE);
    let content = serde_json::to_vec(&kept).unwrap_or_default();
    if let Ok(Err(error)) = spawn_blocking(move || write_atomically(&file, content, DEFAULT_MODE)).await {
        warn!(%error, "failed to save the advertised address");
    }

    if !is_detected {
        return Ok(());
    }
    loop {
        sleep(CHECK_INTERVAL).await;
        if let Some(current) = kept.current().filter(|current| *current != kept.address) {
            let KeptAddress { interface, address, .. } = kept;
            return Err(format!("{interface} has changed from {address} to {current}; the next start advertises that"));
        }
    }
}
