//! What differs between the kinds of objects. Each kind's file decodes, reads and writes it, and this one dispatches.

pub(in crate::cli) mod auth_method;
pub(in crate::cli) mod binding_rule;
pub(in crate::cli) mod config_entry;
pub(in crate::cli) mod external;
pub(in crate::cli) mod key;
pub(in crate::cli) mod policy;
pub(in crate::cli) mod query;
pub(in crate::cli) mod replication;
pub(in crate::cli) mod role;

use anyhow::anyhow;
use futures::FutureExt as _;
use futures::future::try_join_all;
use serde::de::DeserializeOwned;
use serde_json::Value;
use tribune_api::decode::{DecodeError, DecodeReason};
use tribune_client::Error;
use tribune_client::acl::{AccessCheck, AclEntry, AuthMethodEntry, BindingRuleEntry, PolicyEntry, RoleEntry};
use tribune_core::acl::AclId;

use super::object::ObjectKind::{
    AuthMethod, BindingRule, Config, Copy, External, Grant, Key, Node, Policy, Query, Role,
};
use super::object::{ObjectContent, ObjectId, ObjectKind, ObjectSelection, SiteObject, SiteObjects};
use super::secret::redact;
use super::site::{ACLS_DISABLED, ApiSite};
use super::suggestion;

pub(in crate::cli) const AUTH_METHODS: &str = "auth-methods";
pub(in crate::cli) const BINDING_RULES: &str = "binding-rules";
pub(in crate::cli) const CONFIG: &str = "config";
pub(in crate::cli) const QUERIES: &str = "queries";
pub(in crate::cli) const EXTERNAL: &str = "external";
pub(in crate::cli) const REPLICATION: &str = "replication";

/// The folders of a datacenter that have HCL or JSON files, each with its decoder.
pub(super) const DOCUMENT_FOLDERS: [(&str, DocumentDecoder); 6] = [
    (AUTH_METHODS, auth_method::decode),
    (BINDING_RULES, binding_rule::decode),
    (CONFIG, config_entry::decode),
    (QUERIES, query::decode),
    (EXTERNAL, external::decode),
    (REPLICATION, replication::decode),
];

type DocumentDecoder = fn(Value) -> anyhow::Result<Vec<DecodedObject>>;

/// An object of a file, before it is assigned to datacenters.
pub(in crate::cli) struct DecodedObject {
    pub(in crate::cli) id: ObjectId,
    pub(in crate::cli) content: ObjectContent,
}

impl DecodedObject {
    fn new(kind: ObjectKind, name: impl Into<String>, content: ObjectContent) -> Self {
        Self { id: ObjectId::new(kind, name), content }
    }
}

/// Returns the datacenter and the content of an object whose file applies to `home`, if it has an effect there.
pub(super) fn place(
    object: &DecodedObject,
    home: &str,
    known: &[String],
) -> anyhow::Result<Option<(String, ObjectContent)>> {
    match object.id.kind {
        Grant | Copy => replication::place(object, home, known),
        _ => Ok(Some((home.to_owned(), object.content.clone()))),
    }
}

/// Fails if a file with this stored content would be rejected. Consul and earlier versions have accepted more.
pub(in crate::cli) fn validate_stored(kind: ObjectKind, content: &ObjectContent) -> anyhow::Result<()> {
    let mut document = redact(kind, content).fields;
    let decode: DocumentDecoder = match kind {
        Policy => return policy::validate(content),
        Role => return role::decode(document).map(drop),
        Key => return Ok(()),
        AuthMethod => auth_method::decode,
        BindingRule => binding_rule::decode,
        Config => config_entry::decode,
        Query => query::decode,
        Node => external::decode,
        External => {
            document["SkipNodeUpdate"] = true.into();
            external::decode
        }
        Grant => {
            document["Allow"] = Value::from_iter(take_field(&mut document, "To"));
            replication::decode
        }
        Copy => replication::decode,
    };
    decode(document).map(drop)
}

