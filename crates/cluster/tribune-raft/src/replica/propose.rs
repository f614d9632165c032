//! Proposals: appended to this server's log if it is the leader, and forwarded to the leader otherwise.
//!
//! ```text
//!   propose ─▶ outcome_without_log ─▶ write_entry ─┬──────────────────────┬─▶ propose_for ─▶ propose_locally
//!              denied, or a no-op?    retries      ╰─ forward_to_leader ──╯   token valid?   commits and applies
//! ```

use std::fmt::Display;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::{ClientWriteError, Fatal, RaftError};
use openraft::raft::{AppendEntriesRequest, ClientWriteResponse};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot};
use tokio::time::Instant;
use tracing::{debug, warn};
use tribune_core::state::{TokenReference, TokenRevoked};
use tribune_core::{
    Authority, CallError, ChangeAuthor, Command, CommandOutcome, CommandRefusal, ReadConsistency, SessionRefusal,
    State, WritePriority,
};

use super::Replica;
use super::quota::GrowthReservation;
use crate::codec::{self, CodecError};
use crate::config::ServerInfo;
use crate::disk_space::DiskReservation;
use crate::error::Error;
use crate::faults::Fault;
use crate::transport::RaftMethod;
use crate::types::{
    ApplyResult, CommittedLeaderId, LogId, LogProposal, ProposalAuthor, ProposalResponder, TypeConfig, log_id,
};
use crate::wire::{PROPOSAL_BYTES_MAX, ProposeCall, ProposeReply};

/// Maximum number of pending proposals. At typical rates this is a fraction of a second of work; more would only add
/// latency.
pub(super) const PROPOSALS_MAX: usize = 16_384;

/// Bytes per proposal permit, which limits pending proposals to 128 MiB of memory.
const BYTES_PER_SHARE: usize = 8 << 10;

/// Added to the leader's own timeout so that its response can still arrive.
const RESPONSE_TIMEOUT_MARGIN: Duration = Duration::from_secs(1);

/// Returns the command that the leader writes in place of a proposed one, or `None` to write that.
pub(super) type CommandEditor = Box<dyn Fn(&State, &Command) -> Option<Command> + Send + Sync>;

/// Resources that a proposal holds until its outcome is known: memory, disk space and its part of the quota.
#[derive(Debug)]
pub(crate) struct WritePermit {
    _share: OwnedSemaphorePermit,
    _disk: Option<DiskReservation>,
    _growth: Option<GrowthReservation>,
}

/// The outcome of one attempt to write.
pub(super) enum ProposeAttempt {
    /// The entry was committed at this index, or 0 if the proposal was rejected without an entry.
    Done { index: u64, term: Option<u64>, reply: ApplyResult },
    /// The proposal is not committed and never will be: the target is not the leader or was not reached.
    NotLeader,
    /// A retry would not help, or could apply the write twice.
    Failed(Error),
}

impl Replica {
    /// Proposes a change and waits until it is committed, durable and applied locally.
    ///
    /// No-op and rejected changes do not enter the log; that decision uses a quorum-confirmed state. Every error except
    /// `Unknown` means that nothing was written.
    pub async fn propose(&self, authority: &Authority, command: Command) -> Result<CommandOutcome, Error> {
        self.propose_by(None, authority, command).await
    }

    /// Like [`Replica::propose`], and has the history of every server name `author` for the changes.
    pub async fn propose_by(
        &self,
        mut author: Option<ChangeAuthor>,
        authority: &Authority,
        command: Command,
    ) -> Result<CommandOutcome, Error> {
        // The entry carries the person, because an entry before it may yet delete their token.
        if let Some(ChangeAuthor { accessor: Some(accessor), person, .. }) = &mut author {
            *person = self.state().acl().token(accessor).and_then(|token| token.authoring_person());
        }
        self.propose_in_term(None, author.map(Arc::new), authority, command).await
    }

    /// Lets `editor` replace each command before it enters this server's log, wherever it was proposed, except those of
    /// a [`crate::LeaderTerm`]. The replacement is not authorized again. Only the first call takes effect.
    pub fn set_command_editor(&self, editor: impl Fn(&State, &Command) -> Option<Command> + Send + Sync + 'static) {
        self.0.command_editor.get_or_init(|| Box::new(editor));
    }

