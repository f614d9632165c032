//! Reports the service lookups that a client agent has answered from its caches, for `/v1/tribune/clients`.

use std::net::IpAddr;
use std::time::Duration;

use tracing::debug;
use tribune_local::SyncAuthorizer;
use tribune_rpc::Uplink;

/// Interval between reports. It is short compared with the 30 seconds over which servers average request rates.
const REPORT_INTERVAL: Duration = Duration::from_secs(5);

/// Sends a report after each interval that had lookups. Never returns.
pub(crate) async fn report_lookups(uplink: &Uplink, address: IpAddr, authorizer: &dyn SyncAuthorizer) {
    loop {
        tokio::time::sleep(REPORT_INTERVAL).await;
        let authority = authorizer.reader();
        if let Err(error) = uplink.report_lookups(address, &authority).await {
            debug!(%error, "failed to report service lookups to a server");
        }
    }
}
