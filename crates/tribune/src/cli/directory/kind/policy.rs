//! Policies. `NAME.hcl` has the rules, as `acl policy create -rules` takes them, and `NAME.meta.hcl` any other fields.

use std::path::Path;

use anyhow::{Context as _, bail, ensure};
use futures::future::try_join_all;
use serde_json::json;
use tribune_api::acl::{PolicyBody, builtin_policies};
use tribune_api::decode::ObjectDecoder;
use tribune_client::Error;
use tribune_client::acl::{self, PolicyEntry};
use tribune_core::state::AclTable;

use super::{DecodedObject, explain_decoding, read_listed, unused_acl_id};
use crate::cli::directory::files::{POLICIES, document_stem, read_document, read_text};
use crate::cli::directory::object::{
    ObjectContent, ObjectId, ObjectKind, ObjectObstacle, ObjectSelection, SiteObject, SiteObjects,
};
use crate::cli::directory::site::ApiSite;

/// What follows a policy's name in that of the file with its other fields. No name has a dot.
pub(in crate::cli) const META_SUFFIX: &str = ".meta";

/// Decodes a file of the folder. `all_files` is sorted.
pub(in crate::cli::directory) fn decode_file(
    root: &Path,
    path: &str,
    all_files: &[String],
) -> anyhow::Result<Vec<DecodedObject>> {
    let stem = document_stem(path).context("the name must end in .hcl or .json")?;
    let files_with = |stem: &str| {
        let mut files = vec![format!("{stem}.hcl"), format!("{stem}.json")];
        files.retain(|file| all_files.binary_search(file).is_ok());
        files
    };
    if let Some(policy) = stem.strip_suffix(META_SUFFIX) {
        ensure!(!files_with(policy).is_empty(), "the rules of this policy are missing: add {policy}.hcl");
        return Ok(Vec::new());
    }

    let name = stem[POLICIES.len() + 1..].to_owned();
    let mut entry = PolicyEntry { name, rules: Some(read_text(&root.join(path))?), ..PolicyEntry::default() };
    match files_with(&format!("{stem}{META_SUFFIX}")).as_slice() {
        [] => {}
        [meta] => read_meta(&root.join(meta), &mut entry).with_context(|| meta.clone())?,
        several => bail!("keep one of {}", several.join(" and ")),
    }
    let content = canonical(&entry);
    validate(&content)?;
    Ok(vec![DecodedObject::new(ObjectKind::Policy, entry.name, content)])
}

pub(super) fn validate(content: &ObjectContent) -> anyhow::Result<()> {
    PolicyBody::decode(&content.to_body())?.into_new(unused_acl_id(), &AclTable::default())?;
    Ok(())
}

fn read_meta(file: &Path, entry: &mut PolicyEntry) -> anyhow::Result<()> {
    let mut fields = ObjectDecoder::new(read_document(file)?)?;
    entry.description = fields.take_text(&["Description"])?;
    entry.datacenters = Some(fields.take_texts(&["Datacenters"])?);
    fields.finish(()).map_err(explain_decoding)
}

/// Lists all policies, and reads the rules of the selected ones, which the list lacks.
pub(super) async fn read(site: &ApiSite, selection: &ObjectSelection) -> Result<SiteObjects, Error> {
    let listed = site.read(acl::list::<PolicyEntry>()).await?.value;
    let entries = try_join_all(listed.into_iter().map(async |entry| {
        if selection.has(&ObjectId::new(ObjectKind::Policy, &entry.name)) {
            return read_listed(site, &entry.id).await;
        }
        Ok(Some(entry))
    }));

    let builtin = builtin_policies();
    let mut stored = SiteObjects::new();
    for entry in entries.await?.into_iter().flatten() {
        let mut object = SiteObject::new(canonical(&entry), &entry.id, entry.create_index, entry.modify_index);
        if builtin.iter().any(|policy| policy.id.as_str() == entry.id) {
            object.obstacle = Some(ObjectObstacle::Maintained);
        }
        stored.insert(ObjectId::new(ObjectKind::Policy, entry.name), object);
    }
    Ok(stored)
}

fn canonical(entry: &PolicyEntry) -> ObjectContent {
    let rules = entry.rules.as_deref().unwrap_or_default().trim_start_matches('\u{feff}').replace("\r\n", "\n");
    let mut datacenters = entry.datacenters.clone().unwrap_or_default();
    datacenters.sort();
    datacenters.dedup();
    ObjectContent::of_body(
        &json!({"Name": entry.name, "Description": entry.description, "Rules": rules, "Datacenters": datacenters}),
    )
}

/// Removes the space after the rules, which editors add and remove.
pub(super) fn make_comparable(content: &mut ObjectContent) {
    let rules = content.text("/Rules").trim_end().to_owned();
    content.fields["Rules"] = rules.into();
}
