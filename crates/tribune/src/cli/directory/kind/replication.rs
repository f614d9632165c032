//! Replicated prefixes. A file in the source's folder defines both sides: a grant there, and a copy in each of `To`.
//!
//! `Allow` defines only grants, and `From`, in the destination's folder, only a copy.

use anyhow::{bail, ensure};
use serde_json::{Value, json};
use tribune_api::decode::ObjectDecoder;
use tribune_client::acl::AccessCheck;
use tribune_client::kv_replication::{self, KvCopyOptions};
use tribune_client::{Error, kv};
use tribune_core::kv_replication::KV_COPY_BYTES_DEFAULT;

use super::key::RECORD_PREFIX;
use super::{DecodedObject, explain_decoding};
use crate::cli::directory::object::{ObjectContent, ObjectId, ObjectKind, ObjectSelection, SiteObject, SiteObjects};
use crate::cli::directory::site::{ApiSite, find_unknown_datacenter};

const NAME_SEPARATOR: &str = " to ";

pub(super) fn decode(document: Value) -> anyhow::Result<Vec<DecodedObject>> {
    let mut fields = ObjectDecoder::new(document)?;
    let prefix = fields.take_text(&["Prefix"])?;
    let to = fields.take_texts(&["To"])?;
    let allow = fields.take_texts(&["Allow"])?;
    let from = fields.take_text(&["From"])?;
    let bytes_max = fields.take_integer(&["MaxBytes", "max_bytes"], 1..=i64::MAX)?;
    fields.finish(()).map_err(explain_decoding)?;
    ensure!(!prefix.is_empty() && !prefix.starts_with('/'), "Prefix must be a prefix of keys, such as \"config/\"");
    ensure!(from.is_empty() != (to.is_empty() && allow.is_empty()), "set either To or Allow, or else From");
    let has_copy = !to.is_empty() || !from.is_empty();
    ensure!(has_copy || bytes_max.is_none(), "MaxBytes limits a copy, so it needs To or From");
    let covers_record = RECORD_PREFIX.starts_with(&prefix) || prefix.starts_with(RECORD_PREFIX);
    ensure!(!has_copy || !covers_record, "{RECORD_PREFIX} cannot be copied, because each datacenter writes its own");

    let bytes_max = bytes_max.map_or(KV_COPY_BYTES_DEFAULT, i64::unsigned_abs);
    let mut objects = Vec::new();
    for name in to.iter().chain(&allow) {
        objects.push(grant(&prefix, &name.to_lowercase()));
    }
    for name in &to {
        // `place` fills in the source.
        let mut object = copy(&prefix, "", bytes_max);
        object.content.fields["To"] = name.to_lowercase().into();
        objects.push(object);
    }
    if !from.is_empty() {
        objects.push(copy(&prefix, &from.to_lowercase(), bytes_max));
    }
    Ok(objects)
}

fn grant(prefix: &str, to: &str) -> DecodedObject {
    let content = ObjectContent::of_body(&json!({"Prefix": prefix, "To": to}));
    DecodedObject::new(ObjectKind::Grant, format!("{prefix}{NAME_SEPARATOR}{to}"), content)
}

fn copy(prefix: &str, from: &str, bytes_max: u64) -> DecodedObject {
    let content = ObjectContent::of_body(&json!({"Prefix": prefix, "From": from, "MaxBytes": bytes_max}));
    DecodedObject::new(ObjectKind::Copy, prefix, content)
}

/// Returns the prefix in the name of a grant.
pub(super) fn granted_prefix(name: &str) -> &str {
    name.rsplit_once(NAME_SEPARATOR).map_or(name, |(prefix, _)| prefix)
}

/// Returns the datacenter of one side, for a file in the folder of `home`.
pub(super) fn place(
    object: &DecodedObject,
    home: &str,
    known: &[String],
) -> anyhow::Result<Option<(String, ObjectContent)>> {
    let content = &object.content;
    let to = content.text("/To");
    if to == home || content.text("/From") == home {
        bail!("{home} cannot copy {} from itself", content.text("/Prefix"));
    }
    if object.id.kind == ObjectKind::Grant || to.is_empty() {
        return Ok(Some((home.to_owned(), content.clone())));
    }
    // The grant has the same name, and is reported for it.
    if find_unknown_datacenter(to, known).is_some() {
        return Ok(None);
    }
    Ok(Some((to.to_owned(), copy(content.text("/Prefix"), home, bytes_max(content)).content)))
}

pub(in crate::cli) fn bytes_max(copy: &ObjectContent) -> u64 {
    copy.fields["MaxBytes"].as_u64().unwrap_or(KV_COPY_BYTES_DEFAULT)
}

/// Reads all grants and copies, and the names of the keys that are in the way of a selected copy.
pub(super) async fn read(site: &ApiSite, selection: &ObjectSelection) -> Result<SiteObjects, Error> {
    let listed = site.read(kv_replication::list()).await?.value;
    let grants = listed.allowed.iter().map(|allowed| grant(&allowed.prefix, &allowed.to));
    let copies = listed.copies.iter().map(|copied| copy(&copied.prefix, &copied.from, copied.bytes_max));
    let mut stored = SiteObjects::new();
    for DecodedObject { id, content } in grants.chain(copies) {
        stored.insert(id, SiteObject { content, ..SiteObject::default() });
    }

    for prefix in selection.names(ObjectKind::Copy) {
        if !stored.contains_key(&ObjectId::new(ObjectKind::Copy, prefix)) {
            for key in site.read(kv::list_names(prefix, "")).await?.value {
                stored.insert(ObjectId::new(ObjectKind::Key, key), SiteObject::default());
            }
        }
    }
    Ok(stored)
}

pub(super) async fn write(site: &ApiSite, kind: ObjectKind, content: &ObjectContent) -> Result<(), Error> {
    let prefix = content.text("/Prefix");
    if kind == ObjectKind::Grant {
        return site.send(|| site.client.allow_kv_copy(prefix, content.text("/To"), site.datacenter())).await;
    }
    let options = || KvCopyOptions {
        prefix,
        from: content.text("/From"),
        may_replace: false,
        bytes_max: Some(bytes_max(content)),
    };
    site.send(|| site.client.add_kv_copy(options(), site.datacenter())).await
}

/// Fails unless the token may read the whole prefix of a grant, which no other request tells. The server checks that
/// before it refuses a grant to its own datacenter, so nothing is written.
pub(in crate::cli) async fn probe_grant(site: &ApiSite, content: &ObjectContent) -> Result<(), Error> {
    match site.send(|| site.client.allow_kv_copy(content.text("/Prefix"), &site.name, site.datacenter())).await {
        Err(Error::Refused { status: 400, .. }) => Ok(()),
        other => other,
    }
}

pub(super) async fn delete(site: &ApiSite, kind: ObjectKind, content: &ObjectContent) -> Result<(), Error> {
    let prefix = content.text("/Prefix");
    if kind == ObjectKind::Grant {
        return site.send(|| site.client.revoke_kv_copy(prefix, content.text("/To"), site.datacenter())).await;
    }
    site.send(|| site.client.remove_kv_copy(prefix, site.datacenter())).await
}

pub(super) fn write_permissions(kind: ObjectKind, content: &ObjectContent, deletes: bool) -> Vec<AccessCheck> {
    let on_prefix = |access| AccessCheck::new("key", content.text("/Prefix"), access);
    if deletes {
        return vec![on_prefix("write-prefix")];
    }
    let access = if kind == ObjectKind::Grant { "read" } else { "write-prefix" };
    vec![on_prefix(access), AccessCheck::new("operator", "", "write")]
}
