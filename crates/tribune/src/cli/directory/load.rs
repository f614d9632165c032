//! Decodes the files of a directory, and assigns their objects to datacenters. Every problem names its file.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::fs::File;
use std::path::Path;

use anyhow::{Context as _, bail, ensure};

use super::files::{self, DATACENTERS, DIRECTORY_BYTES_MAX, IDENTITY_FILE, KEYS, POLICIES, ROLES};
use super::kind::{self, DecodedObject, external, key, policy};
use super::object::{ObjectContent, ObjectId, ObjectKind, WantedObject, WantedObjects};
use super::site::find_unknown_datacenter;
use super::suggestion;

/// The folder name that stands for the agent's datacenter and all others that are not restricted.
const ALL_DATACENTERS: &str = "_all";

/// The decoded files of a directory.
#[derive(Default)]
pub(in crate::cli) struct LoadedDirectory {
    pub(in crate::cli) id: String,
    pub(in crate::cli) files: Vec<LoadedFile>,
    /// The hidden files and leftovers that were not read.
    pub(in crate::cli) skipped: Vec<String>,
    pub(in crate::cli) problems: Vec<String>,
}

pub(in crate::cli) struct LoadedFile {
    pub(in crate::cli) path: String,
    objects: Vec<DecodedObject>,
}

/// An object of a file in one datacenter.
pub(in crate::cli) struct PlacedObject<'a> {
    pub(in crate::cli) datacenter: String,
    pub(in crate::cli) id: &'a ObjectId,
    pub(in crate::cli) content: ObjectContent,
}

/// The names to which the folders of a directory refer.
#[derive(Default)]
pub(in crate::cli) struct DatacenterNames {
    pub(in crate::cli) known: Vec<String>,
    /// Those that `_all` stands for.
    pub(in crate::cli) unrestricted: Vec<String>,
    pub(in crate::cli) primary: String,
}

impl LoadedDirectory {
    /// Reads and decodes all files, without a request. Their secrets are still placeholders.
    pub(in crate::cli) fn load(root: &Path) -> anyhow::Result<Self> {
        std::fs::read_dir(root).with_context(|| format!("Error: cannot read the directory {}", root.display()))?;
        let Some(id) = files::read_identity(root)? else {
            let file = root.join(IDENTITY_FILE);
            bail!(
                "Error: {} does not exist, so nothing was changed. Its ID tells this directory's objects from all \
                 others.\nStart with `tribune export`, or create the file:\n  echo '{}' > {}",
                file.display(),
                files::new_identity(),
                file.display()
            );
        };
        let listing = files::list_files(root).context("Error")?;
        let mut loaded = Self { id, skipped: listing.skipped, ..Self::decode(root, &listing.files) };
        loaded.problems.extend(listing.problems);
        Ok(loaded)
    }

    /// Decodes these files, which are sorted, of a directory that need not have an ID.
    pub(in crate::cli) fn decode(root: &Path, paths: &[String]) -> Self {
        let mut loaded = Self::default();
        for path in paths {
            match decode_file(root, path, paths) {
                Ok(objects) => loaded.files.push(LoadedFile { path: path.clone(), objects }),
                Err(error) => loaded.problems.push(format!("{path}: {error:#}")),
            }
        }
        loaded
    }

    /// Returns the objects of each datacenter that has any. Adds unknown names and duplicates to the problems.
    pub(in crate::cli) fn assign(&mut self, names: &DatacenterNames) -> BTreeMap<String, WantedObjects> {
        let mut wanted: BTreeMap<String, WantedObjects> = BTreeMap::new();
        for file in &self.files {
            let placed = file.place(names).unwrap_or_else(|problem| {
                self.problems.push(problem);
                Vec::new()
            });
            for PlacedObject { datacenter, id, content } in placed {
                let new = WantedObject { file: file.path.clone(), content };
                if let Err(error) = add_object(wanted.entry(datacenter).or_default(), id, new) {
                    self.problems.push(format!("{}: {error:#}", file.path));
                }
            }
        }
        wanted
    }
}

