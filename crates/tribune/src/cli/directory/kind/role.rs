//! Roles, as the body of `PUT /v1/acl/role`. They refer to policies by name.

use anyhow::ensure;
use serde_json::{Value, json};
use tribune_api::acl::{RoleBody, RoleJson};
use tribune_api::decode::ObjectDecoder;
use tribune_client::Error;
use tribune_client::acl::{self, AclLink, RoleEntry};
use tribune_core::acl::AclObject;
use tribune_core::state::AclTable;
use tribune_core::{Index, Versioned};

use super::{DecodedObject, explain_decoding, take_field, unused_acl_id};
use crate::cli::directory::object::{ObjectContent, ObjectId, ObjectKind, SiteObject, SiteObjects};
use crate::cli::directory::site::ApiSite;

pub(in crate::cli::directory) fn decode(mut document: Value) -> anyhow::Result<DecodedObject> {
    // The server's decoder would look the policies up, and they may not exist yet.
    let mut links = ObjectDecoder::new(json!({"Policies": take_field(&mut document, "Policies")}))?;
    let policies = links.take_blocks(&["Policies"], true, |link| {
        let mut fields = ObjectDecoder::new(link)?;
        fields.skip_fields(&["ID"])?;
        let name = fields.take_text(&["Name"])?;
        fields.finish(AclLink { id: String::new(), name })
    });
    let policies = policies.map_err(explain_decoding)?;
    ensure!(policies.iter().all(|link| !link.name.is_empty()), "each of Policies needs a Name");

    let table = AclTable::default();
    let role = RoleBody::decode(document.to_string().as_bytes())?.into_new(unused_acl_id(), &table)?;
    let role = Versioned { value: AclObject::Role(role), created: Index(0), modified: Index(0) };
    let mut entry: RoleEntry = serde_json::from_value(json!(RoleJson::from_stored(&role, &table)))?;
    entry.grants.policies = policies;
    Ok(DecodedObject::new(ObjectKind::Role, &entry.name, canonical(&entry)))
}

pub(super) async fn read(site: &ApiSite) -> Result<SiteObjects, Error> {
    let mut stored = SiteObjects::new();
    for entry in site.read(acl::list::<RoleEntry>()).await?.value {
        let object = SiteObject::new(canonical(&entry), &entry.id, entry.create_index, entry.modify_index);
        stored.insert(ObjectId::new(ObjectKind::Role, entry.name), object);
    }
    Ok(stored)
}

fn canonical(entry: &RoleEntry) -> ObjectContent {
    let mut entry = RoleEntry { id: String::new(), ..entry.clone() };
    let grants = &mut entry.grants;
    for link in &mut grants.policies {
        link.id.clear();
    }
    grants.policies.sort_by_key(|link| link.name.to_lowercase());
    grants.policies.dedup_by_key(|link| link.name.to_lowercase());
    grants.templated_policies.sort_by_key(|policy| json!(policy).to_string());
    ObjectContent::of_body(&entry)
}

/// Folds the names of the policies, which the server returns as the policies spell them.
pub(super) fn make_comparable(content: &mut ObjectContent) {
    let names: Vec<_> = references(content).iter().map(|policy| policy.name.to_lowercase()).collect();
    content.fields["Policies"] = names.into();
}

pub(super) fn references(content: &ObjectContent) -> Vec<ObjectId> {
    let names = content.list("Policies").iter().filter_map(|link| link["Name"].as_str());
    names.map(|name| ObjectId::new(ObjectKind::Policy, name)).collect()
}
