//! A draft whose records have been converted for hickory's encoder, so that a cached answer only borrows them.

use std::sync::Arc;

use hickory_proto::ProtoError;
use hickory_proto::rr::{Name, RData, Record};
use tribune_core::dns::{AnswerDraft, AnswerLayout, DraftDependencies, ExtendedDnsError, RecordOwner, ResponseCode};
use tribune_core::instance_rank::{InstanceRank, RankedInstance};

use crate::convert::{to_hickory_record, uncompressed_bytes};

/// Maximum number of omitted instances that the debug log names for one query.
const OUTRANKED_LOGGED_MAX: usize = 16;

/// All candidate records for the answer to one question.
#[derive(Debug)]
pub(crate) struct PreparedAnswer {
    pub(crate) code: ResponseCode,
    pub(crate) extended_error: Option<ExtendedDnsError>,
    pub(crate) is_client_specific: bool,
    pub(crate) has_unusable_registrations: bool,
    /// The best rank in the answer, if it is about instances.
    pub(crate) best_rank: Option<InstanceRank>,
    /// The first of the instances that were omitted in favor of that rank.
    pub(crate) outranked: Vec<RankedInstance>,
    pub(crate) layout: AnswerLayout,
    /// The table that the layout refers to.
    pub(crate) records: Vec<PreparedRecord>,
    /// The size of all records without compression.
    pub(crate) uncompressed_bytes: usize,
    /// Whether there is an SOA record, whose serial number is the time of sending.
    pub(crate) has_soa: bool,
}

#[derive(Debug)]
pub(crate) struct PreparedRecord {
    pub(crate) record: Record,
    pub(crate) uncompressed_bytes: usize,
    is_owned_by_question: bool,
}

impl PreparedAnswer {
    /// Converts a draft. `question` is the queried name in lower case. Fails if hickory rejects a name.
    pub(crate) fn new(draft: &AnswerDraft, question: &Name) -> Result<Self, ProtoError> {
        let (layout, table) = AnswerLayout::of(draft);
        let mut records = Vec::with_capacity(table.len());
        for record in table {
            records.push(PreparedRecord {
                record: to_hickory_record(record, question)?,
                uncompressed_bytes: uncompressed_bytes(record, question),
                is_owned_by_question: record.owner == RecordOwner::Question,
            });
        }
        Ok(Self::with_records(draft, layout, records))
    }

    /// Returns an answer without records.
    pub(crate) fn from_code(code: ResponseCode) -> Arc<Self> {
        let draft = AnswerDraft::empty(code, DraftDependencies::Everything);
        Arc::new(Self::with_records(&draft, AnswerLayout::of(&draft).0, Vec::new()))
    }

    fn with_records(draft: &AnswerDraft, layout: AnswerLayout, records: Vec<PreparedRecord>) -> Self {
        Self {
            code: draft.code,
            extended_error: draft.extended_error,
            is_client_specific: draft.is_client_specific,
            has_unusable_registrations: !draft.unusable.is_empty(),
            best_rank: draft.best_rank(),
            outranked: draft.outranked.iter().take(OUTRANKED_LOGGED_MAX).cloned().collect(),
            layout,
            uncompressed_bytes: records.iter().map(|it| it.uncompressed_bytes).sum(),
            has_soa: records.iter().any(|it| matches!(it.record.data, RData::SOA(_))),
            records,
        }
    }

    /// Returns the approximate memory usage in bytes.
    pub(crate) fn memory_bytes(&self) -> usize {
        let tables = size_of_val(self.records.as_slice()) + size_of_val(self.outranked.as_slice());
        self.layout.memory_bytes() + tables + self.uncompressed_bytes
    }
}

impl PreparedRecord {
    /// Returns a copy with the letter case of `question`, and with the serial number `now`.
    pub(crate) fn adapt(&self, question: &Name, now: u32) -> Record {
        let mut record = self.record.clone();
        if self.is_owned_by_question {
            record.name = question.clone();
        }
        if let RData::SOA(soa) = &mut record.data {
            soa.serial = now;
        }
        record
    }
}
