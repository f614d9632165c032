//! Decides which service questions search other datacenters. The search itself is up to
//! a [`Resolver`](crate::lookup::Resolver).

use super::answer_draft::{AnswerDraft, DraftDependencies};
use super::lookup::DnsLookup;
use super::record::ResponseCode;
use super::subject::DnsSubject;
use super::{DnsResolution, RemoteDnsTarget};
use crate::config_entry::SERVER_SERVICE;
use crate::federation::{SearchScope, ServiceSearch};
use crate::ids::FoldedName;
use crate::model::HealthStatus;
use crate::state::{InstanceView, Topic};

impl DnsLookup<'_> {
    /// Resolves a name without a datacenter. A service fails over within the group that sets `DefaultForFailover`.
    pub(super) fn resolve_with_failover(self, subject: DnsSubject) -> DnsResolution {
        let service = match &subject {
            DnsSubject::Service { name, .. } if !name.eq_ignore_ascii_case(SERVER_SERVICE) => name,
            _ => return self.resolve_locally(subject),
        };

        let state = self.view.state();
        let answer_locally = || {
            let draft = self.answer_subject(&subject);
            let dependencies = draft.dependencies.merge(DraftDependencies::on_topics(state, [Topic::Config]));
            AnswerDraft { dependencies, ..draft }
        };
        let Some(entry) = state.default_failover_group() else { return DnsResolution::Answer(answer_locally()) };
        let unknown = match entry.value.as_sameness_group() {
            Some(group) if group.starts_with_local(&self.zone.datacenter) => answer_locally(),
            // If the group is deleted before the search, the local instances apply, and they have not been read.
            Some(_) | None => AnswerDraft::empty(ResponseCode::ServFail, DraftDependencies::Everything),
        };
        if unknown.code == ResponseCode::NoError && !unknown.is_empty_non_terminal && !self.may_be_outranked(service) {
            return DnsResolution::Answer(unknown);
        }
        self.resolve_by_search(subject, SearchScope::Group(FoldedName::new(&entry.value.name)), unknown)
    }

    /// Returns whether local instances may not end a failover, because this datacenter is drained or their health is
    /// unknown. The [plan](crate::lookup::LookupPlan) then decides.
    pub(super) fn may_be_outranked(self, service: &str) -> bool {
        let is_kept = |it: InstanceView<'_>| it.has_unknown_health(&[]) && it.status() != HealthStatus::Critical;
        self.view.state().federation().is_drained(&self.zone.datacenter) || self.view.instances(service).any(is_kept)
    }

    /// Resolves a service by searching `scope`. Other subjects cannot be searched for, and get the answer `unknown`.
    pub(super) fn resolve_by_search(
        self,
        subject: DnsSubject,
        scope: SearchScope,
        unknown: AnswerDraft,
    ) -> DnsResolution {
        let DnsSubject::Service { name, tag, connect, port } = subject else { return DnsResolution::Answer(unknown) };
        let service = FoldedName::new(&name);
        let only_passing = self.zone.only_passing;
        let target = RemoteDnsTarget::Search(ServiceSearch { scope, service, tag, port, connect, only_passing });
        DnsResolution::AskRemote { target, unknown }
    }

    /// Resolves a subject in the local datacenter. Only a prepared query may still need a remote lookup.
    pub(super) fn resolve_locally(self, subject: DnsSubject) -> DnsResolution {
        let draft = self.answer_subject(&subject);
        let is_absent = draft.code == ResponseCode::NxDomain || draft.is_empty_non_terminal;
        if is_absent && self.needs_execution(&subject) {
            let target = RemoteDnsTarget::Datacenter { datacenter: self.zone.datacenter.clone(), subject };
            return DnsResolution::AskRemote { target, unknown: draft };
        }
        DnsResolution::Answer(draft)
    }
}
