//! Asks one member to compare its registrations with the catalog now. Only the request is delivered here.

use crate::member::GossipMember;
use crate::pool::GossipPool;
use crate::wire::GossipRequest;

impl GossipPool {
    /// Sends the request to a member. Returns the reason if it was not delivered.
    pub async fn request_catalog_sync(&self, member: &GossipMember) -> Result<(), String> {
        let to = member.address;
        let client = &self.shared.stream_client;
        let wait = self.shared.exchange_timeout;
        client.send_request(to, &GossipRequest::SyncCatalog, wait).await.map(drop)
    }

    /// Waits until a request has arrived since this last returned. For a single caller, which must limit its rate.
    pub async fn catalog_sync_requested(&self) {
        self.shared.catalog_sync_requested.notified().await;
    }
}
