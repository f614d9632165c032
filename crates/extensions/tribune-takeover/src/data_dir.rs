//! Reads the registrations in a Consul agent's data directory, which may be in use, and encodes those for a new one.

use std::fs::{self, File};
use std::io::{self, ErrorKind, Read as _};
use std::path::Path;

use tribune_core::Timestamp;
use tribune_core::acl::TokenSecret;
use tribune_local::{ImportedRegistrations, ImportedTtlResult};
use tribune_snapshot::consul::{ConsulAgentFile, SavedCheck, SavedService, SavedTtlResult};

/// Maximum size of a file, in bytes. Consul accepts far smaller registrations.
const FILE_BYTES_MAX: u64 = 16 << 20;

/// Returns the services and checks that were registered through Consul's API. Blocks the thread.
///
/// # Errors
///
/// Names the first file that cannot be read, because a missing service would be deregistered.
pub fn read_registrations(directory: &Path) -> Result<ImportedRegistrations, String> {
    fs::read_dir(directory).map_err(|error| read_failure(directory, &error))?;
    let mut imported = ImportedRegistrations::default();
    read_files(&directory.join("services"), |file, _| {
        imported.services.extend(SavedService::decode(file)?.map(|saved| (saved.instance, saved.token)));
        Ok(())
    })?;
    read_files(&directory.join("checks/state"), |file, _| {
        let SavedTtlResult { id, status, output, expires } = SavedTtlResult::decode(file)?;
        imported.ttl_results.push(ImportedTtlResult { id, status, output, expires });
        Ok(())
    })?;

    let renewed: std::collections::BTreeSet<_> = imported.ttl_results.iter().map(|result| result.id.folded()).collect();
    read_files(&directory.join("checks"), |file, registered| {
        let Some(SavedCheck { spec, token }) = SavedCheck::decode(file)? else { return Ok(()) };
        if let Some(ttl) = spec.definition.ttl
            && !renewed.contains(&spec.id.folded())
        {
            let id = spec.id.clone();
            let status = spec.status;
            let expires = registered.saturating_add(ttl);
            imported.ttl_results.push(ImportedTtlResult { id, status, output: String::new(), expires });
        }
        imported.checks.push((spec, token));
        Ok(())
    })?;
    Ok(imported)
}

/// Returns the files from which the Consul agent of `node` loads these registrations when it starts.
pub fn encode_registrations(registrations: ImportedRegistrations, node: &str) -> Vec<ConsulAgentFile> {
    // Root may have registered something through the operator socket, whose secret is not for Consul.
    let for_consul = |token: Option<TokenSecret>| token.filter(|secret| !secret.is_of_host());
    let mut files = Vec::new();
    for (instance, token) in registrations.services {
        files.push(SavedService { instance, token: for_consul(token) }.encode());
    }
    for (spec, token) in registrations.checks {
        files.push(SavedCheck { spec, token: for_consul(token) }.encode(node));
    }
    for ImportedTtlResult { id, status, output, expires } in registrations.ttl_results {
        files.push(SavedTtlResult { id, status, output, expires }.encode());
    }
    files
}

/// Passes the content and the modification time of each file in `dir` to `take`.
fn read_files(dir: &Path, mut take: impl FnMut(&[u8], Timestamp) -> Result<(), String>) -> Result<(), String> {
    let entries = match fs::read_dir(dir) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
        entries => entries.map_err(|error| read_failure(dir, &error))?,
    };
    for entry in entries {
        let path = entry.map_err(|error| read_failure(dir, &error))?.path();
        // Consul writes a temporary file and renames it.
        if path.extension().is_some_and(|extension| extension == "tmp") {
            continue;
        }
        match read_file(&path) {
            Ok((content, modified)) => take(&content, modified).map_err(|reason| {
                format!("cannot import {}: {reason}; to do without that registration, remove the file", path.display())
            })?,
            Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::IsADirectory) => {}
            Err(error) => return Err(read_failure(&path, &error)),
        }
    }
    Ok(())
}

fn read_file(path: &Path) -> io::Result<(Vec<u8>, Timestamp)> {
    let file = File::open(path)?;
    let mut content = Vec::new();
    let modified = file.metadata()?.modified()?;
    file.take(FILE_BYTES_MAX).read_to_end(&mut content)?;
    Ok((content, modified.into()))
}

fn read_failure(path: &Path, error: &io::Error) -> String {
    let advice = match error.kind() {
        ErrorKind::PermissionDenied => "; run Tribune as the user that Consul runs as",
        _ => "",
    };
    format!("cannot read {}: {error}{advice}", path.display())
}

#[cfg(test)]
mod tests {
    use tribune_core::HealthStatus;

    use super::*;

    fn directory(files: &[(&str, &str)]) -> tempfile::TempDir {
        let directory = tempfile::tempdir().unwrap();
        for (name, content) in files {
            let path = directory.path().join(name);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, content).unwrap();
        }
        directory
    }

    #[test]
    fn registrations_of_the_api_and_maintenance_are_read() {
        let ttl = |id| {
            format!(
                r#"{{"Check":{{"CheckID":"{id}","Status":"passing"}},"ChkType":{{"TTL":60000000000}},"Source":"remote"}}"#
            )
        };
        let directory = directory(&[
            ("services/1", r#"{"Token":"t","Service":{"ID":"a","Service":"web","Port":80},"Source":"remote"}"#),
            ("services/2", r#"{"Service":{"ID":"b","Service":"web"},"Source":"local"}"#),
            ("services/3-0.tmp", "{"),
            ("services/configs/1", "{"),
            ("checks/1", &ttl("renewed")),
            ("checks/2", &ttl("new")),
            ("checks/3", r#"{"Check":{"CheckID":"_node_maintenance","Notes":"why"},"ChkType":null,"Source":"local"}"#),
            ("checks/state/1", r#"{"CheckID":"renewed","Output":"slow","Status":"warning","Expires":99}"#),
        ]);
        let read = read_registrations(directory.path()).unwrap();
        let [(instance, Some(token))] = &read.services[..] else { panic!("{read:?}") };
        assert_eq!((instance.id.as_str(), instance.port, token.expose_secret()), ("a", 80, "t"));
        assert_eq!(read.checks.len(), 3);
        assert!(read.checks.iter().any(|(spec, _)| &*spec.notes == "why" && spec.status == HealthStatus::Critical));

        let [renewed, new] = &read.ttl_results[..] else { panic!("{read:?}") };
        assert_eq!((renewed.status, renewed.expires), (HealthStatus::Warning, Timestamp(100_000)));
        assert!(new.status == HealthStatus::Passing && new.expires > renewed.expires);
    }

    #[test]
    fn a_damaged_file_or_a_missing_directory_is_an_error() {
        let directory = directory(&[("services/1", "")]);
        assert!(read_registrations(directory.path()).unwrap_err().contains("services/1"));
        assert!(read_registrations(&directory.path().join("none")).unwrap_err().contains("cannot read"));
    }
}