    /// With a `term`, the command enters the log in that term or never. Boxed so that the future is compiled in this
    /// crate.
    pub(crate) fn propose_in_term<'a>(
        &'a self,
        term: Option<u64>,
        author: ProposalAuthor,
        authority: &'a Authority,
        command: Command,
    ) -> BoxFuture<'a, Result<CommandOutcome, Error>> {
        Box::pin(async move {
            if let Some(outcome) = self.outcome_without_log(authority, &command).await? {
                return Ok(outcome);
            }
            self.check_running()?;
            let proposal = LogProposal::Command(Arc::new(command), author);
            let (index, reply) = self.write_entry(TokenReference::of(authority), term, proposal).await?;
            // Make the write visible even to stale reads on this server. It is already committed, so lagging beyond the
            // hold timeout is not a failure.
            if !self.catch_up(index).await {
                warn!(index, "this server is lagging: a forwarded write has not been applied locally yet");
            }
            match reply {
                ApplyResult::Outcome(outcome) => Ok(outcome),
                ApplyResult::Nothing | ApplyResult::Restored(_) => {
                    Err(Error::Unknown("applying the entry returned no outcome".to_owned()))
                }
            }
        })
    }

    /// Returns the outcome of a command that is denied, rejected or a no-op, or `None` if it must be written.
    ///
    /// Most commands change something, so the unconfirmed state is checked first, but only to send a command to the
    /// log. Any other outcome is rechecked against a settled state, because a lease can be wrong, and an entry in the
    /// log may still change it.
    async fn outcome_without_log(
        &self,
        authority: &Authority,
        command: &Command,
    ) -> Result<Option<CommandOutcome>, Error> {
        // A token's permission may depend on what the command replaces.
        let is_permitted_by_state = matches!(authority, Authority::Token(_)) && command.needs_state_to_authorize();
        let state = if is_permitted_by_state { self.read(ReadConsistency::Default).await? } else { self.state() };
        let mut outcome = match preview_outcome(&state, authority, command) {
            Ok(None) => return Ok(None),
            // No newer state could lift this denial.
            Err(denied) if !is_permitted_by_state => {
                debug!(error = %denied, "rejecting a write because the caller lacks permission");
                return Err(denied);
            }
            outcome => outcome,
        };

        let confirmed = if Fault::WriteDecidedByLease.is_planted() {
            self.read(ReadConsistency::Default).await?
        } else {
            self.settled_state().await?
        };
        if let Some(caller) = TokenReference::of(authority) {
            recheck_token(&confirmed, &caller, command)?;
        }
        // The first preview stands if nothing was applied in the meantime.
        if !Arc::ptr_eq(&state, &confirmed) {
            outcome = preview_outcome(&confirmed, authority, command);
        }
        match &outcome {
            Ok(None) => {}
            Ok(Some(CommandOutcome::Refused(_))) => debug!("skipping the log because the state rejects the write"),
            Ok(Some(_)) => debug!("skipping the log because the write changes nothing"),
            Err(error) => debug!(%error, "rejecting a write because the caller lacks permission"),
        }
        outcome
    }

    /// Waits until a write is applied locally, and returns whether it was. Does not wait if the disk is full, because
    /// the server accepts no entries until space is freed.
    async fn catch_up(&self, index: u64) -> bool {
        if *self.0.applied.borrow() >= index {
            return true;
        }
        if let Some(space) = &self.0.space
            && space.check_for_entries(0).is_err()
        {
            return false;
        }
        let deadline = Instant::now() + self.0.config.rpc_hold_timeout;
        // A dismissed server gets no more entries, and will soon lose the connection on which its caller waits.
        let dismissal = async {
            while !self.is_dismissed() {
                tokio::time::sleep(self.0.config.retry_interval()).await;
            }
        };
        tokio::select! {
            biased;
            applied = self.wait_applied(index, deadline) => applied.is_ok(),
            () = dismissal => false,
        }
    }

    /// Writes through the local or remote leader's log, or only as the leader of `term` if given. Returns the entry's
    /// index and apply result. Retries until the hold timeout, but only attempts that certainly did not enter the log.
    pub(crate) async fn write_entry(
        &self,
        caller: Option<TokenReference>,
        term: Option<u64>,
        proposal: LogProposal,
    ) -> Result<(u64, ApplyResult), Error> {
        let hold = self.0.config.rpc_hold_timeout;
        let deadline = Instant::now() + hold;
        let mut is_held = false;
        loop {
            let attempt = match self.remote_leader() {
                Some(leader) if term.is_none() => {
                    debug!(leader = %leader.name, "forwarding a write because another server is the leader");
                    self.forward_to_leader(&leader, caller.clone(), proposal.clone()).await
                }
                // This server is the leader, knows of none, or must not forward. Its own log decides which.
                _ => self.propose_for(caller.as_ref(), proposal.clone(), term, hold).await,
            };
            match attempt {
                ProposeAttempt::Done { index, reply, .. } => return Ok((index, reply)),
                ProposeAttempt::Failed(error) => return Err(error),
                ProposeAttempt::NotLeader => {}
            }

            // A term that has ended never returns. Within it, a leader declines writes until a quorum responds.
            if let Some(term) = term
                && !self.leads_in(term)
            {
                return Err(Error::Deposed(term));
            }
            // Logged once, because an outage causes twenty attempts per second.
            if !is_held {
                debug!(timeout = ?hold, "holding a write because no leader has accepted it");
                is_held = true;
            }
            self.wait_to_retry(deadline).await?;
        }
    }

    /// Checks the caller's token against this server's state, then writes to its log. The token was first checked by a
    /// server that may lag behind, and the write may have waited for an election since.
    pub(super) async fn propose_for(
        &self,
        caller: Option<&TokenReference>,
        mut proposal: LogProposal,
        term: Option<u64>,
        timeout: Duration,
    ) -> ProposeAttempt {
        if let (Some(caller), LogProposal::Command(command, _)) = (caller, &proposal) {
            // A new leader may not have applied a revocation that its predecessor has acknowledged. The proposer
            // retries, as it does during the election.
            let current_term = self.0.metrics.borrow_watched().current_term;
            if *self.0.applied_term.borrow() < current_term {
                return ProposeAttempt::NotLeader;
            }
            if let Err(error) = recheck_token(&self.state(), caller, command) {
                return ProposeAttempt::Failed(error);
            }
        }
        if term.is_none()
            && let LogProposal::Command(command, _) = &mut proposal
            && let Some(editor) = self.0.command_editor.get()
            && let Some(edited) = editor(&self.state(), command)
        {
            debug!("editing a write before it enters the log");
            *command = Arc::new(edited);
        }
        self.propose_locally(proposal, term, timeout).await
    }

    /// Writes to this server's log if it is the leader, and only in `term` if given. Waits up to `timeout` for a
    /// quorum. A proposal restricted to another term's leader is rejected here instead of in the state machine, because
    /// that does not know the term of an entry.
    async fn propose_locally(&self, proposal: LogProposal, term: Option<u64>, timeout: Duration) -> ProposeAttempt {
        if let Err(error) = self.check_running() {
            return ProposeAttempt::Failed(error);
        }
        // A server that does not lead must not refuse by its own state and quota.
        let (proposal, growth) = match self.admit_growth(proposal) {
            Ok(admitted) => admitted,
            Err(_) if !self.is_leader_now() => return ProposeAttempt::NotLeader,
            Err(error) => return ProposeAttempt::Failed(error),
        };
        let permit = match self.acquire_permit(&proposal, growth) {
            Ok(permit) => permit,
            Err(error) => return ProposeAttempt::Failed(error),
        };
        if Fault::AcknowledgedEarly.is_planted() {
            return self.acknowledge_early(proposal).await;
        }

        // A command above the datacenter's feature level is preceded by an entry that raises the level.
        let raise = match self.raise_for(&proposal) {
            Ok(raise) => raise,
            Err(attempt) => return attempt,
        };
        let claimed = claimed_term(&proposal);
        let timed = self.0.write_metrics.start_proposal(&proposal);
        let written = async {
            if let Some((raise, permit)) = raise {
                self.write_to_log(raise, term, permit).await?;
            }
            let written = self.write_to_log(proposal.clone(), claimed.or(term), permit).await;
            // A later leader has removed the entry. Sending it again is safe only if it can never be committed.
            if let Err(RaftError::APIError(ClientWriteError::LogEntryDiscarded(leader))) = &written
                && Box::pin(self.is_discarded_for_good(&proposal)).await
            {
                debug!("redirecting a write because the next leader has discarded its entry");
                return Err(RaftError::APIError(ClientWriteError::ForwardToLeader(leader.clone())));
            }
            written
        };

        match tokio::time::timeout(timeout, written).await {
            Ok(Ok(written)) => {
                if let Some(timed) = timed {
                    timed.record();
                }
                debug!(index = written.log_id.index, "committed and applied a write");
                let term = Some(written.log_id.committed_leader_id().term);
                ProposeAttempt::Done { index: written.log_id.index, term, reply: written.data }
            }
            Ok(Err(RaftError::APIError(ClientWriteError::ForwardToLeader(_)))) => match claimed {
                // The command names a term, so no later leader would accept it either.
                Some(term) if !self.leads_in(term) => {
                    ProposeAttempt::Done { index: 0, term: None, reply: superseded_result() }
                }
                _ => ProposeAttempt::NotLeader,
            },
            Ok(Err(error)) => {
                warn!(%error, "the outcome of a write is unknown");
                ProposeAttempt::Failed(Error::Unknown(self.describe_failure(&unknown_outcome_reason(&error))))
            }
            // The entry stays in the log, where a quorum may still commit it.
            Err(_) => ProposeAttempt::Failed(Error::Unknown(format!("no quorum acknowledged it within {timeout:?}"))),
        }
    }

    /// Reserves memory and disk space for the proposal, or rejects it.
    pub(super) fn acquire_permit(
        &self,
        proposal: &LogProposal,
        growth: Option<GrowthReservation>,
    ) -> Result<WritePermit, Error> {
        let length = encoded_length(proposal)?;
        let share = acquire_share(&self.0.proposals, length)?;
        let disk = match (proposal, &self.0.space) {
            (_, None) => None,
            (LogProposal::Command(command, _), Some(space)) => {
                Some(space.reserve(length, command.write_priority(), self.state().size().total())?)
            }
            (LogProposal::Restore(step, _), Some(space)) => {
                Some(space.reserve_for_restore(length, step.write_priority())?)
            }
        };
        Ok(WritePermit { _share: share, _disk: disk, _growth: growth })
    }

    /// Appends an entry, only in `term` if given, and waits until it is committed and applied.
    async fn write_to_log(
        &self,
        proposal: LogProposal,
        term: Option<u64>,
        permit: WritePermit,
    ) -> Result<ClientWriteResponse<TypeConfig>, RaftError<TypeConfig, ClientWriteError<TypeConfig>>> {
        let (outcome, written) = oneshot::channel();
        let commit = self.0.write_metrics.start_entry();
        let mut request = self.0.raft.write(proposal).responder(ProposalResponder { outcome, permit, commit });
        if let Some(term) = term {
            request = request.with_leader(CommittedLeaderId::new(term));
        }
        // This only queues the proposal. The responder delivers the outcome, or is dropped if Raft stops.
        request.await.map_err(RaftError::Fatal)?;
        written.await.map_err(|_| RaftError::Fatal(Fatal::Stopped))?.map_err(RaftError::APIError)
    }

    /// Returns whether a proposal that a later leader has removed from this server's log can never be committed.
    ///
    /// Another server may still have the entry and become the leader. That is decided once an entry of a later term is
    /// committed: every entry of the old term that will ever be committed precedes it.
    async fn is_discarded_for_good(&self, proposal: &LogProposal) -> bool {
        let LogProposal::Command(command, _) = proposal else { return false };
        let Some(discarded) = self.0.log.take_discarded(command) else { return false };
        let term = discarded.committed_leader_id().term;
        if self.0.applied_term.clone().wait_for(|applied| *applied > term).await.is_err() {
            return false;
        }
        let is_replaced = self.read_raft_state(move |state| {
            // A purged entry cannot be compared, so it may have been this one.
            if let Some(purged) = state.log_ids.purged()
                && purged.index >= discarded.index
            {
                return false;
            }
            state.log_ids.get(discarded.index) != Some(discarded)
        });
        is_replaced.await.unwrap_or(false)
    }

    /// Forwards a proposal to the leader. It may be retried only if it certainly did not arrive.
    async fn forward_to_leader(
        &self,
        leader: &ServerInfo,
        caller: Option<TokenReference>,
        proposal: LogProposal,
    ) -> ProposeAttempt {
        let length = match encoded_length(&proposal) {
            Ok(length) => length,
            Err(error) => return ProposeAttempt::Failed(error),
        };
        // Held until the response, to bound the memory of the writes that wait for a slow leader.
        let _share = match acquire_share(&self.0.forwarded_proposals, length) {
            Ok(share) => share,
            Err(error) => return ProposeAttempt::Failed(error),
        };
        let hold = self.0.config.rpc_hold_timeout;
        let hold_ms = u64::try_from(hold.as_millis()).unwrap_or(u64::MAX);
        let request = ProposeCall { proposal, hold_ms, caller, needs_no_notice: true };

        // The leader responds within the hold timeout; the margin lets its response arrive.
        let deadline = Instant::now() + hold + RESPONSE_TIMEOUT_MARGIN;
        match self.0.client.call(leader, RaftMethod::Propose, request, deadline).await {
            Ok(ProposeReply::Done { index, term, reply }) => {
                if let Some(term) = term {
                    self.learn_commit(log_id(term, index)).await;
                }
                ProposeAttempt::Done { index, term, reply }
            }
            Ok(ProposeReply::NotLeader) => ProposeAttempt::NotLeader,
            Ok(ProposeReply::Busy) => ProposeAttempt::Failed(Error::Busy),
            Ok(ProposeReply::TooLong) => ProposeAttempt::Failed(Error::TooLong(PROPOSAL_BYTES_MAX)),
            Ok(ProposeReply::DiskFull { directory, available, needed }) => {
                ProposeAttempt::Failed(Error::DiskFull { directory: directory.into(), available, needed })
            }
            Ok(ProposeReply::OverQuota(quota)) => ProposeAttempt::Failed(Error::OverQuota(quota)),
            Ok(ProposeReply::NotUnderstood { needed, held_back_by }) => {
                ProposeAttempt::Failed(Error::NotUnderstood { needed, held_back_by })
            }
            Ok(ProposeReply::Revoked(revoked)) => ProposeAttempt::Failed(revoked_error(revoked)),
            Ok(ProposeReply::Unknown(reason)) => ProposeAttempt::Failed(Error::Unknown(reason)),
            Err(CallError::NotSent(_) | CallError::Refused(_) | CallError::Denied(_)) => ProposeAttempt::NotLeader,
            Err(CallError::Unknown(_)) if Fault::ResentBlindly.is_planted() => ProposeAttempt::NotLeader,
            Err(CallError::Unknown(reason)) => {
                ProposeAttempt::Failed(Error::Unknown(format!("the leader {} did not respond: {reason}", leader.name)))
            }
        }
    }

    /// Tells this server's Raft that an entry is committed, as the leader's next append would. It applies the entry as
    /// soon as it has it from that leader, so the write becomes visible here without another call.
    async fn learn_commit(&self, committed: LogId) {
        let vote = self.0.metrics.borrow_watched().vote;
        // The leader of another term sends its own commit index, and a refill has its own rules.
        let is_from_own_leader = vote.is_committed() && vote.leader_id().term == committed.committed_leader_id().term;
        let is_applied = *self.0.applied.borrow() >= committed.index;
        if is_applied || !is_from_own_leader || !self.0.recovery.is_complete() || self.has_stopped() {
            return;
        }
        let notice =
            AppendEntriesRequest { vote, prev_log_id: None, entries: Vec::new(), leader_commit: Some(committed) };
        // The write is committed whatever the result. A stalled Raft must not keep that from its client.
        let _ = tokio::time::timeout(self.0.config.retry_interval(), self.0.raft.append_entries(notice)).await;
    }

    /// Implements [`Fault::AcknowledgedEarly`]: acknowledges as soon as the entry is in the local log.
    async fn acknowledge_early(&self, proposal: LogProposal) -> ProposeAttempt {
        match self.0.raft.client_write_ff(proposal, None).await {
            Ok(()) if self.is_leader_now() => {
                ProposeAttempt::Done { index: 0, term: None, reply: ApplyResult::Outcome(CommandOutcome::Applied) }
            }
            _ => ProposeAttempt::NotLeader,
        }
    }

    /// Returns the log's failure reason if there is one, and otherwise the given error.
    pub(super) fn describe_failure(&self, error: &dyn Display) -> String {
        match self.0.log.failure().reason() {
            Some(reason) => reason.to_owned(),
            None => error.to_string(),
        }
    }

    /// Returns whether the disk is too full for writes of this priority.
    pub(super) fn lacks_disk_space(&self, priority: WritePriority) -> bool {
        let Some(space) = &self.0.space else { return false };
        space.reserve(0, priority, self.state().size().total()).is_err()
    }

    fn check_running(&self) -> Result<(), Error> {
        if self.has_stopped() { Err(self.stopped_error()) } else { Ok(()) }
    }
}

