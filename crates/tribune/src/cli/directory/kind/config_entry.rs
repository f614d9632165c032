//! Configuration entries of every kind that servers store, as `config write` takes them. Their name is `KIND/NAME`.

use futures::future::try_join_all;
use serde_json::Value;
use tribune_api::config_entry::{ConfigEntryDocument, ConfigEntryJson, STORED_KINDS};
use tribune_client::acl::AccessCheck;
use tribune_client::{Error, config_entry};
use tribune_core::{Index, Versioned};

use super::DecodedObject;
use crate::cli::directory::object::{ObjectContent, ObjectId, ObjectKind, ObjectSelection, SiteObject, SiteObjects};
use crate::cli::directory::site::{ApiSite, require_applied};

pub(super) fn decode(document: Value) -> anyhow::Result<Vec<DecodedObject>> {
    let entry = ConfigEntryDocument::from_body(document.to_string().as_bytes())?.into_entry()?;
    let entry = Versioned { value: entry, created: Index(0), modified: Index(0) };
    let content = ObjectContent::of_body(&ConfigEntryJson::from(&entry));
    Ok(vec![DecodedObject { id: id_of(&content), content }])
}

fn id_of(content: &ObjectContent) -> ObjectId {
    ObjectId::new(ObjectKind::Config, format!("{}/{}", content.text("/Kind"), content.text("/Name")))
}

pub(super) async fn read(site: &ApiSite, selection: &ObjectSelection) -> Result<SiteObjects, Error> {
    let lists = try_join_all(STORED_KINDS.map(|kind| list_entries(site, kind.as_str(), selection))).await?;
    let mut stored = SiteObjects::new();
    for entry in lists.into_iter().flatten() {
        let index = |field: &str| entry[field].as_u64().unwrap_or_default();
        let object = SiteObject::new(ObjectContent::of_body(&entry), "", index("CreateIndex"), index("ModifyIndex"));
        stored.insert(id_of(&object.content), object);
    }
    Ok(stored)
}

async fn list_entries(site: &ApiSite, kind: &str, selection: &ObjectSelection) -> Result<Vec<Value>, Error> {
    match site.read(config_entry::list(kind).raw()).await {
        Ok(response) => serde_json::from_str(response.value.get())
            .map_err(|error| Error::Malformed { address: site.name.clone(), reason: error.to_string() }),
        // Servers of version 0.1 do not know every kind, and so have no such entry.
        Err(Error::Refused { status: 400, .. }) => {
            if selection.names(ObjectKind::Config).iter().any(|name| split_name(name).0 == kind) {
                let message = format!("its servers do not know the kind {kind}; upgrade them first");
                return Err(Error::Refused { status: 400, message });
            }
            Ok(Vec::new())
        }
        Err(error) => Err(error),
    }
}

pub(super) async fn write(site: &ApiSite, content: &ObjectContent, stored: Option<&SiteObject>) -> Result<(), Error> {
    let index = stored.map_or(0, |stored| stored.modify_index);
    require_applied(site.send(|| site.client.put_config_entry(&content.fields, Some(index), site.datacenter())).await?)
}

pub(super) async fn delete(site: &ApiSite, stored: &SiteObject) -> Result<(), Error> {
    let kind = stored.content.text("/Kind");
    let name = stored.content.text("/Name");
    let deletion = || site.client.delete_config_entry(kind, name, Some(stored.modify_index), site.datacenter());
    require_applied(site.send(deletion).await?)
}

/// Returns the permission to read or write an entry, if it needs one.
pub(super) fn permission(full_name: &str, access: &'static str) -> Option<AccessCheck> {
    match (split_name(full_name), access) {
        (("service-traffic", service), _) => Some(AccessCheck::new("service", service, access)),
        (("exported-services", _), "read") => Some(AccessCheck::new("mesh", "", access)),
        (_, "read") => None,
        _ => Some(AccessCheck::new("operator", "", access)),
    }
}

/// Returns whether an entry is the sameness group that plain names fail over in. A datacenter has at most one.
pub(in crate::cli) fn is_default_group(content: &ObjectContent) -> bool {
    content.fields["DefaultForFailover"] == true
}

fn split_name(full_name: &str) -> (&str, &str) {
    full_name.split_once('/').unwrap_or((full_name, ""))
}
