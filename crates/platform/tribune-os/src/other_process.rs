//! How another process was started. Only Linux shows that, and only to root and to the process's own user.

use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt as _;
use std::path::PathBuf;
use std::{fs, io};

use crate::host::unreported;
use crate::process::read_status;

/// The command line and the credentials of a process.
#[derive(Debug)]
pub struct StartedProcess {
    /// The command line, starting with the name of the program.
    pub words: Vec<OsString>,
    /// The directory against which it resolves relative paths.
    pub working_dir: PathBuf,
    /// Its real user ID.
    pub user: u32,
    /// Its real group ID.
    pub group: u32,
    /// Its supplementary groups.
    pub other_groups: Vec<u32>,
}

impl StartedProcess {
    /// Describes the process with this ID.
    pub fn inspect(pid: u32) -> io::Result<Self> {
        let command_line = fs::read(format!("/proc/{pid}/cmdline"))?;
        let words = command_line.strip_suffix(&[0]).unwrap_or(&command_line).split(|byte| *byte == 0);
        let status = read_status(&pid.to_string())?;
        let real_id = |field| read_ids(&status, field).first().copied().ok_or_else(|| unreported(field));
        Ok(Self {
            words: words.map(|word| OsString::from_vec(word.to_vec())).collect(),
            working_dir: fs::read_link(format!("/proc/{pid}/cwd"))?,
            user: real_id("Uid")?,
            group: real_id("Gid")?,
            other_groups: read_ids(&status, "Groups"),
        })
    }
}

fn read_ids(status: &str, field: &str) -> Vec<u32> {
    let line = status.lines().find_map(|line| line.strip_prefix(field)?.strip_prefix(':'));
    line.unwrap_or_default().split_whitespace().filter_map(|id| id.parse().ok()).collect()
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use nix::unistd::{getgid, getuid};

    use super::*;

    #[test]
    fn a_process_is_described_as_it_sees_itself() {
        let own = StartedProcess::inspect(std::process::id()).unwrap();
        assert_eq!(own.words, Vec::from_iter(std::env::args_os()));
        assert_eq!(own.working_dir, std::env::current_dir().unwrap());
        assert_eq!([own.user, own.group], [getuid().as_raw(), getgid().as_raw()]);
    }
}
