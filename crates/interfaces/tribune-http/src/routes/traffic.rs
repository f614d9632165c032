//! Handler for `/v1/tribune/traffic`: the wanted and the effective shares of traffic rules. The rules themselves are
//! configuration entries.

use axum::Router;
use axum::response::Response;
use tribune_api::json;
use tribune_api::traffic::TrafficRuleBody;
use tribune_core::acl::{Access, Resource};
use tribune_core::state::View;
use tribune_core::{FoldedName, Topic};

use crate::error::Error;
use crate::extract::Guarded;
use crate::read::cacheable_query::CacheableQuery;
use crate::read::datacenter_read::DatacenterRead;
use crate::routing::get;
use crate::server_context::ServerContext;

pub(crate) fn routes() -> Router<Guarded<ServerContext>> {
    Router::new().route("/v1/tribune/traffic", get(list_rules))
}

/// Lists all rules, or with `?service` at most one.
async fn list_rules(read: DatacenterRead) -> Result<Response, Error> {
    let service = read.query.get_non_empty("service").map(str::to_owned);
    // With the service as its subject, the request would count as a lookup by one of its clients.
    let mut query = CacheableQuery::new("/v1/tribune/traffic", service.as_deref().unwrap_or_default(), Topic::Traffic);
    let mut instances = Topic::Catalog;
    if let Some(name) = &service {
        query = query.needing(Resource::Service, name, Access::Read);
        instances = Topic::Service(FoldedName::new(name));
    }
    query.topics.add_topic(instances.clone());
    query.covered_by = Some(instances);
    let only_passing = read.query.parse_switch("passing")?;
    if only_passing {
        query.add_parameter("passing", "");
    }

    let datacenter = read.dc.config.name.clone();
    let render = move |view: View<'_>, layout| {
        let datacenter = datacenter.as_str();
        let rules = match &service {
            Some(name) => Vec::from_iter(TrafficRuleBody::of_service(view, datacenter, name, only_passing)),
            None => TrafficRuleBody::list(view, datacenter, only_passing),
        };
        json::list_to_vec(rules, layout)
    };
    read.respond(query, render).await
}