/// Returns the outcome of a command that would leave `state` unchanged, or `None` if it must be written. A reference to
/// an object that the caller may not read is rejected as if the object did not exist.
fn preview_outcome(state: &State, authority: &Authority, command: &Command) -> Result<Option<CommandOutcome>, Error> {
    state.permit(authority, command).map_err(Error::Denied)?;
    if let Some(refusal) = state.refuse_unseen(authority, command) {
        return Ok(Some(CommandOutcome::Refused(refusal)));
    }
    // A preview costs as much as applying the command, so it is skipped where the answer is obvious.
    if state.is_certain_change(command) {
        return Ok(None);
    }
    let outcome = state.preview(command);
    if outcome.is_change() { Ok(None) } else { Ok(Some(outcome)) }
}

/// Fails if the caller's token was deleted, or has lost the permission for `command`, since it was resolved.
fn recheck_token(state: &State, caller: &TokenReference, command: &Command) -> Result<(), Error> {
    if let Err(revoked) = state.permit_again(caller, command) {
        let error = revoked_error(revoked);
        debug!(%error, "rejecting a write because the current ACLs do not permit it");
        return Err(error);
    }
    Ok(())
}

fn revoked_error(revoked: TokenRevoked) -> Error {
    match revoked {
        TokenRevoked::Deleted => Error::TokenDeleted,
        TokenRevoked::Denied(denied) => Error::Denied(denied),
    }
}

