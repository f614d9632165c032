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
    keep_address(data_dir, kept, is_detected, KeptAddress::current).await
}

/// `current_of` returns the address that the host should advertise now.
async fn keep_address(
    data_dir: PathBuf,
    kept: KeptAddress,
    is_detected: bool,
    current_of: impl Fn(&KeptAddress) -> Option<IpAddr>,
) -> Result<(), String> {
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
        if let Some(current) = current_of(&kept).filter(|current| *current != kept.address) {
            let KeptAddress { interface, address, .. } = kept;
            return Err(format!("{interface} has changed from {address} to {current}; the next start advertises that"));
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use serde_json::json;
    use tokio::time::timeout;

    use super::*;
    use crate::supervisor::fixtures::while_running;

    fn kept_on_eth0() -> KeptAddress {
        serde_json::from_value(json!({"interface": "eth0", "address": "192.0.2.1", "is_alone": false})).unwrap()
    }

    #[tokio::test(start_paused = true)]
    async fn a_loopback_address_is_neither_saved_nor_followed() {
        let dir = tempfile::tempdir().unwrap();
        let following = follow_address(dir.path().to_owned(), [127, 0, 0, 1].into(), true);
        assert_eq!(timeout(CHECK_INTERVAL, following).await.unwrap(), Ok(()));
        assert!(!dir.path().join(KEPT_ADDRESS_FILE).exists());
    }

    #[tokio::test(start_paused = true)]
    async fn a_configured_address_is_saved_but_not_followed() {
        let dir = tempfile::tempdir().unwrap();
        let replaced = Some(IpAddr::from([192, 0, 2, 2]));
        assert_eq!(keep_address(dir.path().to_owned(), kept_on_eth0(), false, |_| replaced).await, Ok(()));
        let saved = std::fs::read(dir.path().join(KEPT_ADDRESS_FILE)).unwrap();
        assert_eq!(serde_json::from_slice::<KeptAddress>(&saved).unwrap(), kept_on_eth0());
    }

    #[tokio::test(start_paused = true)]
    async fn a_detected_address_may_disappear_but_its_replacement_stops_the_agent() {
        let dir = tempfile::tempdir().unwrap();
        let current = Cell::new(Some(kept_on_eth0().address));
        let mut keeping = Box::pin(keep_address(dir.path().to_owned(), kept_on_eth0(), true, |_| current.get()));
        while_running(&mut keeping, async {
            sleep(CHECK_INTERVAL * 2).await;
            current.set(None);
            sleep(CHECK_INTERVAL * 2).await;
        })
        .await;

        current.set(Some([192, 0, 2, 2].into()));
        let reason = timeout(CHECK_INTERVAL * 2, keeping).await.unwrap().unwrap_err();
        assert!(reason.starts_with("eth0 has changed from 192.0.2.1 to 192.0.2.2"), "{reason}");
    }
}
