//! What the DNS token may not read: the SERVFAIL for a token that sees nothing, and the debug events that explain
//! other answers. Both need only the question and the token's rules, so they also work on a client agent, whose servers
//! do the filtering.
//!
//! A token that sees some names gets NXDOMAIN for the others. That is how operators keep a service out of DNS, and a
//! resolver with a search list needs it for every foreign name.

use tracing::debug;
use tribune_core::acl::{Access, DefaultPolicy, Resource};
use tribune_core::dns::{
    AnswerDraft, DnsQuestion, DnsResolution, ResponseCode, needed_topic, resolve_from_slice, subject_topic,
};
use tribune_core::federation::FederatedRecords;
use tribune_core::{Authority, Topic};

use super::{DnsQueryScope, DnsResolver};
use crate::config::Config;

impl DnsResolver {
    /// Logs the rule that the DNS token lacks in this datacenter for a complete answer, if any.
    pub(super) fn log_missing_rights(&self, scope: &DnsQueryScope<'_>) {
        let caller = scope.context.config.known_authority();
        let Authority::Token(token) = caller else { return };
        let rights = &token.rights;
        match self.queried_topic(scope) {
            Some(Topic::Node(node)) if !rights.may_allow_any_spelling(Resource::Node, &node, Access::Read) => {
                debug!(%caller, needs = "node:read", on = %node, "ACLs hide this name from the DNS token");
            }
            Some(Topic::Service(service)) => {
                if !rights.may_allow_any_spelling(Resource::Service, &service, Access::Read) {
                    debug!(%caller, needs = "service:read", on = %service, "ACLs hide this name from the DNS token");
                } else if rights.default_policy() == DefaultPolicy::Deny && !rights.grants_reading_all(Resource::Node) {
                    debug!(%caller, needs = "node:read", "ACLs hide any instance whose node the DNS token may not read");
                }
            }
            _ => {}
        }
    }

    /// Returns the service or node that a query names, in whichever datacenter.
    fn queried_topic(&self, scope: &DnsQueryScope<'_>) -> Option<Topic> {
        let zone = &scope.context.config.zone;
        let question = scope.query.to_question()?;
        match resolve_from_slice(&question, self.empty_state.view(&Authority::Anonymous), zone) {
            DnsResolution::AskRemote { target, .. } => target.to_lookup(zone, scope.source())?.subject.topic(None),
            _ => needed_topic(&question, zone),
        }
    }
}

/// Returns `draft`, or SERVFAIL if it denies a name although no name of its kind could have been seen. `records` are
/// those of the lookup that it was drafted from, if any. Other rules than the local ones may apply to them.
pub(super) fn fail_if_unreadable(
    draft: AnswerDraft,
    question: &DnsQuestion,
    config: &Config,
    records: Option<&FederatedRecords>,
) -> AnswerDraft {
    if draft.code != ResponseCode::NxDomain {
        return draft;
    }
    let Some(topic) = subject_topic(question, &config.zone) else { return draft };
    let is_unreadable = match records {
        Some(records) if !records.parts.is_empty() => records.hides_all_like(&topic),
        _ => config.known_authority().sees_none_like(&topic),
    };
    if !is_unreadable {
        return draft;
    }
    debug!("answering SERVFAIL because the DNS token may read no name of this kind");
    draft.without_denial()
}
