//! The child process of `tribune lock`. It runs in its own process group, so that its descendants stop with it.

use std::io::{self, IsTerminal as _};
use std::process::Stdio;

use tokio::process::Command;
use tribune_agent::shell::{self, OwnedChild};

/// Returns whether the child must stay in the foreground process group, because it reads the terminal.
pub(super) fn reads_terminal(pass_stdin: bool) -> bool {
    pass_stdin && io::stdin().is_terminal()
}

/// Starts the command line in `words`.
pub(super) fn start_child(words: &[String], with_shell: bool, pass_stdin: bool) -> io::Result<OwnedChild> {
    let words = shell::words(words, with_shell);
    let input = if pass_stdin { Stdio::inherit() } else { Stdio::null() };
    let mut command = Command::new(&words[0]);
    command.args(&words[1..]).env("CONSUL_LOCK_HELD", "true").stdin(input);
    if reads_terminal(pass_stdin) { OwnedChild::spawn_in_foreground(command) } else { OwnedChild::spawn(command) }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use nix::sys::signal::killpg;
    use nix::unistd::Pid;

    use super::*;

    const POLL_INTERVAL: Duration = Duration::from_millis(20);

    /// Timeout for starting and reaping processes on a busy machine.
    const TEST_TIMEOUT: Duration = Duration::from_secs(60);

    fn start(words: &[&str]) -> io::Result<OwnedChild> {
        let words: Vec<String> = words.iter().map(|&word| word.to_owned()).collect();
        start_child(&words, false, false)
    }

    #[tokio::test]
    async fn child_gets_the_lock_held_variable() {
        let mut good = start(&["sh", "-c", "test $CONSUL_LOCK_HELD = true"]).unwrap();
        assert!(good.wait().await.unwrap().success());
        assert!(!start(&["false"]).unwrap().wait().await.unwrap().success());
        assert!(start(&["/no/such/program"]).is_err());
    }

    #[tokio::test]
    async fn stopping_the_child_stops_its_descendants() {
        // The grandchild ignores SIGTERM, while the child exits immediately.
        let dir = tempfile::tempdir().unwrap();
        let ready = dir.path().join("ready");
        let stubborn = format!("trap : TERM; touch {}; while :; do sleep 0.1; done", ready.display());
        let child = start(&["sh", "-c", &format!("sh -c '{stubborn}' & wait")]).unwrap();
        let group = Pid::from_raw(child.id().unwrap().cast_signed());
        let started = async {
            while !ready.exists() {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        };
        tokio::time::timeout(TEST_TIMEOUT, started).await.unwrap();
        assert!(!child.stop().await, "it had to be killed");

        let gone = async {
            while killpg(group, None).is_ok() {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        };
        tokio::time::timeout(TEST_TIMEOUT, gone).await.unwrap();
    }
}
