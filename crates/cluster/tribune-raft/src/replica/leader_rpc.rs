//! Requests that only the leader can serve, such as checking whether a session's lease is still valid.

use std::sync::Arc;

use bytes::Bytes;
use futures::future::BoxFuture;
use tokio::time::Instant;
use tribune_core::CallError;

use super::Replica;
use super::read::ReadIndexOutcome;
use crate::cluster::RaftRole;
use crate::error::Error;
use crate::transport::RaftMethod;
use crate::wire::{LeaderServiceCall, LeaderServiceReply};

/// Handles requests that servers send to their leader.
pub trait LeaderService: Send + Sync {
    /// Returns the response. Called only after a quorum has confirmed this server's leadership since the request
    /// arrived, so [`Replica::state`] includes every write acknowledged before the request.
    ///
    /// Requests must be idempotent: if the leadership ends first, the next leader receives the request too.
    fn handle(&self, request: Bytes) -> BoxFuture<'_, Result<Bytes, String>>;
}

impl Replica {
    /// Sets the service that handles requests while this server is the leader. Only the first call takes effect;
    /// returns whether this call did.
    pub fn set_leader_service(&self, service: Arc<dyn LeaderService>) -> bool {
        self.0.leader_service.set(service).is_ok()
    }

    /// Sends a request to the leader's service, locally or remotely. Waits for a leader up to the hold timeout.
    ///
    /// `NoLeader` means that no leader served the request. After `Unknown`, the leader may have acted on it or reported
    /// a failure.
    pub fn call_leader(&self, request: Bytes) -> BoxFuture<'_, Result<Bytes, Error>> {
        Box::pin(async move {
            let hold = self.0.config.rpc_hold_timeout;
            let deadline = Instant::now() + hold;
            loop {
                let result = match self.remote_leader() {
                    None => Ok(self.handle_as_leader(request.clone()).await),
                    Some(leader) => {
                        let call = LeaderServiceCall { request: request.clone() };
                        self.0.client.call(&leader, RaftMethod::LeaderService, call, Instant::now() + hold).await
                    }
                };

                match result {
                    Ok(LeaderServiceReply::Response(response)) => return Ok(response),
                    Ok(LeaderServiceReply::Failed(reason)) => return Err(Error::Unknown(reason)),
                    Err(CallError::Unknown(reason)) => return Err(Error::Unknown(reason)),
                    Ok(LeaderServiceReply::NotLeader)
                    | Err(CallError::NotSent(_) | CallError::Refused(_) | CallError::Denied(_)) => {
                        self.wait_to_retry(deadline).await?;
                    }
                }
            }
        })
    }

    /// Returns whether a quorum confirms this server's leadership, after applying all previously committed entries.
    pub(crate) async fn confirm_leadership(&self) -> bool {
        let deadline = Instant::now() + self.0.config.rpc_hold_timeout;
        match tokio::time::timeout_at(deadline, self.read_index_for_others(true)).await {
            Ok(ReadIndexOutcome::From(index)) => self.wait_applied(index, deadline).await.is_ok(),
            Ok(ReadIndexOutcome::NoLeader | ReadIndexOutcome::Stopped) | Err(_) => false,
        }
    }

    /// Handles a request if this server is the confirmed leader and has applied all previously acknowledged writes.
    pub(super) async fn handle_as_leader(&self, request: Bytes) -> LeaderServiceReply {
        let Some(service) = self.0.leader_service.get() else { return LeaderServiceReply::NotLeader };
        let mut leadership = self.watch_leadership();
        let leads =
            matches!(leadership.next_role().await, Some(RaftRole::Leader { .. })) && self.confirm_leadership().await;
        if !leads {
            return LeaderServiceReply::NotLeader;
        }
        tokio::select! {
            biased;
            _ = leadership.next_role() => LeaderServiceReply::NotLeader,
            response = service.handle(request) => {
                response.map_or_else(LeaderServiceReply::Failed, LeaderServiceReply::Response)
            }
        }
    }
}