/// Returns the term to whose leader this proposal is restricted, if any.
fn claimed_term(proposal: &LogProposal) -> Option<u64> {
    match proposal {
        LogProposal::Command(command, _) if !Fault::TermNotChecked.is_planted() => command.leader_term(),
        LogProposal::Command(..) | LogProposal::Restore(..) => None,
    }
}

/// The result of a proposal that only the leader of another term may make.
fn superseded_result() -> ApplyResult {
    ApplyResult::Outcome(CommandOutcome::Refused(CommandRefusal::Session(SessionRefusal::Superseded)))
}

/// Returns the proposal's encoded length with all field names, which is an upper bound. An entry too large for
/// one call would block replication forever.
pub(super) fn encoded_length(proposal: &LogProposal) -> Result<usize, Error> {
    codec::length_within(proposal, PROPOSAL_BYTES_MAX).map_err(|error| match error {
        CodecError::TooLong(bytes_max) => Error::TooLong(bytes_max),
        other => Error::Unknown(other.to_string()),
    })
}

/// Acquires the permits for a proposal of this length, if enough are available.
fn acquire_share(waiting: &Arc<Semaphore>, length: usize) -> Result<OwnedSemaphorePermit, Error> {
    let shares = u32::try_from(1 + length / BYTES_PER_SHARE).unwrap_or(u32::MAX);
    waiting.clone().try_acquire_many_owned(shares).map_err(|_| Error::Busy)
}

