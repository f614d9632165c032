//! How processes are related: ancestors, the peer of a Unix socket, and children that end with their parent.

use std::os::unix::net::UnixStream;
use std::os::unix::process::parent_id;
use std::process::{Command, Stdio};
use std::time::Duration;
use std::{io, thread};

use nix::errno::Errno;
use nix::sys::signal::{Signal, kill};
use nix::sys::socket::{getsockopt, sockopt};
use nix::unistd::Pid;

use crate::IS_LINUX;
use crate::host::{table_field, unreported};
use crate::process::read_status;

/// Bounds the search for an ancestor, which the reuse of a process ID could turn into a cycle.
const ANCESTORS_MAX: usize = 256;

/// Stands for the parent of the first process, and on Linux for any process outside this PID namespace.
const NO_PROCESS: u32 = 0;

/// Interval between looks at the parent, where the kernel does not signal its exit.
const PARENT_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Returns whether a process is `ancestor`, or was started by it directly or indirectly.
///
/// Fails if a process on the way has exited, or if the system does not show processes. The search ends at a process
/// that Linux hides from this one (`hidepid`), which it does with those of other users.
pub fn is_or_descends_from(pid: u32, ancestor: u32) -> io::Result<bool> {
    search_ancestors(pid, ancestor, if IS_LINUX { parent_on_linux } else { parent_from_ps })
}

/// Returns the ID of the process at the other end of a Unix socket.
pub fn peer_process(stream: &UnixStream) -> io::Result<u32> {
    #[cfg(target_os = "linux")]
    let pid = getsockopt(stream, sockopt::PeerCredentials)?.pid();
    #[cfg(not(target_os = "linux"))]
    let pid = getsockopt(stream, sockopt::LocalPeerPid)?;
    Ok(pid.cast_unsigned())
}

/// Arranges that this process gets SIGTERM when its parent exits for any reason. Fails if `parent` has exited already.
pub fn end_with_parent(parent: u32) -> io::Result<()> {
    #[cfg(target_os = "linux")]
    nix::sys::prctl::set_pdeathsig(Signal::SIGTERM)?;
    // Linux sends no signal if the parent exited before the call above.
    if parent_id() != parent {
        return Err(io::Error::other("the process that started this one has exited"));
    }
    if IS_LINUX { Ok(()) } else { poll_parent(parent) }
}

fn search_ancestors(mut pid: u32, ancestor: u32, parent_of: fn(u32) -> io::Result<u32>) -> io::Result<bool> {
    for _ in 0..ANCESTORS_MAX {
        if pid == NO_PROCESS {
            return Ok(false);
        }
        if pid == ancestor {
            return Ok(true);
        }
        pid = parent_of(pid)?;
    }
    Err(io::Error::other(format!("the process has more than {ANCESTORS_MAX} ancestors")))
}

fn parent_on_linux(pid: u32) -> io::Result<u32> {
    match read_status(&pid.to_string()) {
        Ok(status) => table_field(&status, "PPid").and_then(|it| it.parse().ok()).ok_or_else(|| unreported("parent")),
        // Otherwise, an agent on such a host could recognize no process of root's.
        Err(error) if is_hidden(pid, &error) => Ok(NO_PROCESS),
        Err(error) => Err(error),
    }
}

/// Returns whether the status of a process could not be read although the process exists and `/proc` works.
fn is_hidden(pid: u32, error: &io::Error) -> bool {
    let is_withheld = matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::PermissionDenied);
    let exists = kill(Pid::from_raw(pid.cast_signed()), None) != Err(Errno::ESRCH);
    is_withheld && exists && read_status("self").is_ok()
}

/// Asks `ps`, because macOS hides root's processes from sysinfo, and a terminal's shell descends from one.
fn parent_from_ps(pid: u32) -> io::Result<u32> {
    let mut ps = Command::new("/bin/ps");
    let output = ps.args(["-o", "ppid=", "-p", &pid.to_string()]).env_clear().stdin(Stdio::null()).output()?;
    String::from_utf8_lossy(&output.stdout).trim().parse().map_err(|_| unreported("parent"))
}

/// Starts a thread that lives as long as the process, and notices when another parent adopts it.
fn poll_parent(parent: u32) -> io::Result<()> {
    let watch = move || {
        while parent_id() == parent {
            thread::sleep(PARENT_POLL_INTERVAL);
        }
        // A process may always signal itself.
        let _ = kill(Pid::this(), Signal::SIGTERM);
    };
    thread::Builder::new().name("parent".to_owned()).spawn(watch).map(drop)
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead as _, BufReader, Read as _};
    use std::{env, process};

    use super::*;

    fn check_search(descends: fn(u32, u32) -> io::Result<bool>) {
        let mut child = Command::new("cat").stdin(Stdio::piped()).spawn().unwrap();
        assert!(descends(child.id(), child.id()).unwrap());
        assert!(descends(child.id(), process::id()).unwrap());
        assert!(!descends(process::id(), child.id()).unwrap());
        assert!(!descends(NO_PROCESS, process::id()).unwrap());

        child.wait().unwrap();
        descends(child.id(), process::id()).expect_err("the ancestors of an exited process are unknown");
    }

    #[test]
    fn child_descends_from_its_parent_until_it_exits() {
        check_search(is_or_descends_from);
    }

    #[test]
    #[ignore = "needs ps; run .ci/run"]
    fn ps_finds_the_same_ancestors() {
        check_search(|pid, ancestor| search_ancestors(pid, ancestor, parent_from_ps));
    }

    #[test]
    fn cycle_of_ancestors_is_an_error() {
        search_ancestors(5, 6, Ok).unwrap_err();
    }

    #[test]
    fn peer_of_a_socket_pair_is_this_process() {
        let (own, _other) = UnixStream::pair().unwrap();
        assert_eq!(peer_process(&own).unwrap(), process::id());
    }

    /// Runs itself again below a shell, and kills that.
    #[test]
    fn process_ends_with_its_killed_parent() {
        const METHOD: &str = "TRIBUNE_TEST_PARENT_WATCH";
        if let Ok(method) = env::var(METHOD) {
            let watch = if method == "portable" { poll_parent } else { end_with_parent };
            watch(parent_id()).unwrap();
            eprintln!("watching");
            // This is the deadline for the signal.
            thread::sleep(Duration::from_secs(30));
            panic!("still running");
        }

        for method in ["native", "portable"] {
            let mut command = Command::new("/bin/sh");
            command.args(["-c", r#""$0" --nocapture process_ends_with_its_killed_parent & wait"#]);
            command.arg(env::current_exe().unwrap()).env(METHOD, method).stdout(Stdio::null()).stderr(Stdio::piped());
            let mut shell = command.spawn().unwrap();
            let mut errors = BufReader::new(shell.stderr.take().unwrap());
            let mut text = String::new();
            errors.read_line(&mut text).unwrap();

            shell.kill().unwrap();
            shell.wait().unwrap();

            errors.read_to_string(&mut text).unwrap();
            assert_eq!(text, "watching\n", "{method}");
        }
    }
}
