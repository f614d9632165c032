//! Resolves the host names that a draft refers to and that its state could not resolve.

use std::time::Duration;

use tokio::time::{Instant, timeout_at};
use tribune_core::dns::{
    ALIAS_DEPTH_MAX, AnswerDraft, COPIED_RECORDS_MAX, DnsQuestion, DnsRecord, DnsResolution, DomainName, RecordType,
    Zone, needed_topic, resolve_from_slice, resolve_prepared_query,
};
use tribune_core::{CallError, ReadConsistency};

use super::{DeferredOutcome, DeferredQuery, DnsHandler};
use crate::config::Config;

/// Timeout for resolving a draft's names, short enough that the answer can still be sent in time without them.
const RESOLVE_NAMES_TIMEOUT: Duration = Duration::from_secs(4);

/// Returns a draft's unresolved names that are in the zone, plus the others if recursion is allowed.
pub(super) fn resolvable_names(draft: &AnswerDraft, zone: &Zone, recurses: bool) -> Vec<DomainName> {
    let mut names = draft.external_names();
    names.retain(|name| recurses || zone.contains(name));
    names
}

/// Returns whether a query of this type must fail if `name` cannot be resolved. Stub resolvers treat an alias without
/// an address as "no address", and no other server can resolve a name in the zone.
pub(super) fn is_required(name: &DomainName, kind: RecordType, zone: &Zone) -> bool {
    (kind == RecordType::A || kind == RecordType::AAAA) && zone.contains(name)
}

impl DnsHandler {
    /// Resolves as many of `names` as time permits.
    pub(super) async fn resolve_names(
        &self,
        deferred: &DeferredQuery,
        mut draft: AnswerDraft,
        names: &[DomainName],
        kind: RecordType,
    ) -> DeferredOutcome {
        let until = Instant::now() + RESOLVE_NAMES_TIMEOUT;
        for name in names {
            let resolved = match deferred.config.zone.contains(name) {
                true => timeout_at(until, self.follow_alias(deferred, name.clone())).await.ok().and_then(Result::ok),
                false => timeout_at(
                    until,
                    self.recursors.resolve_addresses(&deferred.config, deferred.peer.ip(), name, kind),
                )
                .await
                .ok(),
            };
            if resolved.is_none() && is_required(name, kind, &deferred.config.zone) {
                return DeferredOutcome::Failed;
            }
            draft.add_external_records(name, &resolved.unwrap_or_default());
        }
        DeferredOutcome::Draft(draft)
    }

    /// Returns the aliases and addresses behind a name in the zone, within the limits of a lookup in one state.
    async fn follow_alias(&self, deferred: &DeferredQuery, name: DomainName) -> Result<Vec<DnsRecord>, CallError> {
        let (mut records, mut next) = (Vec::new(), Some(name));
        for _ in 0..ALIAS_DEPTH_MAX {
            let Some(name) = next else { break };
            let question = DnsQuestion { name, record_type: RecordType::ANY };
            let Some(mut draft) = self.draft_in_zone(deferred, &question).await? else { break };
            draft.choose_set(0);
            next = resolvable_names(&draft, &deferred.config.zone, false).pop();
            // The records get the TTL of the alias when they are added to its draft.
            records.extend(draft.into_alias_records(&question.name, 0));
        }
        records.truncate(COPIED_RECORDS_MAX);
        Ok(records)
    }

    /// Drafts the answer to a question about the zone, from whichever datacenter has the records.
    async fn draft_in_zone(
        &self,
        deferred: &DeferredQuery,
        question: &DnsQuestion,
    ) -> Result<Option<AnswerDraft>, CallError> {
        let Config { zone, authority, .. } = &*deferred.config;
        let state = match needed_topic(question, zone) {
            Some(topic) => self.sources.catalog.read(&topic, ReadConsistency::Stale, authority).await?,
            None => self.empty_state.clone(),
        };
        let from_state = || resolve_from_slice(question, state.view(authority), zone);
        match resolve_prepared_query(question, zone).unwrap_or_else(from_state) {
            DnsResolution::Answer(draft) => Ok(Some(draft)),
            DnsResolution::AskDatacenter { datacenter, subject, .. } => {
                match self.ask_datacenter(deferred, question, &datacenter, &subject).await {
                    // The datacenter is unknown.
                    Err(CallError::Refused(_)) => Ok(None),
                    result => result,
                }
            }
            DnsResolution::UnknownAddress(_) | DnsResolution::OutsideZone | DnsResolution::NotImplemented => Ok(None),
        }
    }
}
