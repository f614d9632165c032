//! Unix socket listeners: creation, ownership, permissions and cleanup of their files.

use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::{FileTypeExt, MetadataExt, PermissionsExt, chown};
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use anyhow::{Context, anyhow, bail};
use nix::unistd::{Group, User};
use socket2::{Domain, SockAddr, Socket, Type};
use tokio::net::UnixListener;
use tracing::warn;
use tribune_net::Listener;
use tribune_os::PRIVATE_MODE;

use super::sockets::BACKLOG;
use crate::config::settings::UnixSocketSettings;
use crate::operator_socket::is_operator;

/// The file of a socket that this process listens on. Removed on drop.
pub(crate) struct UnixSocketFile {
    path: PathBuf,
    /// Inode and modification time, to detect that another process has replaced the file.
    identity: (u64, SystemTime),
}

impl UnixSocketFile {
    fn read_identity(path: &Path) -> io::Result<(u64, SystemTime)> {
        let file = fs::symlink_metadata(path)?;
        Ok((file.ino(), file.modified()?))
    }
}

impl Drop for UnixSocketFile {
    fn drop(&mut self) {
        if Self::read_identity(&self.path).is_ok_and(|identity| identity == self.identity) {
            let _ = fs::remove_file(&self.path);
        }
    }
}

/// Listens on a socket file, replacing one left by an earlier run. No client can connect before the configured
/// permissions are set.
pub(crate) fn listen(path: &Path, settings: &UnixSocketSettings) -> anyhow::Result<(UnixListener, UnixSocketFile)> {
    // Flatten the cause into one message, because the log shows only the outermost error.
    open_socket(path, settings).map_err(|reason| {
        anyhow!("cannot listen on the Unix socket {} (keys addresses and unix_sockets): {reason:#}", path.display())
    })
}

/// Listens on the operator socket. A failure is only logged, because the agent's clients do not depend on it.
pub(super) fn listen_for_operator(path: &Path) -> Option<(Listener, UnixSocketFile)> {
    let open = || -> anyhow::Result<(UnixListener, UnixSocketFile)> {
        // Without systemd, nothing else creates the directory in /run.
        if let Some(directory) = path.parent() {
            fs::create_dir_all(directory).context("cannot create its directory")?;
        }
        open_socket(path, &UnixSocketSettings { mode: Some(PRIVATE_MODE), ..UnixSocketSettings::default() })
    };
    match open() {
        Ok((listener, file)) => Some((Listener::GuardedUnix(listener, is_operator), file)),
        Err(error) => {
            warn!(
                path = %path.display(),
                why = format!("{error:#}"),
                "failed to create the operator socket, so root needs a token: set operator_socket.path to a short path \
                 that the agent can write"
            );
            None
        }
    }
}

fn open_socket(path: &Path, settings: &UnixSocketSettings) -> anyhow::Result<(UnixListener, UnixSocketFile)> {
    let (user, group) = find_owner(settings)?;
    let socket = bind_file(path)?;
    let identity = UnixSocketFile::read_identity(path)?;
    let file = UnixSocketFile { path: path.to_owned(), identity };
    let open = || -> io::Result<UnixListener> {
        if user.is_some() || group.is_some() {
            chown(path, user, group)?;
        }
        if let Some(mode) = settings.mode {
            fs::set_permissions(path, Permissions::from_mode(mode))?;
        }
        socket.listen(BACKLOG)?;
        UnixListener::from_std(socket.into())
    };
    Ok((open()?, file))
}

fn bind_file(path: &Path) -> anyhow::Result<Socket> {
    match fs::symlink_metadata(path) {
        Ok(file) if file.file_type().is_socket() => fs::remove_file(path)?,
        Ok(_) => bail!("a file that is not a socket exists at this path: remove it, or use another path"),
        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
        Err(error) => return Err(error.into()),
    }
    let socket = Socket::new(Domain::UNIX, Type::STREAM, None)?;
    socket.set_nonblocking(true)?;
    socket.bind(&SockAddr::unix(path)?).map_err(|error| match error.kind() {
        io::ErrorKind::NotFound => anyhow!("its directory does not exist: create it"),
        _ => error.into(),
    })?;
    Ok(socket)
}

/// Resolves the configured owner and group to IDs.
fn find_owner(settings: &UnixSocketSettings) -> anyhow::Result<(Option<u32>, Option<u32>)> {
    let user = settings.user.as_deref().map(|name| match name.parse::<u32>() {
        Ok(id) => Ok(id),
        Err(_) => User::from_name(name)?.map(|user| user.uid.as_raw()).with_context(|| format!("no user {name:?}")),
    });
    let group = settings.group.as_deref().map(|name| match name.parse::<u32>() {
        Ok(id) => Ok(id),
        Err(_) => Group::from_name(name)?.map(|group| group.gid.as_raw()).with_context(|| format!("no group {name:?}")),
    });
    Ok((user.transpose()?, group.transpose()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn socket_file_gets_its_mode_and_is_removed_on_drop() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("http.sock");
        let own = nix::unistd::getuid().to_string();
        let settings = UnixSocketSettings { mode: Some(0o660), user: Some(own), group: None };
        let (_left, file) = listen(&path, &settings).unwrap();
        assert_eq!(fs::metadata(&path).unwrap().mode() & 0o777, 0o660);
        // Simulate a crash, which leaves a stale socket file.
        let (_listener, again) = listen(&path, &UnixSocketSettings::default()).unwrap();
        drop(file);
        assert!(path.exists(), "the file of a later process stays");
        drop(again);
        assert!(!path.exists());
    }

    #[tokio::test]
    async fn socket_errors_state_the_cause() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("http.sock");
        let refuse = |path: &Path, settings: &UnixSocketSettings, expected: &str| {
            let error = listen(path, settings).err().unwrap().to_string();
            assert!(error.contains(expected), "{error}");
        };
        let unknown_user = UnixSocketSettings { user: Some("no such user".into()), ..UnixSocketSettings::default() };
        refuse(&path, &unknown_user, "no user \"no such user\"");
        refuse(&dir.path().join("a/b.sock"), &UnixSocketSettings::default(), "its directory does not exist");
        fs::write(&path, "notes").unwrap();
        refuse(&path, &UnixSocketSettings::default(), "a file that is not a socket exists");
        assert_eq!(fs::read_to_string(&path).unwrap(), "notes");
    }
}
