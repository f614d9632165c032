//! Network coordinates: `/v1/coordinate/…`.

pub use tribune_api::coordinate::{CoordinateBody, CoordinateEntry, DatacenterCoordinates};

use crate::api_query::ApiQuery;
use crate::request::ApiRequest;

/// Lists the coordinates of a datacenter's nodes.
pub fn nodes() -> ApiQuery<Vec<CoordinateEntry>> {
    ApiQuery::new(ApiRequest::get(&["coordinate", "nodes"]))
}

/// Lists the WAN coordinates of the servers of all datacenters. They are not comparable with node coordinates.
pub fn datacenters() -> ApiQuery<Vec<DatacenterCoordinates>> {
    ApiQuery::new(ApiRequest::get(&["coordinate", "datacenters"]))
}