/// Reads the selected objects, and those that may refer to them.
pub(in crate::cli) async fn read_objects(
    site: &ApiSite,
    is_primary: bool,
    selection: &ObjectSelection,
) -> Result<SiteObjects, Error> {
    let mut reads = vec![key::read(site, selection.names(Key)).boxed_local()];
    if selection.has_any(&[Policy, Role, AuthMethod, BindingRule]) {
        reads.push(read_acl_objects(site, is_primary, selection).boxed_local());
    }
    if selection.has_any(&[Config]) {
        reads.push(config_entry::read(site, selection).boxed_local());
    }
    if selection.has_any(&[Config, Query]) {
        reads.push(query::read(site).boxed_local());
    }
    if selection.has_any(&[Node, External]) {
        reads.push(external::read(site, selection).boxed_local());
    }
    // A copy in another datacenter may depend on a grant in this one.
    reads.push(replication::read(site, selection).boxed_local());

    let mut stored = SiteObjects::new();
    for (id, object) in try_join_all(reads).await?.into_iter().flatten() {
        // A key that was read with its value comes before the same one as a mere name.
        stored.entry(id).or_insert(object);
    }
    Ok(stored)
}

async fn read_acl_objects(site: &ApiSite, is_primary: bool, selection: &ObjectSelection) -> Result<SiteObjects, Error> {
    let mut reads = vec![auth_method::read(site, selection).boxed_local(), binding_rule::read(site).boxed_local()];
    if is_primary {
        reads.extend([policy::read(site, selection).boxed_local(), role::read(site).boxed_local()]);
    }
    match (try_join_all(reads).await, selection) {
        (Ok(parts), _) => Ok(parts.into_iter().flatten().collect()),
        // An export finds out by itself what the token may not read.
        (Err(Error::Refused { status: ACLS_DISABLED | 403, .. }), ObjectSelection::All) => Ok(SiteObjects::new()),
        (Err(error), _) => Err(error),
    }
}

/// Creates an object, or replaces `stored` with it.
pub(in crate::cli) async fn write_object(
    site: &ApiSite,
    id: &ObjectId,
    content: &ObjectContent,
    stored: Option<&SiteObject>,
) -> Result<(), Error> {
    match id.kind {
        Policy => write_acl_object::<PolicyEntry>(site, content, stored).await,
        Role => write_acl_object::<RoleEntry>(site, content, stored).await,
        AuthMethod => write_acl_object::<AuthMethodEntry>(site, &auth_method::for_request(content), stored).await,
        BindingRule => write_acl_object::<BindingRuleEntry>(site, content, stored).await,
        Config => config_entry::write(site, content, stored).await,
        Query => query::write(site, content, stored).await,
        Node | External => external::write(site, content, stored).await,
        Grant | Copy => replication::write(site, id.kind, content).await,
        Key => key::write(site, &id.name, content, stored).await,
    }
}

/// Deletes an object.
pub(in crate::cli) async fn delete_object(site: &ApiSite, id: &ObjectId, stored: &SiteObject) -> Result<(), Error> {
    let client = &site.client;
    let datacenter = site.datacenter();
    match id.kind {
        Policy => site.send(|| client.delete_acl_object::<PolicyEntry>(&stored.api_id, datacenter)).await,
        Role => site.send(|| client.delete_acl_object::<RoleEntry>(&stored.api_id, datacenter)).await,
        AuthMethod => site.send(|| client.delete_acl_object::<AuthMethodEntry>(&id.name, datacenter)).await,
        BindingRule => site.send(|| client.delete_acl_object::<BindingRuleEntry>(&stored.api_id, datacenter)).await,
        Config => config_entry::delete(site, stored).await,
        Query => site.send(|| client.delete_prepared_query(&stored.api_id, datacenter)).await,
        Node | External => external::delete(site, id.kind, stored).await,
        Grant | Copy => replication::delete(site, id.kind, &stored.content).await,
        Key => site.transact(&[key::deletion(&id.name, stored)]).await,
    }
}

/// Writes an ACL object. The API has no check-and-set for those, but refuses a second policy or role with one name.
async fn write_acl_object<T: AclEntry>(
    site: &ApiSite,
    content: &ObjectContent,
    stored: Option<&SiteObject>,
) -> Result<(), Error> {
    let mut content = content.clone();
    content.fields["ID"] = stored.map_or("", |stored| &stored.api_id).into();
    let entry: T = to_entry(&content)?;
    match stored {
        Some(_) => site.send(|| site.client.update_acl_object(&entry, site.datacenter())).await.map(drop),
        None => site.send(|| site.client.create_acl_object(&entry, site.datacenter())).await.map(drop),
    }
}

