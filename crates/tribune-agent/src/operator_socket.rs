//! Where the operator socket is, and which processes may use it. The agent and the CLI share these rules.
//!
//! What a caller may then do is decided by the token that the HTTP front end adds to its requests.

use std::os::unix::net::UnixStream;
use std::path::Path;
use std::{io, process};

use nix::unistd::Uid;
use tokio::net::unix::UCred;
use tribune_os::{is_or_descends_from, peer_process};

/// The operator socket of an agent that uses the package's directories.
pub const DEFAULT_OPERATOR_SOCKET: &str = "/run/tribune/operator.sock";

/// Checks that an agent listens at `path`, and would admit this process.
pub fn probe_operator_socket(path: &Path) -> io::Result<()> {
    let stream = UnixStream::connect(path)?;
    if is_or_descends_from(process::id(), peer_process(&stream)?)? {
        return Err(io::Error::other("the agent has started this process"));
    }
    Ok(())
}

/// Admits root and the agent's user, but not the agent or its children: others decide what a check or a watch does.
pub(crate) fn is_operator(peer: &UCred) -> bool {
    let is_privileged = peer.uid() == 0 || peer.uid() == Uid::effective().as_raw();
    if !is_privileged {
        return false;
    }
    let Some(pid) = peer.pid() else { return false };
    // A process whose ancestors are unknown may be one of the children.
    matches!(is_or_descends_from(pid.cast_unsigned(), process::id()), Ok(false))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn the_agent_is_not_its_own_operator() {
        let (own, _other) = tokio::net::UnixStream::pair().unwrap();
        assert!(!is_operator(&own.peer_cred().unwrap()));
    }
}