/// Returns the client-facing reason why a write's outcome is unknown.
pub(crate) fn unknown_outcome_reason(error: &RaftError<TypeConfig, ClientWriteError<TypeConfig>>) -> &'static str {
    match error {
        RaftError::APIError(ClientWriteError::LogEntryDiscarded(_)) => {
            "leadership changed before a quorum acknowledged the write; check whether it was applied before retrying"
        }
        RaftError::APIError(_) => "the leader did not complete the write; check whether it was applied before retrying",
        RaftError::Fatal(_) => {
            "this server stopped before a quorum acknowledged the write; check whether it was applied before \
             retrying"
        }
    }
}

#[cfg(test)]
mod tests {
    use openraft::errors::ForwardToLeader;

    use super::*;

    #[test]
    fn discarded_write_error_hides_openraft_details() {
        let discarded = ClientWriteError::LogEntryDiscarded(ForwardToLeader::<TypeConfig>::empty());
        let text = Error::Unknown(unknown_outcome_reason(&RaftError::APIError(discarded)).to_owned()).to_string();
        assert!(text.starts_with("the outcome of the write is unknown, it may still take effect"), "{text}");
        for internal in ["openraft", "ServerNode", "log entry", "forward"] {
            assert!(!text.contains(internal), "{text}");
        }
    }
}
