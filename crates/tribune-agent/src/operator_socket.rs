//! Where the operator socket is, and which processes may use it. The agent and the CLI share these rules.
//!
//! What a caller may then do is decided by the token that the HTTP front end adds to its requests.

use std::os::unix::net::UnixStream;
use std::path::Path;
use std::{fs, io, process};

use nix::unistd::Uid;
use tokio::net::unix::UCred;

/// The operator socket of an agent that uses the package's directories.
pub const DEFAULT_OPERATOR_SOCKET: &str = "/run/tribune/operator.sock";

/// Bounds the search for an ancestor, which the reuse of a process ID could turn into a cycle.
const ANCESTORS_MAX: usize = 256;

/// Checks that an agent listens at `path`, and would admit this process.
pub fn probe_operator_socket(path: &Path) -> io::Result<()> {
    let stream = UnixStream::connect(path)?;
    if listening_process(&stream).is_some_and(|agent| is_or_descends_from(process::id(), agent)) {
        return Err(io::Error::other("the agent has started this process"));
    }
    Ok(())
}

/// Admits root and the agent's user, but not the agent or its children: others decide what a check or a watch does.
pub(crate) fn is_operator(peer: &UCred) -> bool {
    let is_privileged = peer.uid() == 0 || peer.uid() == Uid::effective().as_raw();
    is_privileged && peer.pid().is_some_and(|pid| !is_or_descends_from(pid.cast_unsigned(), process::id()))
}

fn is_or_descends_from(pid: u32, ancestor: u32) -> bool {
    std::iter::successors(Some(pid), |&child| parent_of(child)).take(ANCESTORS_MAX).any(|pid| pid == ancestor)
}

fn parent_of(pid: u32) -> Option<u32> {
    let status = fs::read(format!("/proc/{pid}/status")).ok()?;
    let status = String::from_utf8_lossy(&status);
    let parent = status.lines().find_map(|line| line.strip_prefix("PPid:"))?;
    // Zero stands for any process outside this PID namespace.
    parent.trim().parse::<u32>().ok().filter(|&parent| parent != 0)
}

#[cfg(target_os = "linux")]
fn listening_process(stream: &UnixStream) -> Option<u32> {
    use nix::sys::socket::{getsockopt, sockopt};
    Some(getsockopt(stream, sockopt::PeerCredentials).ok()?.pid().cast_unsigned())
}

/// Other systems have no `/proc` to find the agent's children in.
#[cfg(not(target_os = "linux"))]
fn listening_process(_: &UnixStream) -> Option<u32> {
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn the_agent_is_not_its_own_operator() {
        let (own, _other) = tokio::net::UnixStream::pair().unwrap();
        assert!(!is_operator(&own.peer_cred().unwrap()));
    }

    #[cfg(target_os = "linux")]
    #[test]
    fn a_process_descends_from_its_parent_and_not_the_reverse() {
        let parent = std::os::unix::process::parent_id();
        assert!(is_or_descends_from(process::id(), parent));
        assert!(!is_or_descends_from(parent, process::id()));
    }
}
