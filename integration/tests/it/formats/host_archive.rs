//! The configuration and data directories of a stopped host, in one file that any host can unpack.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::Read as _;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use anyhow::{Result, ensure};
use flate2::Compression;
use flate2::read::GzDecoder;
use flate2::write::GzEncoder;
use tar::{EntryType, Header};
use tribune_integration::machine::{Machine, OVERRIDES_FILE, has_text};

/// What an archived configuration has instead of the host's directory and address.
const ROOT: &str = "@ROOT@/";
const ADDRESS: &str = "\"@ADDRESS@\"";

/// Writes the entries `names` of a host to `file`, without the test's own configuration.
pub(super) fn pack(host: &Machine, names: &[&str], file: &Path) -> Result<()> {
    let mut archive = tar::Builder::new(GzEncoder::new(File::create(file)?, Compression::best()));
    let mut remaining: Vec<PathBuf> = names.iter().map(PathBuf::from).collect();
    let root = host.path("");
    let root_text = root.display().to_string();
    while let Some(name) = remaining.pop() {
        let path = root.join(&name);
        let metadata = fs::metadata(&path)?;
        // The header has no owner and no time.
        let mut header = Header::new_gnu();
        header.set_mode(metadata.permissions().mode() & 0o777);
        let mut content = Vec::new();
        if metadata.is_dir() {
            header.set_entry_type(EntryType::Directory);
            for entry in fs::read_dir(&path)? {
                remaining.push(name.join(entry?.file_name()));
            }
        } else if metadata.is_file() && name != Path::new(OVERRIDES_FILE) {
            content = fs::read(&path)?;
        } else {
            // A killed agent leaves its socket behind.
            continue;
        }

        if is_configuration(&name) {
            let text = String::from_utf8(content)?.replace(&root_text, ROOT);
            content = text.replace(&format!("\"{}\"", host.address), ADDRESS).into_bytes();
        }
        ensure!(!has_text(&content, &root_text), "{} has a path of this machine", name.display());
        header.set_size(content.len() as u64);
        archive.append_data(&mut header, &name, content.as_slice())?;
    }
    archive.into_inner()?.finish()?;
    Ok(())
}

/// Gives a host the files in an archive.
pub(crate) fn unpack(file: &Path, host: &Machine) -> Result<()> {
    let root = host.path("");
    tar::Archive::new(GzDecoder::new(File::open(file)?)).unpack(&root)?;
    for (name, content) in read_files(file)? {
        if is_configuration(&name) {
            let text = String::from_utf8(content)?.replace(ROOT, &root.display().to_string());
            fs::write(root.join(name), text.replace(ADDRESS, &format!("\"{}\"", host.address)))?;
        }
    }
    Ok(())
}

/// Returns the contents of the files in an archive, by path.
pub(crate) fn read_files(file: &Path) -> Result<BTreeMap<PathBuf, Vec<u8>>> {
    let mut files = BTreeMap::new();
    for entry in tar::Archive::new(GzDecoder::new(File::open(file)?)).entries()? {
        let mut entry = entry?;
        if entry.header().entry_type().is_file() {
            let mut content = Vec::new();
            entry.read_to_end(&mut content)?;
            files.insert(entry.path()?.into_owned(), content);
        }
    }
    Ok(files)
}

fn is_configuration(name: &Path) -> bool {
    name.extension().is_some_and(|extension| extension == "hcl")
}
