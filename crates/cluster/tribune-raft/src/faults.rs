//! Fault injection, used to verify that the tests detect each fault. Disabled outside of tests.
//!
//! - The simulation (`tests/it/sim.rs`) detects `SyncLeftOut`, `AcknowledgedEarly`, `StaleServedAsDefault`,
//!   `ReadBeforeApplied`, `ConfirmationLeftOut`, `AppliedOutOfOrder`, `SnapshotAheadOfItself`, `SnapshotUnannounced`,
//!   `WriteDecidedByLease`, `VoteAfterRestart`, `RollbackAccepted`, `VoteWithoutLog` and `RefillNotVerified`.
//! - One scenario each (`tests/it/faults.rs`) detects `VoteNotSaved`, `ResentBlindly`, `LeaseKeptInTransfer`,
//!   `LeaseWithoutEnd`, `RestoredUnchanged`, `QuorumNotChecked`, `TermNotChecked` and `LeaderReadsBehind`.
//! - A scenario of the leader's tasks (`tribune-agent/src/leader/session_expiry/fail_over.rs`) detects
//!   `SessionTimesKept`.
//!
//! `Fault::found_by` encodes this list for the tests, so that every fault is covered.

/// An injectable bug.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub enum Fault {
    /// The log is written but not fsynced.
    SyncLeftOut = 1,
    /// A write is acknowledged as soon as it is in the leader's log.
    AcknowledgedEarly,
    /// A default read is served from possibly stale local state.
    StaleServedAsDefault,
    /// A server serves a read before it has applied the log up to the read index.
    ReadBeforeApplied,
    /// A leader serves a consistent read without confirming its leadership with a quorum.
    ConfirmationLeftOut,
    /// A leader's lease never expires, even without responses from a quorum.
    LeaseWithoutEnd,
    /// A vote is kept in memory only.
    VoteNotSaved,
    /// Entries of one batch are applied out of order.
    AppliedOutOfOrder,
    /// A write whose response was lost is resent.
    ResentBlindly,
    /// The lease stays valid during a leadership transfer.
    LeaseKeptInTransfer,
    /// A snapshot claims a later log index than its state has.
    SnapshotAheadOfItself,
    /// Watchers are not woken when a snapshot from another server replaces the state.
    SnapshotUnannounced,
    /// A restored state keeps the indexes it was saved with.
    RestoredUnchanged,
    /// A membership change is carried out without checking that the new voters have a quorum.
    QuorumNotChecked,
    /// A leader accepts a proposal that is restricted to the leader of another term.
    TermNotChecked,
    /// A re-elected leader reuses the session timers from its previous term.
    SessionTimesKept,
    /// A write that looks like a no-op is acknowledged on the leader's lease.
    WriteDecidedByLease,
    /// A restarted server votes while a leader may still rely on its promise not to.
    VoteAfterRestart,
    /// Damage to the log's tables or journal is mistaken for an interrupted write.
    RollbackAccepted,
    /// A server that lost its log votes as soon as a leader has contacted it.
    VoteWithoutLog,
    /// A server that lost its log trusts the first leader that refills it.
    RefillNotVerified,
    /// A leader serves a read before it has applied an entry that is already visible on a follower.
    LeaderReadsBehind,
}

/// Per-server state machine faults: skipping a command, as faulty memory could cause, or applying entries late.
#[derive(Debug, Clone, Default)]
pub(crate) struct Lapse {
    #[cfg(feature = "testing")]
    comes: std::sync::Arc<std::sync::atomic::AtomicBool>,
    #[cfg(feature = "testing")]
    delay: std::sync::Arc<parking_lot::Mutex<std::time::Duration>>,
}

/// The clock that measures a leader's lease. Tests can suspend it, as a hypervisor does.
#[derive(Debug, Default)]
pub(crate) struct LeaseClock {
    #[cfg(feature = "testing")]
    suspended_at: parking_lot::Mutex<Option<tokio::time::Instant>>,
}

impl LeaseClock {
    /// Converts a real duration that ends now to the duration that this clock has measured.
    pub(crate) fn measure(&self, elapsed: std::time::Duration) -> std::time::Duration {
        #[cfg(feature = "testing")]
        let elapsed = self.suspended_at.lock().map_or(elapsed, |at| elapsed.saturating_sub(at.elapsed()));
        elapsed
    }

    #[cfg(feature = "testing")]
    pub(crate) fn suspend(&self, is_suspended: bool) {
        *self.suspended_at.lock() = is_suspended.then(tokio::time::Instant::now);
    }
}

#[cfg(feature = "testing")]
mod planted {
    use std::sync::atomic::{AtomicU8, Ordering};

    use super::{Fault, Lapse};

