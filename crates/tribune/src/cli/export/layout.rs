//! Turns objects into the files of a directory. It is pure, and the same objects always give the same files.
//!
//! Every path is safe on a file system that ignores case, and stays inside the directory whatever an object is called.

use std::collections::{BTreeMap, BTreeSet};

use serde::Serialize;
use serde_json::{Value, json};
use tribune_api::kv::{ExportedKey, KvPair, is_unprintable};
use tribune_core::kv_replication::KV_COPY_BYTES_DEFAULT;

use crate::cli::directory::files::{DATACENTERS, KEYS, POLICIES, ROLES, is_skipped};
use crate::cli::directory::kind::{self, key, policy, replication};
use crate::cli::directory::object::{ObjectContent, ObjectId, ObjectKind, SiteObjects, of_kind};
use crate::cli::directory::secret::redact;

/// The length to which an object's name is cut in that of its file.
const STEM_CHARACTERS: usize = 80;

/// The longest part of a key that becomes a file's name. File systems allow 255 bytes, and a temporary name is longer.
const SEGMENT_BYTES: usize = 200;

/// The longest key that becomes a file. macOS allows paths of 1,024 bytes.
const KEY_PATH_BYTES: usize = 600;

/// The content of each file, by its path within the directory.
pub(super) type ExportedFiles = BTreeMap<String, Vec<u8>>;

#[derive(Default)]
struct ExportLayout {
    files: ExportedFiles,
    /// The paths of the documents, in lowercase.
    taken: BTreeSet<String>,
}

/// Returns the files of these objects. No document gets the path of one of the `kept` files.
pub(super) fn lay_out(sites: &BTreeMap<String, SiteObjects>, kept: &BTreeSet<String>) -> ExportedFiles {
    let taken = kept.iter().map(|path| path.to_lowercase()).collect();
    let mut layout = ExportLayout { taken, ..ExportLayout::default() };
    for (name, objects) in sites {
        let folder = format!("{DATACENTERS}/{}", stem_of(name));
        for (id, object) in objects {
            layout.add_object(&folder, id, &redact(id.kind, &object.content), objects);
        }
        layout.add_replication(&folder, name, sites);
        layout.add_keys(&folder, objects);
    }
    layout.files
}

impl ExportLayout {
    fn add_object(&mut self, site: &str, id: &ObjectId, content: &ObjectContent, objects: &SiteObjects) {
        let fields = &content.fields;
        match id.kind {
            ObjectKind::Policy => self.add_policy(&id.name, content),
            ObjectKind::Role => self.add_document(ROLES, &id.name, fields),
            ObjectKind::AuthMethod => self.add_document(&format!("{site}/{}", kind::AUTH_METHODS), &id.name, fields),
            ObjectKind::BindingRule => {
                let name = format!("{}-{}", content.text("/AuthMethod"), content.text("/BindName"));
                self.add_document(&format!("{site}/{}", kind::BINDING_RULES), &name, fields);
            }
            ObjectKind::Config => self.add_document(&format!("{site}/{}", kind::CONFIG), &id.name, fields),
            ObjectKind::Query => self.add_document(&format!("{site}/{}", kind::QUERIES), &id.name, fields),
            ObjectKind::Node => {
                let mut instances = of_kind(objects, ObjectKind::External);
                let has_instances = instances.any(|(_, instance)| instance.content.text("/Node") == id.name);
                if !has_instances || !content.list("Checks").is_empty() {
                    self.add_document(&format!("{site}/{}", kind::EXTERNAL), &id.name, fields);
                }
            }
            ObjectKind::External => {
                let document = with_node(content, objects);
                self.add_document(&format!("{site}/{}", kind::EXTERNAL), &id.name, &document);
            }
            ObjectKind::Grant | ObjectKind::Copy | ObjectKind::Key => {}
        }
    }

    /// A policy's name is that of its file. Servers allow only letters, digits, `_`, `-` and one `/` in it.
    fn add_policy(&mut self, name: &str, content: &ObjectContent) {
        let is_plain = |c: char| c.is_ascii_alphanumeric() || matches!(c, '_' | '-');
        let parts: Vec<_> = name.split('/').map(|part| part.replace(|c| !is_plain(c), "-")).collect();
        let stem = format!("{POLICIES}/{}", parts.join("/"));
        let rules = format!("{}\n", content.text("/Rules").trim_end());
        self.files.insert(format!("{stem}.hcl"), rules.into_bytes());

        let meta = json!({"Description": content.fields["Description"], "Datacenters": content.fields["Datacenters"]});
        let meta = ObjectContent::of_body(&meta).fields;
        if meta != json!({}) {
            self.files.insert(format!("{stem}{}.json", policy::META_SUFFIX), to_text(&meta));
        }
    }

    fn add_document(&mut self, folder: &str, name: &str, document: &Value) {
        let stem = stem_of(name);
        let mut path = format!("{folder}/{stem}.json");
        let mut number = 1;
        while !self.taken.insert(path.to_lowercase()) {
            number += 1;
            path = format!("{folder}/{stem}-{number}.json");
        }
        self.files.insert(path, to_text(document));
    }

