//! The answer that a query would get, for display.
//!
//! A preview passes through the handler that answers clients, and stops before records are selected for one message.
//! It has a resolver of its own, so it takes none of their permits, and is neither logged nor counted as their query.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;

use futures::future::BoxFuture;
use hickory_proto::op::{Message, Query};
use hickory_server::net::xfer::Protocol;
use hickory_server::server::Request;
use parking_lot::Mutex;
use tribune_core::dns::{AnswerDraft, DnsQuestion, DraftDependencies, subject_topic};
use tribune_core::{DatacenterName, FoldedName, Topic};

use crate::cache::PREVIEW_BYTES_MAX;
use crate::config::LiveDnsConfig;
use crate::convert::to_hickory_name;
use crate::handler::DnsHandler;
use crate::resolver::{DnsAnswer, DnsResolver};
use crate::source::DnsSources;

/// What a client on the agent's host would get for a question.
#[derive(Debug)]
pub struct DnsPreview {
    /// The response code and all records, as far as the DNS token may read them.
    pub draft: AnswerDraft,
    /// The service that the name stands for, if any.
    pub service: Option<FoldedName>,
    /// The datacenter that a search of several has chosen, which may be the local one.
    pub source: Option<DatacenterName>,
}

/// Keeps what the resolver finds on its way to the answer for one question.
pub(crate) struct PreviewRecorder {
    question: DnsQuestion,
    draft: Mutex<Option<AnswerDraft>>,
    source: Mutex<Option<DatacenterName>>,
}

impl DnsPreview {
    /// Resolves a question without recursion. Returns `None` if another server answers instead of this one.
    pub fn resolve(
        sources: DnsSources,
        config: LiveDnsConfig,
        question: DnsQuestion,
    ) -> BoxFuture<'static, Option<Self>> {
        Box::pin(async move {
            let request = to_request(&question)?;
            let recorder = Arc::new(PreviewRecorder { question, draft: Mutex::default(), source: Mutex::default() });
            let mut resolver = DnsResolver::new(sources, config, Vec::new());
            resolver.preview = Some(recorder.clone());
            let mut context = resolver.context();
            let handler = DnsHandler::new(Arc::new(resolver), PREVIEW_BYTES_MAX);
            let DnsAnswer::Prepared(answer) = handler.find_answer(&request, &mut context).await else { return None };

            // Some failures have no draft, and others replace theirs.
            let draft = recorder.draft.lock().take().filter(|draft| draft.code == answer.code);
            let draft = draft.unwrap_or_else(|| AnswerDraft::empty(answer.code, DraftDependencies::Everything));
            let service = match subject_topic(&recorder.question, &context.config.zone) {
                Some(Topic::Service(name)) => Some(name),
                _ => None,
            };
            let source = recorder.source.lock().take();
            Some(Self { draft, service, source })
        })
    }
}

impl PreviewRecorder {
    pub(crate) fn note_draft(&self, draft: &AnswerDraft) {
        *self.draft.lock() = Some(draft.clone());
    }

    /// Ignores the searches for the host names in the answer.
    pub(crate) fn note_source(&self, question: &DnsQuestion, datacenter: &DatacenterName) {
        if *question == self.question {
            *self.source.lock() = Some(datacenter.clone());
        }
    }
}

fn to_request(question: &DnsQuestion) -> Option<Request> {
    let mut message = Message::query();
    message.add_query(Query::query(to_hickory_name(&question.name).ok()?, question.record_type.0.into()));
    Request::from_bytes(message.to_vec().ok()?, SocketAddr::from((Ipv4Addr::LOCALHOST, 0)), Protocol::Tcp).ok()
}
