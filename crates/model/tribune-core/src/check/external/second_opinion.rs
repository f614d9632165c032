//! What the other servers say about a target whose probe has failed on the leader, which a firewall may not admit.
//!
//! After a failure, all servers probe the target at the same time, and the best result counts. An instance leaves service
//! only after such a probe has failed. Each server reads the definition from its own state and applies its own networks,
//! so a request carries no target and no secret.

use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::monitored::MonitoredCheck;
use super::{ExternalCheckRules, ExternalProbe, ProbeContact, ProbeLane, is_external_node};
use crate::authority::Authority;
use crate::check::ProbeObservation;
use crate::ids::{FoldedName, Index};
use crate::model::HealthStatus;
use crate::state::State;
use crate::time::Timestamp;

/// How long a failure waits for a server that cannot be asked, if this leader does not reach the target itself. That
/// server may be the only one that does, and restarting it is the most common cause of an election.
const ABSENT_SERVER_WAIT: Duration = Duration::from_secs(30);

/// The leader's request that another server probe a check.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct SecondOpinionRequest {
    node: FoldedName,
    check: FoldedName,
    /// The check's index in the leader's state. A server that is behind it may have another definition.
    index: Index,
    lane: ProbeLane,
}

/// Another server's response to a [`SecondOpinionRequest`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum SecondOpinion {
    /// It cannot be asked now, or does not have the definition yet.
    Absent,
    /// The target does not answer it, or it may not probe the target.
    Abstained,
    /// The target has answered it, if only with a refusal.
    Answered {
        /// The status according to its probe.
        status: HealthStatus,
        /// The output of its probe.
        output: String,
    },
}

/// What a leader knows about its own access to a target.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum TargetAccess {
    /// No probe has passed in this term.
    Unknown,
    /// The last probe that passed was its own.
    Direct,
    /// The last probe that passed was that of another server.
    ThroughOthers,
}

/// Follows the probes of one check, and decides when a failure is more than the leader's own.
#[derive(Debug)]
pub(super) struct FailureConfirmation {
    access: TargetAccess,
    /// When the present run of failures on all servers that were asked began.
    failing_since: Option<Timestamp>,
    is_confirmed: bool,
}

impl SecondOpinionRequest {
    /// Returns the probe that this server should run, or else its response.
    pub fn probe(&self, state: &State, rules: ExternalCheckRules) -> Result<ExternalProbe, SecondOpinion> {
        if !rules.is_enabled {
            return Err(SecondOpinion::Abstained);
        }
        if !state.has_reached(self.index) {
            return Err(SecondOpinion::Absent);
        }
        let node = state.view(&Authority::Unrestricted).node(self.node.as_str());
        let stored = node.and_then(|node| node.check(self.check.as_str()));
        let Some(stored) = stored.filter(|stored| is_external_node(&stored.node.value)) else {
            return Err(SecondOpinion::Abstained);
        };
        let never = Timestamp::default();
        let check = MonitoredCheck::new(stored, rules, never).ok_or(SecondOpinion::Abstained)?;
        Ok(ExternalProbe { lane: self.lane, ..check.probe(&(self.node.clone(), self.check.clone()), never) })
    }
}

impl ExternalProbe {
    /// Returns the request with which another server runs the same probe.
    pub fn second_opinion_request(&self) -> SecondOpinionRequest {
        let (node, check) = self.key.clone();
        SecondOpinionRequest { node, check, index: self.index, lane: self.lane }
    }
}

impl SecondOpinion {
    /// Describes the result of a server's probe. Silence says nothing, even if it passes a UDP check.
    pub fn of_probe(seen: &ProbeObservation, contact: ProbeContact) -> Self {
        if contact == ProbeContact::Answered {
            Self::Answered { status: seen.status, output: seen.output.to_string() }
        } else {
            Self::Abstained
        }
    }
}

impl FailureConfirmation {
    pub(super) fn new() -> Self {
        Self { access: TargetAccess::Unknown, failing_since: None, is_confirmed: false }
    }

    /// Returns the result that counts: the leader's own, unless that is a failure and another server has a better one.
    /// `opinions` is `None` if the other servers were not asked.
    pub(super) fn weigh(
        &mut self,
        own: ProbeObservation,
        contact: ProbeContact,
        opinions: Option<&[SecondOpinion]>,
        now: Timestamp,
    ) -> (ProbeObservation, ProbeContact) {
        if own.status != HealthStatus::Critical {
            *self = Self { access: TargetAccess::Direct, ..Self::new() };
            return (own, contact);
        }

        let best = best_answer(opinions.unwrap_or_default(), own.took);
        if let Some(best) = &best
            && best.status != HealthStatus::Critical
        {
            *self = Self { access: TargetAccess::ThroughOthers, ..Self::new() };
            return (best.clone(), ProbeContact::Answered);
        }

        let failing_since = *self.failing_since.get_or_insert(now);
        if let Some(opinions) = opinions {
            let may_be_blocked = self.access != TargetAccess::Direct && opinions.contains(&SecondOpinion::Absent);
            self.is_confirmed = !may_be_blocked || now.duration_since(failing_since) >= ABSENT_SERVER_WAIT;
        }
        match best {
            // A refusal or a bad response shows that the target has failed, which silence does not.
            Some(best) if contact == ProbeContact::Silent => (best, ProbeContact::Answered),
            Some(_) | None => (own, contact),
        }
    }

    /// Returns whether the next probe should run on all servers.
    pub(super) fn needs_opinions(&self) -> bool {
        self.failing_since.is_some() || self.access == TargetAccess::ThroughOthers
    }

    /// Returns whether the last probe has failed, and no other server is known or expected to do better.
    pub(super) fn is_confirmed(&self) -> bool {
        self.is_confirmed
    }

    /// Returns whether the last probe has passed only on another server.
    pub(super) fn is_blocked(&self) -> bool {
        self.access == TargetAccess::ThroughOthers && self.failing_since.is_none()
    }
}

fn best_answer(opinions: &[SecondOpinion], took: Duration) -> Option<ProbeObservation> {
    let answers = opinions.iter().filter_map(|opinion| match opinion {
        SecondOpinion::Answered { status, output } => Some((*status, output)),
        SecondOpinion::Absent | SecondOpinion::Abstained => None,
    });
    answers.min().map(|(status, output)| ProbeObservation { status, output: Arc::from(output.as_str()), took })
}
