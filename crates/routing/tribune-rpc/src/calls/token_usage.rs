//! The request of `/rpc/token-usage`. It carries no token, so that listing tokens sends no secret to other datacenters.

use serde::{Deserialize, Serialize};
use tribune_api::acl::{SiteUsage, UsageQuery};

use super::{CallRequest, NodeCall};

/// Asks another datacenter about the use of global tokens.
#[derive(Debug, Serialize, Deserialize)]
pub struct TokenUsageRequest {
    /// What to report.
    pub query: UsageQuery,
}

impl CallRequest for TokenUsageRequest {
    const CALL: NodeCall = NodeCall::TokenUsage;
    type Reply = SiteUsage;
}