    impl Lapse {
        /// Skips the next command.
        pub(crate) fn skip_next_command(&self) {
            self.comes.store(true, Ordering::SeqCst);
        }

        pub(crate) fn set_delay(&self, delay: std::time::Duration) {
            *self.delay.lock() = delay;
        }

        /// Waits before a batch is applied.
        pub(crate) async fn wait_delay(&self) {
            let delay = *self.delay.lock();
            if !delay.is_zero() {
                tokio::time::sleep(delay).await;
            }
        }

        /// Returns whether to skip this command, and clears the flag.
        pub(crate) fn happens(&self) -> bool {
            self.comes.swap(false, Ordering::SeqCst)
        }
    }

    static PLANTED: AtomicU8 = AtomicU8::new(0);

    /// The test that detects a fault.
    #[derive(Debug, Clone, Copy, PartialEq, Eq)]
    pub enum FaultFinder {
        /// The simulation, within a bounded number of seeds.
        Simulation,
        /// The scenario of this name, in the tests of this crate.
        Scenario(&'static str),
        /// The scenario of this name, in the tests of the leader's tasks.
        LeaderTasks(&'static str),
    }

    impl Fault {
        /// All faults.
        pub const ALL: [Self; 22] = [
            Self::SyncLeftOut,
            Self::AcknowledgedEarly,
            Self::StaleServedAsDefault,
            Self::ReadBeforeApplied,
            Self::ConfirmationLeftOut,
            Self::LeaseWithoutEnd,
            Self::VoteNotSaved,
            Self::AppliedOutOfOrder,
            Self::ResentBlindly,
            Self::LeaseKeptInTransfer,
            Self::SnapshotAheadOfItself,
            Self::SnapshotUnannounced,
            Self::RestoredUnchanged,
            Self::QuorumNotChecked,
            Self::TermNotChecked,
            Self::SessionTimesKept,
            Self::WriteDecidedByLease,
            Self::VoteAfterRestart,
            Self::RollbackAccepted,
            Self::VoteWithoutLog,
            Self::RefillNotVerified,
            Self::LeaderReadsBehind,
        ];

        /// Returns the test that detects this fault.
        pub fn found_by(self) -> FaultFinder {
            match self {
                Self::SyncLeftOut
                | Self::AcknowledgedEarly
                | Self::StaleServedAsDefault
                | Self::ReadBeforeApplied
                | Self::ConfirmationLeftOut
                | Self::AppliedOutOfOrder
                | Self::SnapshotAheadOfItself
                | Self::SnapshotUnannounced
                | Self::WriteDecidedByLease
                | Self::VoteAfterRestart
                | Self::RollbackAccepted
                | Self::VoteWithoutLog
                | Self::RefillNotVerified => FaultFinder::Simulation,
                Self::LeaderReadsBehind => FaultFinder::Scenario("default_read_waits_for_slow_apply_on_leader"),
                Self::VoteNotSaved => FaultFinder::Scenario("vote_survives_restart"),
                Self::ResentBlindly => FaultFinder::Scenario("lost_proposal_response_is_not_retried"),
                Self::LeaseKeptInTransfer => FaultFinder::Scenario("leader_transfer_revokes_lease"),
                Self::LeaseWithoutEnd => FaultFinder::Scenario("isolated_leader_serves_no_stale_default_read"),
                Self::RestoredUnchanged => FaultFinder::Scenario("restore_increases_topic_index"),
                Self::QuorumNotChecked => FaultFinder::Scenario("demotion_that_breaks_quorum_is_rejected"),
                Self::TermNotChecked => FaultFinder::Scenario("lease_command_with_wrong_term_is_rejected"),
                Self::SessionTimesKept => FaultFinder::LeaderTasks("sessions_survive_reelection_of_a_former_leader"),
            }
        }

        /// Injects the fault into this process.
        pub fn plant(self) {
            PLANTED.store(self as u8, Ordering::SeqCst);
        }

        /// Parses a fault from its `Debug` name.
        pub fn from_name(name: &str) -> Option<Self> {
            Self::ALL.into_iter().find(|fault| format!("{fault:?}") == name)
        }

        /// Returns whether this fault is injected.
        pub fn is_planted(self) -> bool {
            PLANTED.load(Ordering::Relaxed) == self as u8
        }
    }
}

#[cfg(feature = "testing")]
pub use planted::FaultFinder;

#[cfg(not(feature = "testing"))]
impl Lapse {
    /// Always returns false outside of tests.
    pub(crate) const fn happens(&self) -> bool {
        false
    }
}

#[cfg(not(feature = "testing"))]
impl Fault {
    /// Always returns false outside of tests.
    pub const fn is_planted(self) -> bool {
        false
    }
}
