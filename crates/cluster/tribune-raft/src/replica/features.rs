//! Feature level gating, which keeps commands out of the log until every server can decode them.

use std::sync::Arc;

use arc_swap::ArcSwapOption;
use tribune_core::{Command, CommonFeatureLevel, FeatureLevel};

use super::Replica;
use super::propose::{ProposeAttempt, WritePermit};
use crate::error::Error;
use crate::types::LogProposal;

/// The feature level that all servers support, and the term in which this leader determined it.
pub(super) type CommonFeatures = ArcSwapOption<(u64, CommonFeatureLevel)>;

impl Replica {
    /// Sets the feature level that all servers support, for the leader of `term`. Until it is set, the leader rejects
    /// commands that some servers might not support.
    pub fn set_common_features(&self, term: u64, common: CommonFeatureLevel) {
        self.0.features.store(Some(Arc::new((term, common))));
    }

    /// Returns the feature level entry that must precede this proposal, if any. Older servers then stop at that entry
    /// with a clear message, instead of at the first entry that they cannot decode.
    pub(super) fn raise_for(
        &self,
        proposal: &LogProposal,
    ) -> Result<Option<(LogProposal, WritePermit)>, ProposeAttempt> {
        // A restore raises the level to that of its state before its first step.
        let LogProposal::Command(command, _) = proposal else { return Ok(None) };
        let needed = command.feature_level();
        if needed == FeatureLevel::FIRST || needed <= self.state().feature_level() {
            return Ok(None);
        }

        let known = self.0.features.load_full().filter(|known| self.leads_in(known.0));
        let Some((_, common)) = known.as_deref() else { return Err(ProposeAttempt::NotLeader) };
        if common.level < needed {
            let held_back_by = common.held_back_by.join(", ");
            return Err(ProposeAttempt::Failed(Error::NotUnderstood { needed, held_back_by }));
        }
        if matches!(**command, Command::RaiseFeatureLevel(_)) {
            return Ok(None);
        }

        let raise = LogProposal::Command(Arc::new(Command::RaiseFeatureLevel(needed)), None);
        let permit = self.acquire_permit(&raise, None).map_err(ProposeAttempt::Failed)?;
        Ok(Some((raise, permit)))
    }
}
