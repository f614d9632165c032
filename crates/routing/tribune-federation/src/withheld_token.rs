//! What a request carries in place of a token that does not leave its datacenter. Only the exit writes the header and
//! only the gateway reads it: like every internal header, it is stripped from the requests of clients and agents.

use std::sync::Arc;

use http::{HeaderMap, HeaderName, HeaderValue, StatusCode};
use serde::{Deserialize, Serialize};
use tribune_core::acl::DelegatedRules;
use tribune_core::federation::{ClusterId, DatacenterTrust};
use tribune_rpc::ForwardError;

/// Holds a [`WithheldToken`] as JSON.
pub(crate) const WITHHELD_HEADER: HeaderName = HeaderName::from_static("x-tribune-withheld");

/// Maximum size of the header: half of what servers accept for all headers, and about 1,500 rules.
const WITHHELD_BYTES_MAX: usize = 32 << 10;

/// The statement that the caller has a valid token, which its datacenter has not sent.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct WithheldToken {
    /// Whether the sender distrusts the destination. Otherwise the token is local, or the request does without it.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(crate) is_distrusted: bool,
    /// Tells tokens apart in the fair shares of a trusted destination.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) accessor_hash: Option<u64>,
    /// The origin of the ACLs that the rules come from.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) acl_origin: Option<ClusterId>,
    /// Only for a discovery read of a datacenter that is admitted, and so has the policies anyway.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) rules: Option<Arc<DelegatedRules>>,
}

/// The part of a [`WithheldToken`] that is decoded before its request is admitted.
#[derive(Deserialize)]
struct WithheldAccessor {
    accessor_hash: u64,
}

impl WithheldToken {
    /// Returns the hash of the token's accessor if the sender is trusted. Any other could invent a token for each
    /// request, and so displace other datacenters from the budgets that they share.
    pub(crate) fn trusted_accessor_hash(headers: &HeaderMap, sender: DatacenterTrust) -> Option<u64> {
        if sender != DatacenterTrust::Trusted {
            return None;
        }
        let header = headers.get(WITHHELD_HEADER)?;
        let withheld: WithheldAccessor = serde_json::from_slice(header.as_bytes()).ok()?;
        Some(withheld.accessor_hash)
    }

    /// Encodes the header. Fails if the rules are too large.
    pub(crate) fn to_header(&self) -> Result<HeaderValue, ForwardError> {
        // DEL is the only character that JSON allows and a header does not.
        let text = serde_json::to_string(self).map_err(|_| invalid_header())?.replace('\u{7f}', "\\u007f");
        if text.len() > WITHHELD_BYTES_MAX {
            return Err(ForwardError::Denied(format!(
                "Permission denied: the token's identities and links exceed the {WITHHELD_BYTES_MAX} bytes that are \
                 sent to another datacenter; give it a role or a policy instead"
            )));
        }
        HeaderValue::from_bytes(text.as_bytes()).map_err(|_| invalid_header())
    }

    /// Decodes the header of another datacenter.
    pub(crate) fn from_header(value: &HeaderValue) -> Result<Self, ForwardError> {
        if value.len() > WITHHELD_BYTES_MAX {
            return Err(invalid_header());
        }
        serde_json::from_slice(value.as_bytes()).map_err(|_| invalid_header())
    }
}

fn invalid_header() -> ForwardError {
    ForwardError::refused(StatusCode::BAD_REQUEST, "the rules that replace the request's token are invalid")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_trusted_site_gets_a_share_per_token() {
        let withheld =
            WithheldToken { accessor_hash: Some(7), rules: Some(Arc::default()), ..WithheldToken::default() };
        let mut headers = HeaderMap::new();
        headers.insert(WITHHELD_HEADER, withheld.to_header().unwrap());
        let senders = [DatacenterTrust::Trusted, DatacenterTrust::NotAdded, DatacenterTrust::Restricted];
        assert_eq!(senders.map(|sender| WithheldToken::trusted_accessor_hash(&headers, sender)), [Some(7), None, None]);
    }
}
