//! Remembers the address of an enrolled host, and notices when DHCP or a VPN replaces it.

use std::time::Duration;

use tokio::task::spawn_blocking;
use tokio::time::sleep;
use tracing::warn;
use tribune_os::DEFAULT_MODE;

use crate::config::settings::{KeptAddress, Settings};
use crate::data_dir::{KEPT_ADDRESS_FILE, write_atomically};

/// Interval between checks of the interfaces.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// Fails once the agent must restart to advertise another address. Returns at once if it has a configured one.
pub(crate) async fn follow_address(settings: &Settings) -> Result<(), String> {
    let Some(data_dir) = settings.data_dir.as_ref().filter(|_| settings.tls.trust.is_enrolled()) else { return Ok(()) };
    let Some(kept) = KeptAddress::of(settings.network.advertise) else { return Ok(()) };
    let file = data_dir.join(KEPT_ADDRESS_FILE);
    let content = serde_json::to_vec(&kept).unwrap_or_default();
    if let Ok(Err(error)) = spawn_blocking(move || write_atomically(&file, content, DEFAULT_MODE)).await {
        warn!(%error, "failed to save the advertised address");
    }

    if !settings.network.is_advertise_detected {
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