/// Returns the content without what may differ between two objects that are the same.
pub(in crate::cli) fn comparable(id: &ObjectId, content: &ObjectContent) -> ObjectContent {
    let mut content = content.clone();
    match id.kind {
        Policy => policy::make_comparable(&mut content),
        Role => role::make_comparable(&mut content),
        BindingRule => binding_rule::make_comparable(&mut content),
        Node | External => external::make_comparable(&mut content),
        AuthMethod | Config | Query | Grant | Copy | Key => {}
    }
    content
}

/// Returns the objects that must exist for this one to work.
pub(in crate::cli) fn references(id: &ObjectId, content: &ObjectContent) -> Vec<ObjectId> {
    match id.kind {
        Role => role::references(content),
        BindingRule => binding_rule::references(content),
        Query => query::references(content),
        External => vec![ObjectId::new(Node, content.text("/Node"))],
        Policy | AuthMethod | Config | Node | Grant | Copy | Key => Vec::new(),
    }
}

/// Returns the permissions without which an object is hidden. Its content is not known if only a record names it.
pub(in crate::cli) fn read_permissions(id: &ObjectId, content: Option<&ObjectContent>) -> Vec<AccessCheck> {
    let read = |resource, name: &str| vec![AccessCheck::new(resource, name, "read")];
    match id.kind {
        Policy | Role | AuthMethod | BindingRule => read("acl", ""),
        Config => config_entry::permission(&id.name, "read").into_iter().collect(),
        Query => read("query", &id.name),
        Node => read("node", &id.name),
        External => {
            let (instance, node) = external::split_name(&id.name);
            let service = content.map_or(instance, |content| content.text("/Service/Service"));
            [read("node", node), read("service", service)].concat()
        }
        Grant => read("key", replication::granted_prefix(&id.name)),
        Copy | Key => read("key", &id.name),
    }
}

/// Returns the permissions that writing or deleting an object with this content takes.
pub(in crate::cli) fn write_permissions(id: &ObjectId, content: &ObjectContent, deletes: bool) -> Vec<AccessCheck> {
    let write = |resource, name: &str| vec![AccessCheck::new(resource, name, "write")];
    match id.kind {
        Policy | Role | AuthMethod | BindingRule => write("acl", ""),
        Config => config_entry::permission(&id.name, "write").into_iter().collect(),
        Query => write("query", &id.name),
        Node => write("node", &id.name),
        External => write("service", content.text("/Service/Service")),
        Grant | Copy => replication::write_permissions(id.kind, content, deletes),
        Key => write("key", &id.name),
    }
}

/// Converts an error of a decoder, with the field that was probably meant.
pub(super) fn explain_decoding(error: DecodeError) -> anyhow::Error {
    match &error.reason {
        DecodeReason::UnknownField { name, known } => {
            anyhow!("unknown field {:?}{}", error.path, suggestion(name, known.iter().copied()))
        }
        _ => anyhow!(error),
    }
}

/// Returns an ID for an ACL object that is only validated.
fn unused_acl_id() -> AclId {
    AclId::from_bytes([0xff; 16])
}

/// Converts canonical content into the type that the client sends.
fn to_entry<T: DeserializeOwned>(content: &ObjectContent) -> Result<T, Error> {
    T::deserialize(&content.fields).map_err(|error| Error::InvalidArgument(error.to_string()))
}

/// Removes a field from a document, whatever its case.
fn take_field(document: &mut Value, name: &str) -> Option<Value> {
    let fields = document.as_object_mut()?;
    let spelled = fields.keys().find(|key| key.eq_ignore_ascii_case(name))?.clone();
    fields.remove(&spelled)
}

/// Reads an object that a list has just shown. Returns `None` if it has been deleted since.
async fn read_listed<T: AclEntry>(site: &ApiSite, key: &str) -> Result<Option<T>, Error> {
    match site.read(tribune_client::acl::read::<T>(key)).await {
        Ok(response) => Ok(Some(response.value)),
        Err(Error::Refused { status: 404, .. }) => Ok(None),
        Err(error) => Err(error),
    }
}
