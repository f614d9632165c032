//! Questions that only the leader can answer, such as whether a session's lease is still valid.

use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;
use tokio::time::Instant;
use tribune_core::CallError;

use super::Replica;
use super::read::ReadIndexOutcome;
use crate::cluster::RaftRole;
use crate::error::Error;
use crate::transport::RaftMethod;
use crate::wire::{AskLeaderCall, AskLeaderReply};

/// Answers the questions that servers put to their leader.
#[async_trait]
pub trait LeaderService: Send + Sync {
    /// Returns the answer. It is called only after a quorum has confirmed, since the question arrived, that this server leads.
    /// [`Replica::state`] then holds everything that was acknowledged before the question.
    async fn ask(&self, question: Bytes) -> Result<Bytes, String>;
}

impl Replica {
    /// Sets the service that answers the questions of other servers while this one leads. Only the first one counts;
    /// whether this was it.
    pub fn set_leader_service(&self, service: Arc<dyn LeaderService>) -> bool {
        self.0.leader_service.set(service).is_ok()
    }

    /// Asks the leader's service, on this server or another. Waits for a leader up to the hold timeout.
    ///
    /// `NoLeader` says that nobody got the question; after `Unknown` the leader may have acted on it, or said that
    /// it could not.
    pub async fn ask_leader(&self, question: Bytes) -> Result<Bytes, Error> {
        let hold = self.0.config.rpc_hold_timeout;
        let deadline = Instant::now() + hold;
        loop {
            let answered = match self.remote_leader() {
                None => Ok(self.answer_as_leader(question.clone()).await),
                Some(leader) => {
                    let ask = AskLeaderCall { question: question.clone() };
                    self.0.client.call(&leader, RaftMethod::AskLeader, ask, Instant::now() + hold).await
                }
            };
            match answered {
                Ok(AskLeaderReply::Answer(answer)) => return Ok(answer),
                Ok(AskLeaderReply::Failed(reason)) => return Err(Error::Unknown(reason)),
                Err(CallError::Unknown(reason)) => return Err(Error::Unknown(reason)),
                Ok(AskLeaderReply::NotLeader) | Err(CallError::NotSent(_) | CallError::Refused(_)) => {
                    self.wait_to_retry(deadline).await?;
                }
            }
        }
    }

    /// Returns whether a quorum confirms that this server leads, once it has applied everything committed before.
    pub(crate) async fn confirm_leadership(&self) -> bool {
        let deadline = Instant::now() + self.0.config.rpc_hold_timeout;
        match tokio::time::timeout_at(deadline, self.read_index_for_others(true)).await {
            Ok(ReadIndexOutcome::From(index)) => self.wait_applied(index, deadline).await.is_ok(),
            Ok(ReadIndexOutcome::NoLeader | ReadIndexOutcome::Stopped) | Err(_) => false,
        }
    }

    /// Answers a question, if this server leads for certain and knows all that was acknowledged before.
    pub(super) async fn answer_as_leader(&self, question: Bytes) -> AskLeaderReply {
        let Some(service) = self.0.leader_service.get() else { return AskLeaderReply::NotLeader };
        let leads = matches!(self.watch_leadership().current_role(), RaftRole::Leader { .. })
            && self.confirm_leadership().await;
        if !leads {
            return AskLeaderReply::NotLeader;
        }
        match service.ask(question).await {
            Ok(answer) => AskLeaderReply::Answer(answer),
            Err(reason) => AskLeaderReply::Failed(reason),
        }
    }
}
