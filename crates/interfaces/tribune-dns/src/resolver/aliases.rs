//! Resolves the host names that a draft refers to and that its state could not resolve.

use std::time::Duration;

use tokio::time::{Instant, timeout_at};
use tracing::debug;
use tribune_core::dns::{
    ALIAS_DEPTH_MAX, AnswerDraft, COPIED_RECORDS_MAX, DnsQuestion, DnsRecord, DnsResolution, DomainName,
    ExtendedDnsError, RecordType, ResponseCode, Zone, needed_topic, resolve_from_slice, resolve_prepared_query,
};

use super::remote::RemoteDnsQuestion;
use super::{DeferredOutcome, DeferredQuery, DnsResolver};
use crate::config::Config;
use crate::recursors::AddressNeed;

/// Timeout for resolving a draft's names, short enough that the answer can still be sent in time without them.
const RESOLVE_NAMES_TIMEOUT: Duration = Duration::from_secs(4);
/// The same timeout for SRV answers, in which addresses are optional. One instance's host name must not delay the
/// others until a client retries, which HAProxy does after a second.
const RESOLVE_TARGETS_TIMEOUT: Duration = Duration::from_millis(500);

/// Returns a draft's unresolved names that are in the zone, plus the others if recursion is allowed.
pub(super) fn resolvable_names(draft: &AnswerDraft, zone: &Zone, recurses: bool) -> Vec<DomainName> {
    let mut names = draft.external_names();
    names.retain(|name| recurses || zone.contains(name));
    names
}

/// Returns whether a query of this type must fail if a name cannot be resolved. Stub resolvers treat an alias without
/// an address as "no address", and cache that.
pub(super) fn requires_addresses(kind: RecordType) -> bool {
    kind == RecordType::A || kind == RecordType::AAAA
}

/// The records behind an alias in the zone, and the marks of the answers that they came from.
#[derive(Default)]
struct FollowedAlias {
    records: Vec<DnsRecord>,
    marks: Vec<ExtendedDnsError>,
    /// The name outside the zone at which the aliases end.
    outside: Option<DomainName>,
}

impl DnsResolver {
    /// Resolves as many of `names` as time permits.
    pub(super) async fn resolve_names(
        &self,
        deferred: &DeferredQuery,
        mut draft: AnswerDraft,
        names: &[DomainName],
        kind: RecordType,
    ) -> DeferredOutcome {
        let limit = if kind == RecordType::SRV { RESOLVE_TARGETS_TIMEOUT } else { RESOLVE_NAMES_TIMEOUT };
        let until = Instant::now() + limit;
        for name in names {
            if !deferred.config.zone.contains(name) {
                let Some(found) = self.query_recursors(deferred, name, kind, until).await else {
                    return DeferredOutcome::Failed;
                };
                draft.add_external_records(name, &found);
                continue;
            }

            let mut followed = match timeout_at(until, self.follow_alias(deferred, name.clone())).await {
                Ok(Some(followed)) => followed,
                _ if requires_addresses(kind) => return DeferredOutcome::Failed,
                _ => FollowedAlias { marks: vec![ExtendedDnsError::NoReachableAuthority], ..FollowedAlias::default() },
            };
            if deferred.recurses
                && let Some(outside) = followed.outside
            {
                let Some(found) = self.query_recursors(deferred, &outside, kind, until).await else {
                    return DeferredOutcome::Failed;
                };
                followed.records.extend(found);
            }

            draft.add_external_records(name, &followed.records);
            for mark in followed.marks {
                draft.mark(mark);
            }
        }
        DeferredOutcome::Draft(Box::new(draft))
    }

    /// Returns the records of a name outside the zone for a question of type `kind`. Returns `None` if that question
    /// requires them and they are unknown.
    async fn query_recursors(
        &self,
        deferred: &DeferredQuery,
        name: &DomainName,
        kind: RecordType,
        until: Instant,
    ) -> Option<Vec<DnsRecord>> {
        let resolve = |kind: RecordType, need: AddressNeed| async move {
            let resolving = self.recursors.resolve_addresses(&deferred.config, deferred.peer.ip(), name, kind, need);
            timeout_at(until, resolving).await.ok().flatten()
        };
        if requires_addresses(kind) {
            let found = resolve(kind, AddressNeed::Required).await;
            if found.is_none() {
                debug!("answering SERVFAIL because no recursor has resolved a host name in the answer");
                metrics::counter!("dns.recursion_failed").increment(1);
            }
            return found;
        }

        let mut records = Vec::new();
        for kind in [RecordType::A, RecordType::AAAA] {
            for record in resolve(kind, AddressNeed::Optional).await.unwrap_or_default() {
                // Both answers have the aliases.
                if !records.contains(&record) {
                    records.push(record);
                }
            }
        }
        Some(records)
    }

    /// Returns the aliases and addresses behind a name in the zone, within the limits of a lookup in one state.
    /// Returns `None` if they are unknown because a lookup failed.
    async fn follow_alias(&self, deferred: &DeferredQuery, name: DomainName) -> Option<FollowedAlias> {
        let mut followed = FollowedAlias::default();
        let mut next = Some(name);
        for _ in 0..ALIAS_DEPTH_MAX {
            let Some(name) = next else { break };
            let question = DnsQuestion { name, record_type: RecordType::ANY };
            let mut draft =
                self.draft_in_zone(deferred, &question).await.filter(|it| it.code != ResponseCode::ServFail)?;
            followed.marks.extend(draft.extended_error);
            draft.choose_for_alias(rand::random());
            let zone = &deferred.config.zone;
            next = resolvable_names(&draft, zone, false).pop();
            followed.outside = draft.unresolved_alias_target().filter(|name| !zone.contains(name));
            // Only the draft of a node keeps this TTL. Others apply their own.
            followed.records.extend(draft.into_alias_records(&question.name, zone.node_ttl));
        }
        followed.records.truncate(COPIED_RECORDS_MAX);
        Some(followed)
    }

    /// Drafts the answer to a question about the zone, from whichever datacenter has the records. Returns `None` if
    /// the local servers are unreachable.
    async fn draft_in_zone(&self, deferred: &DeferredQuery, question: &DnsQuestion) -> Option<AnswerDraft> {
        let Config { zone, authority, .. } = &*deferred.config;
        self.count_question(question, zone, deferred.peer.ip());
        let state = match needed_topic(question, zone) {
            Some(topic) => self.read_state(&topic, &deferred.config).await?,
            None => self.empty_state.clone(),
        };
        let from_state = || resolve_from_slice(question, state.view(authority), zone);
        match resolve_prepared_query(question, zone).unwrap_or_else(from_state) {
            DnsResolution::Answer(draft) | DnsResolution::UnknownAddress(draft) => Some(draft),
            DnsResolution::AskRemote { target, unknown } => {
                let lookup = RemoteDnsQuestion { question: question.clone(), target, unknown };
                Some(self.query_remote(deferred, &lookup).await)
            }
            // Neither applies to an ANY question about the zone.
            DnsResolution::OutsideZone | DnsResolution::NotImplemented => None,
        }
    }
}