    /// Writes a grant and its copy as one `To` in the source's folder, and any other side on its own.
    fn add_replication(&mut self, site: &str, name: &str, sites: &BTreeMap<String, SiteObjects>) {
        let folder = format!("{site}/{}", kind::REPLICATION);
        let mut documents: BTreeMap<&str, BTreeMap<&str, Vec<&str>>> = BTreeMap::new();
        for (_, grant) in of_kind(&sites[name], ObjectKind::Grant) {
            let prefix = grant.content.text("/Prefix");
            let to = grant.content.text("/To");
            let field = if has_both_sides(sites, prefix, name, to) { "To" } else { "Allow" };
            documents.entry(prefix).or_default().entry(field).or_default().push(to);
        }
        for (prefix, lists) in documents {
            let mut document = json!(lists);
            document["Prefix"] = prefix.into();
            self.add_document(&folder, prefix, &document);
        }

        for (id, copy) in of_kind(&sites[name], ObjectKind::Copy) {
            if !has_both_sides(sites, &id.name, copy.content.text("/From"), name) {
                self.add_document(&folder, &id.name, &copy.content.fields);
            }
        }
    }

    fn add_keys(&mut self, site: &str, objects: &SiteObjects) {
        let keys = || of_kind(objects, ObjectKind::Key);
        let plain = keys().filter(|(_, object)| key::flags_of(&object.content) == 0).map(|(id, _)| id.name.as_str());
        let as_files = choose_files(plain);
        let mut listed = Vec::new();
        for (id, object) in keys() {
            let value = object.content.value.to_vec();
            if as_files.contains(id.name.as_str()) {
                self.files.insert(format!("{site}/{KEYS}/{}", id.name), value);
            } else {
                let flags = key::flags_of(&object.content);
                listed.push(ExportedKey::from(KvPair { key: id.name.clone(), value, flags, ..KvPair::default() }));
            }
        }
        if !listed.is_empty() {
            self.files.insert(format!("{site}/{}", key::KEY_LIST_FILE), to_text(&listed));
        }
    }
}

/// Returns the registration of an instance together with its node, but without the node's checks.
fn with_node(instance: &ObjectContent, objects: &SiteObjects) -> Value {
    let node = objects.get(&ObjectId::new(ObjectKind::Node, instance.text("/Node")));
    let mut document = node.map_or_else(|| json!({"SkipNodeUpdate": true}), |node| node.content.fields.clone());
    for field in ["Node", "Service", "Checks"] {
        document[field] = instance.fields[field].clone();
    }
    ObjectContent::of_body(&document).fields
}

fn has_both_sides(sites: &BTreeMap<String, SiteObjects>, prefix: &str, from: &str, to: &str) -> bool {
    let copy = sites.get(to).and_then(|objects| objects.get(&ObjectId::new(ObjectKind::Copy, prefix)));
    let has_copy = copy.is_some_and(|copy| {
        copy.content.text("/From") == from && replication::bytes_max(&copy.content) == KV_COPY_BYTES_DEFAULT
    });
    let mut grants = sites.get(from).into_iter().flat_map(|objects| of_kind(objects, ObjectKind::Grant));
    has_copy && grants.any(|(_, grant)| grant.content.text("/Prefix") == prefix && grant.content.text("/To") == to)
}

/// Returns the keys that can be files side by side: none is also a folder, or differs from another only in case.
fn choose_files<'a>(keys: impl Iterator<Item = &'a str>) -> BTreeSet<&'a str> {
    let is_file_name = |part: &str| {
        (1..=SEGMENT_BYTES).contains(&part.len())
            && !is_skipped(part)
            && !part.contains(|c| is_unprintable(c) || c == '\\')
    };
    let mut files: BTreeSet<&str> = keys.filter(|key| key.len() <= KEY_PATH_BYTES).collect();
    files.retain(|key| key.split('/').all(is_file_name));
    let folders_of = |key: &'a str| key.match_indices('/').map(move |(end, _)| &key[..end]);
    let folders: BTreeSet<String> = files.iter().flat_map(|key| folders_of(key)).map(str::to_lowercase).collect();

    let mut spellings: BTreeMap<String, &str> = BTreeMap::new();
    files.retain(|key| {
        let mut is_first_spelling = |path: &'a str| *spellings.entry(path.to_lowercase()).or_insert(path) == path;
        !folders.contains(&key.to_lowercase()) && folders_of(key).chain([*key]).all(&mut is_first_spelling)
    });
    files
}

/// Returns a portable file name for an object whose real name is in the file.
fn stem_of(name: &str) -> String {
    let words = name.split(|c: char| !c.is_ascii_alphanumeric() && !matches!(c, '_' | '-'));
    let words: Vec<&str> = words.filter(|word| !word.is_empty()).collect();
    if words.is_empty() { "default".to_owned() } else { words.join("-").chars().take(STEM_CHARACTERS).collect() }
}

fn to_text(document: &impl Serialize) -> Vec<u8> {
    format!("{:#}\n", json!(document)).into_bytes()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_keys_with_portable_names_become_files() {
        let long = "x".repeat(300);
        let unfit =
            ["a", "a/", "../up", "/root", "x//y", ".hidden", "b/.git/c", "old~", "case", "dir/b", "a\nb", &long];
        let fit = ["Case", "Dir/a", "a/b", "café/menu", "with space"];
        assert_eq!(choose_files(unfit.into_iter().chain(fit)), BTreeSet::from(fit));
    }

    #[test]
    fn documents_get_distinct_names_inside_their_folder() {
        let mut layout = ExportLayout::default();
        for name in ["../../etc", "ETC", "", "*"] {
            layout.add_document("queries", name, &json!({}));
        }
        let paths = ["queries/ETC-2.json", "queries/default-2.json", "queries/default.json", "queries/etc.json"];
        assert_eq!(Vec::from_iter(layout.files.keys()), paths);
    }
}
