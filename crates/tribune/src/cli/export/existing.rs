//! Decides what becomes of the files that a directory already has, by the objects that they define.
//!
//! A file that matches the federation stays as it was written. So does one with an object that the export lacks
//! although it may exist, because without the file the next `-prune` would delete that object.

use std::collections::{BTreeMap, BTreeSet};

use super::FederationExport;
use crate::cli::directory::files::{DATACENTERS, KEYS, document_stem};
use crate::cli::directory::kind::{comparable, policy};
use crate::cli::directory::load::{LoadedDirectory, PlacedObject};
use crate::cli::directory::object::{ObjectId, ObjectKind, SiteObject, WantedObjects};
use crate::cli::directory::secret::redact;

/// The existing files. One that cannot be decoded is in neither set.
#[derive(Default)]
pub(super) struct ExistingFiles {
    pub(super) kept: BTreeSet<String>,
    /// These are deleted, unless the export has a file with the same path.
    pub(super) replaced: BTreeSet<String>,
}

/// How an object of a file compares with the federation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ObjectAgreement {
    Same,
    Different,
    NotExported,
}

/// Sorts the files, and leaves in `export` only the objects that no kept file defines.
pub(super) fn reconcile(mut directory: LoadedDirectory, export: &mut FederationExport) -> ExistingFiles {
    let wanted = directory.assign(&export.names);
    let mut files = ExistingFiles::default();
    let mut kept_objects: BTreeSet<(String, &ObjectId)> = BTreeSet::new();
    let mut replaced_objects = BTreeSet::new();
    for file in &directory.files {
        let path = &file.path;
        let placed = file.place(&export.names).unwrap_or_default();
        let Some(first) = placed.first() else { continue };
        let paths = with_companions(path, first.id);
        let agreements: Vec<_> = placed.iter().map(|object| compare(object, &wanted, export)).collect();
        let differs = agreements.contains(&ObjectAgreement::Different);

        // A datacenter's own keys are laid out together, since one's name can decide where another goes.
        let has_own_keys = path.starts_with(&format!("{DATACENTERS}/{}/{KEYS}", first.datacenter));
        if has_own_keys && let Some(objects) = export.sites.get_mut(&first.datacenter) {
            for (object, agreement) in placed.into_iter().zip(agreements) {
                if agreement == ObjectAgreement::NotExported {
                    objects.insert(object.id.clone(), SiteObject { content: object.content, ..SiteObject::default() });
                }
            }
            files.replaced.extend(paths);
            continue;
        }

        let objects = placed.into_iter().map(|object| (object.datacenter, object.id));
        if differs && !agreements.contains(&ObjectAgreement::NotExported) {
            files.replaced.extend(paths);
            replaced_objects.extend(objects);
            continue;
        }
        if differs {
            export.omissions.push(format!("{path} differs, but stays because it also defines what was not exported"));
        }
        files.kept.extend(paths);
        kept_objects.extend(objects);
    }

    // Several files define a node, and a replaced one may have its checks.
    replaced_objects.retain(|(_, id)| id.kind == ObjectKind::Node);
    for (datacenter, id) in kept_objects.difference(&replaced_objects) {
        if let Some(objects) = export.sites.get_mut(datacenter) {
            objects.remove(*id);
        }
    }
    files
}

fn compare(
    object: &PlacedObject<'_>,
    wanted: &BTreeMap<String, WantedObjects>,
    export: &FederationExport,
) -> ObjectAgreement {
    let PlacedObject { datacenter, id, content } = object;
    let Some(stored) = export.sites.get(datacenter).and_then(|objects| objects.get(*id)) else {
        let is_absent = export.left_out.get(datacenter).is_some_and(|left_out| !left_out.contains(id));
        return if is_absent { ObjectAgreement::Different } else { ObjectAgreement::NotExported };
    };
    // Only all files of a node together have its checks.
    let node = wanted.get(datacenter).and_then(|objects| objects.get(*id));
    let content = match node {
        Some(node) if id.kind == ObjectKind::Node => &node.content,
        _ => content,
    };
    if comparable(id, &redact(id.kind, content)) == comparable(id, &redact(id.kind, &stored.content)) {
        return ObjectAgreement::Same;
    }
    ObjectAgreement::Different
}

/// Returns the path of an object's file, and for a policy also those that its other fields can have.
fn with_companions(path: &str, id: &ObjectId) -> Vec<String> {
    let mut paths = vec![path.to_owned()];
    if let (ObjectKind::Policy, Some(stem)) = (id.kind, document_stem(path)) {
        paths.extend(["hcl", "json"].map(|extension| format!("{stem}{}.{extension}", policy::META_SUFFIX)));
    }
    paths
}
