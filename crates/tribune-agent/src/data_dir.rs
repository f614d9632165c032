//! The data directory, which is locked by one process at a time and records its datacenter and node ID.
//!
//! `DATA_ENTRIES` is the only list of its files. In a data directory of Consul, they are all in the subdirectory
//! `tribune`, and nothing else is written.

mod consul;
pub(crate) mod development;
pub(crate) mod host_file;
pub(crate) mod owned_files;
pub(crate) mod saved_route;

use std::cmp::Ordering;
use std::fs::{self, DirBuilder, File, OpenOptions, Permissions};
use std::io;
use std::os::unix::fs::{DirBuilderExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, anyhow, bail, ensure};
use nix::fcntl::{Flock, FlockArg};
use serde::{Deserialize, Serialize};
use tribune_core::DatacenterName;
use tribune_net::AgentCa;
use tribune_os::DEFAULT_MODE;

pub use consul::import_from_consul;
pub(crate) use consul::locate;

/// The data directory format that this version reads and writes.
const FORMAT: u32 = 2;

/// Defines a constant for each entry of the data directory, and the list of all of them.
macro_rules! data_entries {
    ($($(#[$doc:meta])* $visibility:vis $name:ident = $file:literal;)*) => {
        $($(#[$doc])* $visibility const $name: &str = $file;)*

        /// The contents of a data directory, in the order in which `tribune reset` removes them.
        pub(crate) const DATA_ENTRIES: &[&str] = &[$($name),*];
    };
}

// The CA key is removed first, so that no server starts with the rest. What identifies the directory, or permits its
// removal, goes last.
data_entries! {
    /// A server's copy of the built-in CA or of the `auto_encrypt` CA, with its key.
    pub(crate) CA_FILE = "auto-encrypt-ca.json";
    /// The key of an enrolled host, and what it has enrolled as.
    pub(crate) HOST_KEY_FILE = "host-key.json";
    /// The secret that encrypts a server's backups.
    pub(crate) BACKUP_SECRET_FILE = "backup.secret";
    /// The secrets that it has replaced, which open earlier backups.
    pub(crate) EARLIER_SECRETS_FILE = "backup.earlier-secrets";
    /// Describes a server's last backup.
    pub(crate) LAST_BACKUP_FILE = "last-backup.json";
    /// The state of a backup, until the server's first start.
    pub(crate) RESTORED_STATE_FILE = "restored-state.bin";
    /// The subdirectory with the Raft log, the vote and the snapshots.
    pub RAFT_DIR = "raft";
    /// The gossip keys and members, and the servers that a client agent has verified.
    pub(crate) GOSSIP_DIR = "serf";
    /// The agent's own services and checks.
    pub(crate) LOCAL_AGENT_DIR = "local";
    /// The services and checks from `tribune takeover import`, in Consul's format, until the agent's first start.
    pub(crate) IMPORT_DIR = "import";
    /// The cached services of other datacenters.
    pub(crate) FEDERATION_DIR = "federation";
    /// The record of the hosts that have looked up each service.
    pub(crate) CALLERS_FILE = "callers.bin";
    /// That record as it was found, if it was damaged.
    pub(crate) DAMAGED_CALLERS_FILE = "callers.damaged";
    /// A server's record of when tokens were used, and which hosts hold them.
    pub(crate) TOKEN_USAGE_FILE = "token-usage.bin";
    /// The agent's tokens that were set through the API.
    pub(crate) AGENT_TOKENS_FILE = "acl-tokens.json";
    /// Written by an operator to allow another bootstrap of the ACLs.
    pub(crate) BOOTSTRAP_RESET_FILE = "acl-bootstrap-reset";
    /// The history of the built-in CA, once that has been rotated.
    pub(crate) CA_HISTORY_FILE = "ca-history.json";
    /// The roots of that history which are still trusted, for HTTPS clients.
    pub ROTATED_ROOTS_FILE = "ca.pem";
    /// The IDs and RPC addresses of the servers, as the leader last reported.
    pub(crate) SERVERS_FILE = "server-addresses.json";
    /// The address that an enrolled host last advertised, and its interface.
    pub(crate) KEPT_ADDRESS_FILE = "advertised-address.json";
    /// What `tribune init` or `tribune join -wan` has left for the server to do.
    pub(crate) SETUP_FILE = "setup.json";
    /// The operator socket of an agent that does not use the package's directories.
    pub OPERATOR_SOCKET_FILE = "operator.sock";
    /// The route that the agent last followed in a migration from Consul.
    pub(crate) TAKEOVER_FILE = "takeover.json";
    /// The node's UUID.
    pub(crate) NODE_ID_FILE = "node-id";
    /// Exists from when a server has left its data to other servers until the directory is opened again.
    pub(crate) DEPARTED_FILE = "departed";
    /// Exists if the directory was created with `-dev`, and only development agents have used it.
    pub(crate) DEVELOPMENT_FILE = "development";
    /// Locked while an agent runs.
    pub(crate) LOCK_FILE = "lock";
    /// The marker, with the format and the datacenter.
    pub(crate) MARKER_FILE = "tribune.json";
    /// The secrets of a joining host, from before its request until its configuration is written.
    pub(crate) SECRETS_FILE = "enrollment.json";
    /// The configuration of an agent that has enrolled by itself.
    pub(crate) ENROLLMENT_DIR = "enrollment";
}

/// The configuration file that an enrollment writes. It sorts first, so that other files override it.
pub const ENROLLED_CONFIG_FILE: &str = "00-agent.hcl";

/// The file in [`GOSSIP_DIR`] with the gossip keys.
pub(crate) const KEYRING_FILE: &str = "local.keyring";

/// The datacenter name used in example commands.
const EXAMPLE_DATACENTER: &str = "dc1";

/// Paths that exist only in a Tribune data directory.
const TRIBUNE_FILES: [&str; 3] = ["raft/identity", "raft/log.redb", LOCAL_AGENT_DIR];

/// An error for a data directory that is not this agent's, or whose marker or node ID is damaged. Unlike an I/O error or
/// a held lock, it recurs on every start until an operator intervenes.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct RejectedDataDir(pub(crate) String);

/// The marker file of a data directory.
#[derive(Debug, Serialize, Deserialize)]
struct DataDirMarker {
    format: u32,
    datacenter: String,
}

impl DataDirMarker {
    /// The content of the marker for a directory of this datacenter.
    fn json_for(datacenter: &str) -> String {
        serde_json::json!(Self { format: FORMAT, datacenter: datacenter.to_owned() }).to_string()
    }
}

/// A data directory that is exclusively locked until this value is dropped.
#[derive(Debug)]
pub struct DataDir {
    path: PathBuf,
    node_id: String,
    _lock: Flock<File>,
}

impl DataDir {
    /// Opens and locks the directory, creating it if necessary. `configured_id` is the configured node ID.
    /// `generated_id` is used if no ID is configured or stored. On error, the contents are unchanged.
    pub(crate) fn open(
        path: &Path,
        datacenter: &DatacenterName,
        configured_id: Option<&str>,
        generated_id: &str,
    ) -> anyhow::Result<Self> {
        Self::open_replacing(None, path, datacenter, configured_id, generated_id)
    }

    /// Like [`Self::open`]. A new directory inherits its identity from `consul`, the data directory of a Consul agent.
    pub(crate) fn open_replacing(
        consul: Option<&Path>,
        path: &Path,
        datacenter: &DatacenterName,
        configured_id: Option<&str>,
        generated_id: &str,
    ) -> anyhow::Result<Self> {
        check_format(path)?;
        create_directory(path)?;
        let lock = lock_directory(path)?;
        check_marker(path, datacenter, consul)?;
        let node_id = load_node_id(path, configured_id, generated_id)?;
        let departed = path.join(DEPARTED_FILE);
        if departed.exists() {
            let removed = fs::remove_file(&departed).and_then(|()| tribune_os::sync_directory(path));
            removed.map_err(|source| io_error("remove", &departed, source, "check that the user has write access"))?;
        }
        Ok(Self { path: path.to_owned(), node_id, _lock: lock })
    }

    /// Opens a directory that an agent has used before, and returns its datacenter with it.
    pub fn open_existing(path: &Path) -> anyhow::Result<(Self, String)> {
        let path = &locate(Some(path.to_owned()), None).0.unwrap_or_default();
        let readable = "specify the data_dir of a server that has run before, as a user with read access";
        let marker = read_marker(path, EXAMPLE_DATACENTER, readable)?;
        let marker =
            marker.with_context(|| format!("data_dir {}: not used by any agent yet; {readable}", path.display()))?;
        let datacenter = DatacenterName::new(marker.datacenter.as_str())
            .map_err(|error| damaged_file(&path.join(MARKER_FILE), error))?;
        let id = path.join(NODE_ID_FILE);
        let persisted = fs::read_to_string(&id).map_err(|source| io_error("read", &id, source, readable))?;
        Ok((Self::open(path, &datacenter, None, persisted.trim())?, marker.datacenter))
    }

    /// The node's UUID.
    pub fn node_id(&self) -> &str {
        &self.node_id
    }

    /// Records that the datacenter no longer needs this server, so that `tribune reset` may remove its data.
    pub(crate) fn record_departure(&self) -> anyhow::Result<()> {
        write_atomically(&self.path.join(DEPARTED_FILE), "", DEFAULT_MODE)
    }

    /// Returns a subdirectory, creating it if necessary.
    pub fn create_subdir(&self, name: &str) -> anyhow::Result<PathBuf> {
        let dir = self.path.join(name);
        let usable = "check that the user has write access";
        create_directory(&dir)?;
        // The contents include secrets, so restrict access regardless of the parent's permissions.
        fs::set_permissions(&dir, Permissions::from_mode(0o700))
            .map_err(|source| io_error("restrict permissions", &dir, source, usable))?;
        Ok(dir)
    }
}

/// Rejects a directory whose marker names another format. It only reads, and must precede every write to the directory.
/// A marker that is missing or damaged is reported when the directory is opened.
pub fn check_format(path: &Path) -> Result<(), RejectedDataDir> {
    let text = fs::read_to_string(path.join(MARKER_FILE)).unwrap_or_default();
    let Ok(DataDirMarker { format, .. }) = serde_json::from_str(&text) else { return Ok(()) };

    let advice = match format.cmp(&FORMAT) {
        Ordering::Equal => return Ok(()),
        Ordering::Greater => "Run the version that wrote it",
        Ordering::Less => "No release has written this format: use an empty data_dir",
    };
    Err(RejectedDataDir(format!(
        "data_dir {}: has format {format} according to {MARKER_FILE}, but this version supports {FORMAT}; nothing was \
         changed. {advice}",
        path.display()
    )))
}

/// Checks that no agent is running in a directory, and that it belongs to no other datacenter. It writes nothing.
pub(crate) fn check_free_for(path: &Path, datacenter: &DatacenterName, reset_command: &str) -> anyhow::Result<()> {
    check_format(path)?;
    lock_if_used(path)?;
    let marker = read_marker(path, datacenter.as_str(), "run this as root")?;
    let other = marker.map(|marker| marker.datacenter).filter(|name| name != datacenter.as_str());
    other.map_or(Ok(()), |name| {
        bail!("data_dir {}: belongs to datacenter {name}; first run `{reset_command}`", path.display())
    })
}

/// Creates the directory with owner-only permissions. An existing directory keeps its permissions.
pub fn create_directory(path: &Path) -> anyhow::Result<()> {
    let usable = "check that the path is correct and the user has write access";
    create_durably(path).map_err(|source| io_error("create it", path, source, usable))
}

/// Creates a directory with its missing ancestors, and fsyncs the parent of each. Otherwise a power failure could
/// remove a new directory together with the files that were synced inside it.
fn create_durably(path: &Path) -> io::Result<()> {
    let path = std::path::absolute(path)?;
    let missing = path.ancestors().take_while(|directory| !directory.exists()).count();
    DirBuilder::new().recursive(true).mode(0o700).create(&path)?;
    path.ancestors().skip(1).take(missing).try_for_each(tribune_os::sync_directory)
}

/// Locks a directory in which an agent has run. It creates no file, which the agent's user might be unable to open.
pub(crate) fn lock_if_used(path: &Path) -> anyhow::Result<Option<Flock<File>>> {
    path.join(LOCK_FILE).exists().then(|| lock_directory(path)).transpose()
}

fn lock_directory(path: &Path) -> anyhow::Result<Flock<File>> {
    let file = path.join(LOCK_FILE);
    let usable = "check that the user has write access and the file system is not read-only";
    let open = OpenOptions::new().create(true).truncate(false).write(true).open(&file);
    let open = open.map_err(|source| io_error("write", &file, source, usable))?;
    Flock::lock(open, FlockArg::LockExclusiveNonblock).map_err(|(_, errno)| match errno {
        nix::errno::Errno::EWOULDBLOCK => anyhow!(
            "data_dir {}: another agent is running in it; stop that agent, or use a different data_dir",
            path.display()
        ),
        other => io_error("lock", &file, other.into(), "use a file system that supports locks, such as a local disk"),
    })
}

/// Rejects a directory that belongs to another datacenter. Initializes it if it is unused.
fn check_marker(path: &Path, datacenter: &DatacenterName, consul: Option<&Path>) -> anyhow::Result<()> {
    let display_path = path.display();
    let Some(marker) = read_marker(path, datacenter.as_str(), "check that the user has read access")? else {
        consul.map(|consul| consul::inherit_identity(consul, path)).transpose()?;
        return write_atomically(&path.join(MARKER_FILE), DataDirMarker::json_for(datacenter.as_str()), DEFAULT_MODE);
    };
    let found = marker.datacenter;
    let expected = datacenter.as_str();

    ensure!(
        found == expected,
        RejectedDataDir(format!(
            "data_dir {display_path}: belongs to datacenter {found:?} according to {MARKER_FILE}, but this agent is in \
             {expected:?}; set datacenter = {found:?}, or use a different data_dir. To rename a datacenter, run \
             `tribune snapshot save` under its old name, start the servers with empty data directories, and run \
             `tribune snapshot restore -force`"
        ))
    );
    Ok(())
}

/// Reads the marker, if a Tribune agent has used the directory. `datacenter` is the name suggested in the repair hint.
fn read_marker(path: &Path, datacenter: &str, readable: &'static str) -> anyhow::Result<Option<DataDirMarker>> {
    let file = path.join(MARKER_FILE);
    let problem = match fs::read_to_string(&file) {
        Ok(text) => match serde_json::from_str(&text) {
            Ok(marker) => return Ok(Some(marker)),
            Err(error) => format!("is damaged ({error})"),
        },
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(io_error("read", &file, error, readable)),
        Err(_) if TRIBUNE_FILES.iter().any(|name| path.join(name).exists()) => "is missing".to_owned(),
        Err(_) => return Ok(None),
    };
    bail!(RejectedDataDir(format!(
        "data_dir {}: the marker file tribune.json {problem}; the data itself is unchanged. If it belongs to \
         datacenter {datacenter} and this version wrote it, recreate the marker with: echo '{}' > {file:?}",
        path.display(),
        DataDirMarker::json_for(datacenter)
    )))
}

fn load_node_id(path: &Path, configured: Option<&str>, generated: &str) -> anyhow::Result<String> {
    let file = path.join(NODE_ID_FILE);
    let persisted = match fs::read_to_string(&file) {
        Ok(text) => text.trim().to_lowercase(),
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            let id = configured.unwrap_or(generated).to_owned();
            write_atomically(&file, &id, DEFAULT_MODE)?;
            return Ok(id);
        }
        Err(error) => return Err(io_error("read", &file, error, "check that the user has read access")),
    };
    if uuid::Uuid::parse_str(&persisted).is_err() {
        return Err(damaged_file(&file, format!("{persisted:?} is not a UUID")));
    }
    if let Some(configured) = configured.filter(|configured| *configured != persisted) {
        bail!(RejectedDataDir(format!(
            "data_dir {}: belongs to node {persisted}, but node_id is {configured}; remove node_id, or use a different \
             data_dir",
            path.display()
        )));
    }
    Ok(persisted)
}

/// Reads the CA in a data directory. Returns `None` if there is none, and fails if it is damaged.
pub(crate) fn read_ca_file(data_dir: &Path) -> anyhow::Result<Option<AgentCa>> {
    let file = data_dir.join(CA_FILE);
    let read = || {
        let ca: AgentCa = serde_json::from_slice(&std::fs::read(&file)?)?;
        ca.validity()?;
        anyhow::Ok(ca)
    };
    file.exists().then(read).transpose().with_context(|| format!("{} cannot be read", file.display()))
}

/// Calls [`tribune_os::replace_file`] and adds advice for the operator to its error.
pub(crate) fn write_atomically(file: &Path, content: impl AsRef<[u8]>, mode: u32) -> anyhow::Result<()> {
    tribune_os::replace_file(file, content.as_ref(), mode)
        .map_err(|source| io_error("write", file, source, "check that the disk has space and is not read-only"))
}

fn io_error(action: &str, path: &Path, source: io::Error, advice: &str) -> anyhow::Error {
    anyhow!("data_dir {}: cannot {action}: {source}; {advice}", path.display())
}

fn damaged_file(file: &Path, detail: impl std::fmt::Display) -> anyhow::Error {
    anyhow::Error::new(RejectedDataDir(format!(
        "data_dir: {} is damaged: {detail}; restore this file, the other data is unchanged. A server's ID is also \
         stored in raft/identity",
        file.display()
    )))
}

#[cfg(test)]
mod tests {
    use super::*;

    const ID: &str = "6d4a2f3c-0b1e-4c5d-8f7a-9e0b1c2d3e4f";
    const OTHER: &str = "00000000-0b1e-4c5d-8f7a-9e0b1c2d3e4f";

    fn dc(name: &str) -> DatacenterName {
        DatacenterName::new(name).unwrap()
    }

    #[test]
    fn the_node_keeps_its_id() {
        let dir = tempfile::tempdir().unwrap();
        let first = DataDir::open(dir.path(), &dc("dc1"), None, ID).unwrap();
        assert_eq!(first.node_id(), ID);
        drop(first);
        let second = DataDir::open(dir.path(), &dc("dc1"), None, OTHER).unwrap();
        assert_eq!(second.node_id(), ID);
        drop(second);
        let error = DataDir::open(dir.path(), &dc("dc1"), Some(OTHER), OTHER).unwrap_err();
        assert!(error.to_string().contains("remove node_id"), "{error}");
    }

    #[test]
    fn new_data_dir_is_private() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("data");
        let _taken = DataDir::open(&path, &dc("dc1"), None, ID).unwrap();
        assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o700);
    }

    #[test]
    fn existing_subdirectories_are_made_private() {
        let dir = tempfile::tempdir().unwrap();
        let data_dir = DataDir::open(dir.path(), &dc("dc1"), None, ID).unwrap();
        let open = dir.path().join("open");
        fs::create_dir(&open).unwrap();
        fs::set_permissions(&open, Permissions::from_mode(0o755)).unwrap();
        for name in ["open", "new"] {
            let path = data_dir.create_subdir(name).unwrap();
            assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o700, "{name}");
        }
    }

    #[test]
    fn data_dir_lock_is_exclusive() {
        let dir = tempfile::tempdir().unwrap();
        let _first = DataDir::open(dir.path(), &dc("dc1"), None, ID).unwrap();
        let error = DataDir::open(dir.path(), &dc("dc1"), None, ID).unwrap_err();
        assert!(error.to_string().contains("another agent is running in it"), "{error}");
        assert!(!error.is::<RejectedDataDir>(), "a restart can succeed");
    }

    #[test]
    fn foreign_or_damaged_data_dir_is_rejected_and_untouched() {
        let check = |name: &str, text: &str, expected: &str| {
            let dir = tempfile::tempdir().unwrap();
            let file = dir.path().join(name);
            fs::create_dir_all(file.parent().unwrap()).unwrap();
            fs::write(&file, text).unwrap();
            let error = DataDir::open(dir.path(), &dc("dc1"), None, ID).unwrap_err();
            assert!(error.is::<RejectedDataDir>() && error.to_string().contains(expected), "{error}");
            assert_eq!(fs::read_to_string(&file).unwrap(), text);
        };
        check("tribune.json", "{\"format\":2,\"datacenter\":\"dc2\"}", "belongs to datacenter \"dc2\"");
        check("tribune.json", "{\"format\":9,\"datacenter\":\"dc1\"}", "has format 9");
        check("tribune.json", "{\"form", "is damaged");
        check("node-id", "not an id", "is not a UUID");
    }

    #[test]
    fn suggested_command_restores_a_lost_marker_file() {
        for damage in [None, Some("{\"form")] {
            let dir = tempfile::tempdir().unwrap();
            let path = dir.path().join("it's data");
            drop(DataDir::open(&path, &dc("dc7"), None, ID).unwrap().create_subdir(RAFT_DIR).unwrap());
            fs::write(path.join("raft/log.redb"), "precious").unwrap();
            fs::create_dir_all(path.join("serf")).unwrap();
            match damage {
                None => fs::remove_file(path.join(MARKER_FILE)).unwrap(),
                Some(text) => fs::write(path.join(MARKER_FILE), text).unwrap(),
            }

            let error = DataDir::open(&path, &dc("dc7"), None, OTHER).unwrap_err().to_string();
            assert!(!error.contains("empty") && !error.contains("Consul"), "{error}");
            let (_, command) = error.split_once("marker with: ").unwrap();
            assert!(std::process::Command::new("sh").args(["-c", command]).status().unwrap().success());
            assert_eq!(DataDir::open(&path, &dc("dc7"), None, OTHER).unwrap().node_id(), ID);
            assert_eq!(fs::read_to_string(path.join("raft/log.redb")).unwrap(), "precious");
        }
    }

    #[test]
    fn a_path_that_cannot_be_a_directory_is_an_error() {
        let error = DataDir::open(Path::new("/proc/none"), &dc("dc1"), None, ID).unwrap_err().to_string();
        assert!(error.contains("/proc/none") && error.contains("check that the path is correct"), "{error}");
        let file = tempfile::NamedTempFile::new().unwrap();
        assert!(DataDir::open(file.path(), &dc("dc1"), None, ID).is_err());
    }
}
