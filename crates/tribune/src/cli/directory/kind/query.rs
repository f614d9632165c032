//! Prepared queries, as the body of `POST /v1/query`. They are known by name, so an update keeps the ID.

use anyhow::ensure;
use serde_json::Value;
use tribune_api::prepared_query::decode_prepared_query;
use tribune_client::Error;
use tribune_client::prepared_query::{self, PreparedQueryJson};

use super::{DecodedObject, take_field, to_entry};
use crate::cli::directory::object::{ObjectContent, ObjectId, ObjectKind, ObjectObstacle, SiteObject, SiteObjects};
use crate::cli::directory::site::ApiSite;

pub(super) fn decode(mut document: Value) -> anyhow::Result<Vec<DecodedObject>> {
    // The server's decoder rejects the placeholder.
    let token = take_field(&mut document, "Token").unwrap_or_default();
    let token = tribune_api::decode::decode_text(token).map_err(|_| anyhow::anyhow!("Token must be a string"))?;
    let has = |field| take_field(&mut document.clone(), field).is_some();
    ensure!(has("Name") || has("Template"), "a prepared query needs a Name");

    let definition = decode_prepared_query(document.to_string().as_bytes())?;
    definition.validate()?;
    let query = PreparedQueryJson { token, ..PreparedQueryJson::from(&definition) };
    ensure!(query.session.is_empty(), "a query that ends with a Session does not belong in a directory");
    Ok(vec![DecodedObject::new(ObjectKind::Query, &query.name, canonical(&query))])
}

pub(super) async fn read(site: &ApiSite) -> Result<SiteObjects, Error> {
    let mut stored = SiteObjects::new();
    for query in site.read(prepared_query::list()).await?.value {
        // Of the queries without a name, only the template for all names is more than an application's own.
        if query.name.is_empty() && query.template.kind.is_empty() {
            continue;
        }
        let mut object = SiteObject::new(canonical(&query), &query.id, query.create_index, query.modify_index);
        if !query.session.is_empty() {
            object.obstacle = Some(ObjectObstacle::Session);
        }
        stored.insert(ObjectId::new(ObjectKind::Query, query.name), object);
    }
    Ok(stored)
}

fn canonical(query: &PreparedQueryJson) -> ObjectContent {
    let mut body = serde_json::json!(PreparedQueryJson { id: String::new(), ..query.clone() });
    if query.service.failover.nearest_n == 0 {
        take_field(&mut body["Service"]["Failover"], "NearestN");
    }
    ObjectContent::of_body(&body)
}

pub(super) async fn write(site: &ApiSite, content: &ObjectContent, stored: Option<&SiteObject>) -> Result<(), Error> {
    let id = stored.map(|stored| stored.api_id.clone()).unwrap_or_default();
    let query = PreparedQueryJson { id, ..to_entry(content)? };
    site.send(|| site.client.put_prepared_query(&query, site.datacenter())).await
}

pub(super) fn references(content: &ObjectContent) -> Vec<ObjectId> {
    let group = content.text("/Service/SamenessGroup");
    // A template's variable is only known at a lookup.
    if group.is_empty() || group.contains("${") {
        return Vec::new();
    }
    vec![ObjectId::new(ObjectKind::Config, format!("sameness-group/{group}"))]
}
