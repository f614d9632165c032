//! Shows the progress of the rotation of the gossip key, which the leader starts after an expulsion.

use std::time::Duration;

use anyhow::bail;
use tokio::time::{Instant, sleep};
use tribune_client::{Client, operator};

use crate::cli::output::{error_text, print};

const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Enough for several elections, and for thousands of hosts.
const WAIT_MAX: Duration = Duration::from_secs(300);

const MANUAL_ROTATION: &str = "The host still has the gossip key, because automatic rotation needs the built-in CA. \
                               Disconnect the host, then run: tribune keygen, and tribune keyring -install=NEW, \
                               -use=NEW and -remove=OLD\n";

/// Returns when the expelled host's key no longer works, or after saying why this command cannot tell.
pub(super) async fn follow_key_rotation(client: &Client) -> anyhow::Result<()> {
    let deadline = Instant::now() + WAIT_MAX;
    let mut last_seen = "the leader has not reported any progress".to_owned();
    let conclusion = loop {
        match client.query(&operator::autopilot_state()).await {
            // A leader that has just been elected may not have applied the expulsion yet.
            Ok(state) if state.value.servers.is_empty() => {}
            Ok(state) => {
                let Some(stage) = state.value.gossip_key else { break MANUAL_ROTATION };
                let Some(progress) = stage.progress() else { break "The gossip key is rotated.\n" };
                if progress != last_seen {
                    print(format!("Rotating the gossip key: {progress}.\n"))?;
                    last_seen = progress.to_owned();
                }
            }
            Err(error) if error.error_response().is_some_and(|(status, _)| status == 403) => {
                break "This token may not read the progress of the gossip key rotation. To see it, run tribune status \
                       with a token that has operator:read.\n";
            }
            Err(error) => last_seen = error_text(&error),
        }
        if Instant::now() >= deadline {
            bail!("The gossip key is not rotated yet ({last_seen}). The servers keep trying; see: tribune status");
        }
        sleep(POLL_INTERVAL).await;
    };
    print(conclusion)?;
    Ok(())
}
