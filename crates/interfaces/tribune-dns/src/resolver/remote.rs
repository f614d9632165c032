//! Answers from the [`Resolver`](tribune_core::lookup::Resolver): other datacenters, searches across datacenters, and
//! executed prepared queries.

use std::net::IpAddr;

use tracing::debug;
use tribune_core::CallError;
use tribune_core::dns::{
    AnswerDraft, DnsQuestion, DnsSubject, DraftDependencies, ExtendedDnsError, RemoteDnsTarget, ResponseCode, Zone,
    draft_from_records,
};
use tribune_core::federation::FederatedRecords;
use tribune_core::lookup::Lookup;

use super::missing_rights::fail_if_unreadable;
use super::{AnswerOrLookup, DeferredLookup, DeferredQuery, DnsQueryScope, DnsResolver, catalog_unavailable};
use crate::cache::DnsCacheSlot;
use crate::config::Config;

/// A question that the local state cannot answer.
pub(super) struct RemoteDnsQuestion {
    pub(super) question: DnsQuestion,
    pub(super) target: RemoteDnsTarget,
    /// The answer if the datacenter or sameness group is unknown.
    pub(super) unknown: AnswerDraft,
}

impl RemoteDnsQuestion {
    /// Returns the answer if the lookup fails: the local instances that a failover may have passed over, or no records
    /// for the name of a datacenter, because the names below it may be cached.
    pub(super) fn last_resort(&self, zone: &Zone) -> Option<AnswerDraft> {
        if let Some(draft) = AnswerDraft::for_parent_name(&self.question, zone) {
            return Some(draft);
        }
        if self.unknown.code != ResponseCode::NoError || self.unknown.is_empty_non_terminal {
            return None;
        }
        debug!("answering with the local instances because the lookup failed");
        let mut draft = self.unknown.clone();
        draft.mark(ExtendedDnsError::NoReachableAuthority);
        Some(draft)
    }

    /// Returns the lookup for a question from `client`, or `None` if the subject has no records.
    fn to_lookup(&self, config: &Config, client: IpAddr) -> Option<Lookup> {
        let mut lookup = self.target.to_lookup(&config.zone, client)?;
        // Local records have no age, so only the server that reads them can tell that they are too stale.
        if matches!(self.target, RemoteDnsTarget::Search(_)) || lookup.scope.is_local(&config.zone.datacenter) {
            lookup.max_stale = config.max_stale;
        }
        Some(lookup)
    }

    fn is_prepared_query(&self) -> bool {
        matches!(self.target, RemoteDnsTarget::Datacenter { subject: DnsSubject::Query(_), .. })
    }
}

impl DnsResolver {
    /// Answers from cached remote records, or returns the required lookup.
    pub(super) fn answer_from_remote(
        &self,
        scope: &DnsQueryScope<'_>,
        slot: DnsCacheSlot<'_>,
        lookup: RemoteDnsQuestion,
    ) -> AnswerOrLookup {
        let config = &*scope.context.config;
        let is_search = matches!(lookup.target, RemoteDnsTarget::Search(_));
        // The authority may not be that of the DNS token, and a search also reads the local catalog.
        let lacks_catalog = is_search && self.sources.has_whole_catalog && scope.context.state.is_none();
        self.count_remote_service(&lookup.target, scope.query.client());
        if !config.may_read_catalog() || lacks_catalog {
            self.count_executed_query(&lookup.target, None, &config.zone, scope.query.client());
            return Ok(catalog_unavailable(config));
        }

        // This runs on the thread that reads queries, so it may use only records that need no wait.
        let wanted = lookup.to_lookup(config, scope.source());
        let cached = wanted.and_then(|wanted| self.sources.remote.cached(&wanted, &config.authority));
        let Some(records) = cached else { return Err(Box::new(DeferredLookup::AskRemote(lookup))) };
        let records = usable_records(records, config);
        self.count_executed_query(&lookup.target, Some(&records), &config.zone, scope.query.client());
        // A prepared query's result also depends on its definition and on the client, which no version covers.
        // Nor does one cover the local names below the queried one.
        let is_cacheable = !lookup.is_prepared_query() && !lookup.unknown.is_empty_non_terminal;
        let cache = slot.cache;
        let key = slot.key.for_other_datacenter();
        if is_cacheable && let Some(prepared) = cache.get_remote(&key, &records) {
            debug!("found the answer in the DNS cache");
            return Ok(prepared);
        }

        self.note_search(&lookup, &records);
        let draft = draft_remote(config, &lookup, &records, scope.source());
        self.finish_draft(scope, draft, |prepared, _| {
            if is_cacheable {
                cache.insert_remote(&key, prepared, &records);
            }
        })
    }