impl LoadedFile {
    /// Returns each object once for every datacenter in which it has an effect.
    pub(in crate::cli) fn place(&self, names: &DatacenterNames) -> Result<Vec<PlacedObject<'_>>, String> {
        let mut placed = Vec::new();
        for home in names.of_file(&self.path)? {
            for object in &self.objects {
                let place =
                    kind::place(object, &home, &names.known).map_err(|error| format!("{}: {error:#}", self.path))?;
                placed.extend(place.map(|(datacenter, content)| PlacedObject { datacenter, id: &object.id, content }));
            }
        }
        Ok(placed)
    }
}

impl DatacenterNames {
    /// Returns the datacenters to which a file applies.
    fn of_file(&self, path: &str) -> Result<Vec<String>, String> {
        let mut parts = path.split('/');
        let (Some(DATACENTERS), Some(folder)) = (parts.next(), parts.next()) else {
            return Ok(vec![self.primary.clone()]);
        };
        if folder == ALL_DATACENTERS {
            return Ok(self.unrestricted.clone());
        }
        let mut homes = Vec::new();
        for name in folder.split(',') {
            if let Some(problem) = find_unknown_datacenter(name, &self.known) {
                return Err(format!("{DATACENTERS}/{folder}: {problem}"));
            }
            homes.push(name.to_ascii_lowercase());
        }
        Ok(homes)
    }
}

fn add_object(objects: &mut WantedObjects, id: &ObjectId, new: WantedObject) -> anyhow::Result<()> {
    match objects.entry(id.clone()) {
        Entry::Vacant(entry) => drop(entry.insert(new)),
        // Each service's file repeats its node.
        Entry::Occupied(mut entry) if id.kind == ObjectKind::Node => {
            let old = entry.get_mut();
            let is_merged = external::merge_node(&mut old.content, &new.content);
            ensure!(is_merged, "{id} is defined differently in {}; make the two agree", old.file);
        }
        Entry::Occupied(entry) => bail!("{id} is also defined in {}; keep one", entry.get().file),
    }
    Ok(())
}

fn decode_file(root: &Path, path: &str, all_files: &[String]) -> anyhow::Result<Vec<DecodedObject>> {
    let file = root.join(path);
    let parts: Vec<&str> = path.splitn(4, '/').collect();
    match parts.as_slice() {
        [POLICIES, _, ..] => policy::decode_file(root, path, all_files),
        [ROLES, _, ..] => Ok(vec![kind::role::decode(files::read_document(&file)?)?]),
        [DATACENTERS, _, key::KEY_LIST_FILE] => {
            key::decode_list(&tribune_os::read_text_file(file, DIRECTORY_BYTES_MAX)?)
        }
        [DATACENTERS, _, KEYS, name] => {
            let value = tribune_os::read_bytes(&File::open(file)?, tribune_os::DOCUMENT_BYTES_MAX)?;
            Ok(vec![key::decode_file(name, value)?])
        }
        [DATACENTERS, _, folder, _] => {
            let Some((_, decode)) = kind::DOCUMENT_FOLDERS.iter().find(|(name, _)| name == folder) else {
                bail!("a datacenter has no folder {folder}{}", list_folders(folder));
            };
            decode(files::read_document(&file)?)
        }
        _ => bail!("the file belongs in a folder of {DATACENTERS}/NAME/{}", list_folders("")),
    }
}

/// Returns the folder that was probably meant, or else all of them.
fn list_folders(wrong: &str) -> String {
    let folders: Vec<&str> = kind::DOCUMENT_FOLDERS.iter().map(|(name, _)| *name).chain([KEYS]).collect();
    if [POLICIES, ROLES].contains(&wrong) {
        return format!(": {wrong} are global, so move the folder to the top");
    }
    let nearest = suggestion(wrong, folders.iter().copied());
    if nearest.is_empty() { format!(" (use {})", folders.join(", ")) } else { nearest }
}
