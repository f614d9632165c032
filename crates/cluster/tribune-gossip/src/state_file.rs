//! Pool state persisted across restarts: member addresses and the user event clock.

use std::fs;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use tracing::warn;

use crate::keyring::write_private_file;

/// Maximum size of the state file.
const FILE_BYTES_MAX: u64 = 1 << 20;

/// Version of the file format.
const VERSION: u32 = 1;

/// The saved state.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SavedPoolState {
    /// The clock of user events.
    pub(crate) clock: u64,
    /// Whether the node had left, in which case it does not rejoin automatically.
    pub(crate) left: bool,
    pub(crate) members: Vec<SavedMember>,
}

/// A member known before the restart.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SavedMember {
    pub(crate) name: String,
    pub(crate) address: SocketAddr,
}

#[derive(Serialize, Deserialize)]
struct StateFileContent {
    version: u32,
    #[serde(flatten)]
    state: SavedPoolState,
}

/// The state file and its last known content.
#[derive(Debug)]
pub(crate) struct StateFile {
    path: PathBuf,
    /// The persisted state. Its members are never replaced by an empty list, because they are needed most when all are
    /// unreachable.
    state: SavedPoolState,
    rejoin_after_leave: bool,
    /// Whether this process has written the file.
    written: bool,
}

/// New content of the file, ready to be written.
#[derive(Debug)]
pub(crate) struct StateFileDraft {
    path: PathBuf,
    content: Vec<u8>,
}

impl StateFile {
    /// Reads the file. A corrupt file is renamed and logged, and the pool starts without known members.
    pub(crate) fn open(path: &Path, rejoin_after_leave: bool) -> Self {
        let state = match read_state(path) {
            Ok(state) => state.unwrap_or_default(),
            Err(reason) => {
                let mut aside = path.as_os_str().to_owned();
                aside.push(".damaged");
                let moved = fs::rename(path, &aside);
                warn!(path = %path.display(), %reason, aside = %aside.display(), moved = moved.is_ok(), "moved corrupt gossip state file aside; relying on retry_join to find members");
                SavedPoolState::default()
            }
        };
        Self { path: path.to_owned(), state, rejoin_after_leave, written: false }
    }

    pub(crate) fn event_clock(&self) -> u64 {
        self.state.clock
    }

    /// Whether the file names no member.
    pub(crate) fn has_no_members(&self) -> bool {
        self.state.members.is_empty()
    }

    /// Returns the addresses of the saved members, unless the node had left and must not rejoin.
    pub(crate) fn seed_addresses(&self) -> impl Iterator<Item = SocketAddr> {
        let has_left = self.state.left && !self.rejoin_after_leave;
        let seeds: &[_] = if has_left { &[] } else { self.state.members.as_slice() };
        seeds.iter().map(|member| member.address)
    }

    /// Serializes `state` for writing. Returns `None` if it is unchanged since the last write.
    pub(crate) fn prepare_write(&mut self, mut state: SavedPoolState) -> Option<StateFileDraft> {
        if state.members.is_empty() {
            state.members.clone_from(&self.state.members);
        }
        if self.written && state == self.state {
            return None;
        }
        self.state = state.clone();
        self.written = true;
        let content = serde_json::to_vec_pretty(&StateFileContent { version: VERSION, state }).ok()?;
        Some(StateFileDraft { path: self.path.clone(), content })
    }
}

impl StateFileDraft {
    pub(crate) fn write(self) {
        if let Err(error) = write_private_file(&self.path, &self.content) {
            warn!(path = %self.path.display(), %error, "failed to write gossip state file");
        }
    }
}

fn read_state(path: &Path) -> Result<Option<SavedPoolState>, String> {
    match fs::metadata(path) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(error.to_string()),
        Ok(about) if about.len() > FILE_BYTES_MAX => return Err("file is too large".into()),
        Ok(_) => {}
    }
    let content = fs::read(path).map_err(|error| error.to_string())?;
    let content: StateFileContent = serde_json::from_slice(&content).map_err(|error| error.to_string())?;
    if content.version != VERSION {
        return Err(format!("unsupported file version {}, expected {VERSION}", content.version));
    }
    Ok(Some(content.state))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn state(members: &[u16]) -> SavedPoolState {
        let member = |port: &u16| SavedMember { name: format!("n{port}"), address: ([127, 0, 0, 1], *port).into() };
        SavedPoolState { clock: 7, left: false, members: members.iter().map(member).collect() }
    }

    #[test]
    fn state_file_round_trips() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("serf/local.snapshot");
        let mut file = StateFile::open(&path, false);
        assert_eq!((file.event_clock(), file.seed_addresses().count()), (0, 0));
        file.prepare_write(state(&[1, 2])).unwrap().write();
        assert!(file.prepare_write(state(&[1, 2])).is_none(), "unchanged");
        let again = StateFile::open(&path, false);
        assert_eq!((again.event_clock(), again.seed_addresses().count()), (7, 2));
    }

    #[test]
    fn seeds_survive_isolation_but_not_leave() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("state");
        let mut file = StateFile::open(&path, false);
        file.prepare_write(state(&[1])).unwrap().write();
        assert!(file.prepare_write(state(&[])).is_none());
        file.prepare_write(SavedPoolState { left: true, ..state(&[]) }).unwrap().write();
        assert_eq!(StateFile::open(&path, false).seed_addresses().count(), 0);
        assert_eq!(StateFile::open(&path, true).seed_addresses().count(), 1);
    }

    #[test]
    fn corrupt_file_is_renamed() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("state");
        for damage in ["", "{", "[]", "{\"version\":9,\"clock\":1,\"left\":false,\"members\":[]}"] {
            fs::write(&path, damage).unwrap();
            assert_eq!(StateFile::open(&path, false).seed_addresses().count(), 0);
            assert!(!path.exists() && directory.path().join("state.damaged").exists());
        }
    }
}
