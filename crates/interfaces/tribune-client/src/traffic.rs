//! The effect of traffic rules: `/v1/tribune/traffic`. A rule is set and removed as a [configuration
//! entry](crate::config_entry).

pub use tribune_api::traffic::{TagEffect, TagShareBody, TrafficRuleBody};

use crate::api_query::ApiQuery;
use crate::request::ApiRequest;

/// Lists the rule of one service, if it has one, or else all rules that the token may read.
pub fn rules(service: Option<&str>) -> ApiQuery<Vec<TrafficRuleBody>> {
    ApiQuery::new(ApiRequest::get(&["tribune", "traffic"]).with_optional("service", service))
}
