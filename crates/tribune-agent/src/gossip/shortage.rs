//! Tells the datacenter that this agent postpones checks for lack of resources. Gossip needs no new socket for that,
//! whereas the agent's own API may be unable to accept a connection.

use std::time::Duration;

use tokio::time::sleep;
use tracing::warn;
use tribune_api::agent::SHORTAGE_TAG;
use tribune_gossip::GossipPool;
use tribune_local::has_recent_shortage;

/// Interval between looks at the last shortage.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Keeps the gossip tag current. A shortage counts for a minute, which limits how often the tag changes.
pub(crate) async fn announce_shortages(pool: GossipPool) {
    keep_shortage_tag(&pool, has_recent_shortage).await;
}

async fn keep_shortage_tag(pool: &GossipPool, has_shortage: impl Fn() -> bool) {
    let mut is_announced = false;
    loop {
        sleep(POLL_INTERVAL).await;
        let is_short = has_shortage();
        if is_short == is_announced {
            continue;
        }
        is_announced = is_short;
        if let Err(error) = pool.set_tag(SHORTAGE_TAG, is_short.then(|| "1".to_owned())).await {
            warn!(%error, tag = SHORTAGE_TAG, "failed to update a gossip tag");
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;
    use crate::supervisor::fixtures::{TestLan, tag_of, while_running};

    #[tokio::test(start_paused = true)]
    async fn the_tag_lasts_as_long_as_the_shortage() {
        let mut lan = TestLan::default();
        let pool = lan.start(1, &[]).await;
        let has_shortage = Cell::new(false);
        while_running(keep_shortage_tag(&pool, || has_shortage.get()), async {
            for (is_short, expected) in [(false, None), (true, Some("1")), (false, None)] {
                has_shortage.set(is_short);
                sleep(POLL_INTERVAL * 2).await;
                assert_eq!(tag_of(&pool, 1, SHORTAGE_TAG).as_deref(), expected);
            }
        })
        .await;
    }
}
