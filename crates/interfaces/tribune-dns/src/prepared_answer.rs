//! A draft whose records have been encoded, so that a cached answer only selects and copies them.

use std::sync::Arc;

use hickory_proto::ProtoError;
use tribune_core::dns::{AnswerDraft, AnswerLayout, DraftDependencies, ExtendedDnsError, ResponseCode};
use tribune_core::instance_rank::{InstanceRank, RankedInstance};

use crate::encoded_records::EncodedRecords;

/// Maximum number of omitted instances that the debug log names for one query.
const OUTRANKED_LOGGED_MAX: usize = 16;

/// All candidate records for the answer to one question.
#[derive(Debug)]
pub(crate) struct PreparedAnswer {
    pub(crate) code: ResponseCode,
    pub(crate) extended_error: Option<ExtendedDnsError>,
    pub(crate) is_client_specific: bool,
    pub(crate) has_unusable_registrations: bool,
    /// Whether a traffic rule decides about its records.
    pub(crate) is_steered: bool,
    /// The best rank in the answer, if it is about instances.
    pub(crate) best_rank: Option<InstanceRank>,
    /// The first of the instances that were omitted in favor of that rank.
    pub(crate) outranked: Vec<RankedInstance>,
    pub(crate) layout: AnswerLayout,
    /// The table that the layout refers to.
    pub(crate) records: EncodedRecords,
}

impl PreparedAnswer {
    /// Encodes a draft for the name `question` in wire format. Fails if hickory rejects a name.
    pub(crate) fn new(draft: &AnswerDraft, question: &[u8]) -> Result<Self, ProtoError> {
        let (layout, table) = AnswerLayout::of(draft);
        Ok(Self::with_records(draft, layout, EncodedRecords::new(&table, question)?))
    }

    /// Returns an answer without records.
    pub(crate) fn from_code(code: ResponseCode) -> Arc<Self> {
        let draft = AnswerDraft::empty(code, DraftDependencies::Everything);
        Arc::new(Self::with_records(&draft, AnswerLayout::of(&draft).0, EncodedRecords::default()))
    }

    fn with_records(draft: &AnswerDraft, layout: AnswerLayout, records: EncodedRecords) -> Self {
        Self {
            code: draft.code,
            extended_error: draft.extended_error,
            is_client_specific: draft.is_client_specific,
            has_unusable_registrations: !draft.unusable.is_empty(),
            is_steered: draft.is_steered(),
            best_rank: draft.best_rank(),
            outranked: draft.outranked.iter().take(OUTRANKED_LOGGED_MAX).cloned().collect(),
            layout,
            records,
        }
    }

    /// Returns the approximate memory usage in bytes.
    pub(crate) fn memory_bytes(&self) -> usize {
        self.layout.memory_bytes() + self.records.memory_bytes() + size_of_val(self.outranked.as_slice())
    }
}