    /// Fetches the remote records and drafts the answer, which is a SERVFAIL if they are unavailable.
    pub(super) async fn query_remote(&self, deferred: &DeferredQuery, lookup: &RemoteDnsQuestion) -> AnswerDraft {
        let config = &*deferred.config;
        if !config.may_read_catalog() {
            debug!("cannot answer because the DNS token has not been resolved");
            return AnswerDraft::unreachable();
        }
        let Some(wanted) = lookup.to_lookup(config, deferred.source) else {
            return lookup.unknown.clone();
        };
        let fetched = self.sources.remote.resolve(&wanted, &config.authority).await;
        self.count_executed_query(&lookup.target, fetched.as_ref().ok(), &config.zone, deferred.peer.ip());
        match fetched {
            Ok(records) => {
                let records = usable_records(records, config);
                self.note_search(lookup, &records);
                draft_remote(config, lookup, &records, deferred.source)
            }
            Err(error @ (CallError::Refused(_) | CallError::Denied(_))) => {
                debug!(reason = error.reason(), "treating the name as unknown because the lookup was refused");
                lookup.unknown.clone()
            }
            // The name may exist, and resolvers would cache an NXDOMAIN.
            Err(error @ (CallError::NotSent(_) | CallError::Unknown(_))) => {
                if let Some(draft) = lookup.last_resort(&config.zone) {
                    return draft;
                }
                debug!(reason = error.reason(), "answering SERVFAIL because the lookup failed");
                if lookup.is_prepared_query() {
                    metrics::counter!("dns.queries_unanswered").increment(1);
                }
                AnswerDraft::unreachable()
            }
        }
    }

    /// Tells a preview which datacenter a search has chosen.
    fn note_search(&self, lookup: &RemoteDnsQuestion, records: &FederatedRecords) {
        if let Some(recorder) = &self.preview
            && matches!(lookup.target, RemoteDnsTarget::Search(_))
            && let Some(part) = records.parts.last()
        {
            recorder.note_source(&lookup.question, &part.datacenter);
        }
    }
}

/// Discards the records that are older than [`Config::max_stale`], and logs what the answer is based on.
fn usable_records(records: FederatedRecords, config: &Config) -> FederatedRecords {
    let age = records.age();
    let records = records.without_expired(config.max_stale);
    if records.age() != age {
        debug!(age = ?age.unwrap_or_default(), "discarded cached records that are older than dns_config.max_stale");
    }
    for part in &records.parts {
        match part.age {
            Some(age) => debug!(dc = %part.datacenter, ?age, "using stale records because they could not be refreshed"),
            None => debug!(dc = %part.datacenter, "using current records"),
        }
    }
    for dc in &records.unreachable {
        if records.parts.iter().all(|part| part.datacenter != *dc) {
            debug!(%dc, "the answer lacks the records of an unreachable datacenter");
        }
    }
    records
}

fn draft_remote(
    config: &Config,
    lookup: &RemoteDnsQuestion,
    records: &FederatedRecords,
    client: IpAddr,
) -> AnswerDraft {
    match draft_from_records(&lookup.question, records, &config.zone, config.translate_wan_addrs, client) {
        // NXDOMAIN would also deny the local names below this one (RFC 8020).
        Some(draft) if draft.code == ResponseCode::NxDomain && lookup.unknown.is_empty_non_terminal => {
            lookup.unknown.clone()
        }
        Some(draft) => fail_if_unreadable(draft, &lookup.question, config, Some(records)),
        None => AnswerDraft::empty(ResponseCode::ServFail, DraftDependencies::Everything),
    }
}
