//! Keeps a forwarded read in step with this datacenter. The destination can watch neither a token that it has not
//! received nor the trust in itself, so a read is sent again when either changes.

use http::{HeaderValue, Response};
use tracing::debug;
use tribune_api::headers;
use tribune_core::federation::IndexOffset;
use tribune_core::{DatacenterName, Index};
use tribune_net::RemoteBody;
use tribune_rpc::ForwardError;
use tribune_rpc::forward::request::ForwardedRequest;

use super::FederationTransport;
use crate::recheck::wait_while;

impl FederationTransport {
    /// Sends a read, and applies the caller's [`IndexOffset`] if it is for discovery.
    pub(super) async fn send_read(
        &self,
        datacenter: &DatacenterName,
        mut forwarded: ForwardedRequest,
    ) -> Result<Response<RemoteBody>, ForwardError> {
        let secret = forwarded.token();
        let is_discovery = forwarded.is_discovery_read();
        let current_offset = || if is_discovery { self.exit.index_offset(&secret) } else { IndexOffset::default() };
        let terms = forwarded.is_blocking().then(|| self.exit.terms(datacenter, &secret));
        let seen = forwarded.query.seen_index();
        let mut offset = current_offset();
        subtract_offset(&mut forwarded, offset);

        if let Some(terms) = terms {
            let are_terms_current = || self.exit.terms(datacenter, &secret) == terms;
            tokio::select! {
                biased;
                sent = Box::pin(self.send_once(datacenter, forwarded.clone())) => {
                    // Read before the check, so that the index never stands for newer rights than the response.
                    offset = current_offset();
                    if are_terms_current() {
                        return Ok(add_offset(sent?, offset));
                    }
                }
                () = wait_while(are_terms_current, || self.exit.next_terms_change(&terms, &secret)) => {}
            }
            debug!(dc = %datacenter, "repeating a blocking query because its token or the trust has changed");
            self.exit.reject_revoked(&terms, &secret)?;
            offset = current_offset();
            forwarded.stop_blocking();
            let mut response = add_offset(Box::pin(self.send_once(datacenter, forwarded)).await?, offset);
            // With other rights, the index there can fall by as much as the offset has risen. Clients would then ignore
            // the response. The next odd index stands for the same one there.
            if let Some(seen) = seen
                && offset != IndexOffset::default()
                && headers::read_index(response.headers()) == Some(seen)
            {
                response.headers_mut().insert(headers::INDEX, HeaderValue::from(seen.0 | 1));
            }
            return Ok(response);
        }
        Ok(add_offset(Box::pin(self.send_once(datacenter, forwarded)).await?, offset))
    }
}

fn subtract_offset(forwarded: &mut ForwardedRequest, offset: IndexOffset) {
    if offset == IndexOffset::default() {
        return;
    }
    match forwarded.query.seen_index().map(|seen| offset.to_source(seen)) {
        Some(Index(0)) => forwarded.stop_blocking(),
        Some(index) => forwarded.query.set("index", &index.0.to_string()),
        None => {}
    }
}

fn add_offset(mut response: Response<RemoteBody>, offset: IndexOffset) -> Response<RemoteBody> {
    if offset != IndexOffset::default()
        && let Some(index) = headers::read_index(response.headers())
    {
        response.headers_mut().insert(headers::INDEX, HeaderValue::from(offset.forwarded_index(index).0));
    }
    response
}
