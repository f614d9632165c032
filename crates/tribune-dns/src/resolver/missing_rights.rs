//! The debug events that explain what the DNS token may not read. They need only the question and the token's rules,
//! so a client agent can log them for a cached answer, although its servers do the filtering.

use tracing::debug;
use tribune_core::acl::{Access, DefaultPolicy, Resource};
use tribune_core::dns::{DnsResolution, needed_topic, resolve_from_slice};
use tribune_core::{Authority, Topic};

use super::{DnsQueryScope, DnsResolver};

impl DnsResolver {
    /// Logs the rule that the DNS token lacks in this datacenter for a complete answer, if any.
    pub(super) fn log_missing_rights(&self, scope: &DnsQueryScope<'_>) {
        let config = &scope.context.config;
        let caller = config.resolved_authority.as_ref().unwrap_or(&config.authority);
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
