//! The directory that an export writes to. Files that define no object, such as a README or `.git`, are never touched.

use std::fs::{self, DirBuilder};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, bail, ensure};
use tribune_os::{PRIVATE_MODE, replace_file_unsynced};

use super::layout::ExportedFiles;
use crate::cli::directory::counted;
use crate::cli::directory::files::{self, DATACENTERS, IDENTITY_FILE, KEYS};
use crate::cli::directory::load::LoadedDirectory;

/// Keys are as confidential as the token that has read them.
const FOLDER_MODE: u32 = 0o700;

/// Maximum number of files that an error names.
const NAMED_FILES_MAX: usize = 20;

const ATTRIBUTES_FILE: &str = ".gitattributes";

const IDENTITY_COMMENT: &str = "\
# `tribune apply -prune` deletes only what a directory with this ID has created.
# Keep it in version control, and give a copy that serves another purpose a new one.
";

pub(super) struct ExportTarget {
    root: PathBuf,
    has_identity: bool,
    /// The files that define objects, sorted.
    existing: Vec<String>,
}

/// How a directory differs from an export.
#[derive(Default)]
pub(super) struct TargetChanges {
    added: Vec<String>,
    overwritten: Vec<String>,
    deleted: Vec<String>,
}

impl ExportTarget {
    /// Lists the directory, if it exists. Fails if it has a symbolic link, through which a file could leave it.
    pub(super) fn open(root: &Path) -> anyhow::Result<Self> {
        let mut target = Self { root: root.to_owned(), has_identity: false, existing: Vec::new() };
        if !root.try_exists().with_context(|| format!("Error: cannot read {}", root.display()))? {
            return Ok(target);
        }
        let listing = files::list_files(root).context("Error")?;
        if let Some(problem) = listing.problems.first() {
            bail!("Error: {problem}\nNothing was written. Export into a directory of its own.");
        }
        target.has_identity = files::read_identity(root)?.is_some();
        target.existing = listing.files;
        Ok(target)
    }

    /// Decodes the existing files.
    pub(super) fn decode(&self) -> LoadedDirectory {
        LoadedDirectory::decode(&self.root, &self.existing)
    }

    /// Compares the files. One that the export lacks is to be deleted only if it `is_obsolete`.
    pub(super) fn compare(
        &self,
        files: &ExportedFiles,
        is_obsolete: impl Fn(&str) -> bool,
    ) -> anyhow::Result<TargetChanges> {
        let mut changes = TargetChanges::default();
        for (path, content) in files {
            if self.existing.binary_search(path).is_err() {
                changes.added.push(path.clone());
                continue;
            }
            let file = self.root.join(path);
            if fs::read(&file).with_context(|| format!("Error: cannot read {}", file.display()))? != *content {
                changes.overwritten.push(path.clone());
            }
        }
        for path in self.existing.iter().filter(|path| !files.contains_key(*path)) {
            if is_obsolete(path) {
                changes.deleted.push(path.clone());
            }
        }
        Ok(changes)
    }

    pub(super) fn write(&self, files: &ExportedFiles, changes: &TargetChanges) -> anyhow::Result<()> {
        if !self.has_identity {
            self.write_file(IDENTITY_FILE, format!("{IDENTITY_COMMENT}{}\n", files::new_identity()).as_bytes())?;
            if fs::symlink_metadata(self.root.join(ATTRIBUTES_FILE)).is_err() {
                let rule = format!("# A key has exactly the bytes of its file.\n{DATACENTERS}/*/{KEYS}/** -text\n");
                self.write_file(ATTRIBUTES_FILE, rule.as_bytes())?;
            }
        }
        // These go first, because a file may give way to a folder of the same name.
        for path in &changes.deleted {
            let file = self.root.join(path);
            fs::remove_file(&file).with_context(|| format!("cannot delete {}", file.display()))?;
            for folder in Path::new(path).ancestors().skip(1).filter(|folder| !folder.as_os_str().is_empty()) {
                // This fails for a folder that is not empty.
                let _ = fs::remove_dir(self.root.join(folder));
            }
        }
        for path in changes.added.iter().chain(&changes.overwritten) {
            self.write_file(path, &files[path])?;
        }
        Ok(())
    }

    fn write_file(&self, path: &str, content: &[u8]) -> anyhow::Result<()> {
        let file = self.root.join(path);
        let write = || {
            DirBuilder::new().recursive(true).mode(FOLDER_MODE).create(file.parent().unwrap_or(&self.root))?;
            replace_file_unsynced(&file, content, PRIVATE_MODE)
        };
        write().with_context(|| format!("cannot write {}", file.display()))
    }
}

impl TargetChanges {
    fn losses(&self) -> impl Iterator<Item = String> {
        let overwritten = self.overwritten.iter().map(|path| format!("~ {path}\n"));
        overwritten.chain(self.deleted.iter().map(|path| format!("- {path}\n")))
    }

    /// Lists the files that are overwritten or deleted.
    pub(super) fn describe_losses(&self) -> String {
        self.losses().collect()
    }

    /// Fails if a file would be overwritten or deleted, because it may have changes that were never applied.
    pub(super) fn refuse_losses(&self, root: &Path) -> anyhow::Result<()> {
        let count = self.losses().count();
        ensure!(
            count == 0,
            "Error: the export would overwrite (~) or delete (-) {} in {}:\n{}Nothing was written. Commit or apply \
             your changes, and add -force.",
            counted(count, "file"),
            root.display(),
            self.losses().take(NAMED_FILES_MAX).collect::<String>()
        );
        Ok(())
    }
}
