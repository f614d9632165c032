//! Starts the simulated hosts of `lab.sh` and runs steps on them.

use std::io::{BufRead, BufReader};
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use crate::guides::page::Step;

/// Time limit for one run of a script, and for the retries of a step.
const DEADLINE: Duration = Duration::from_secs(120);
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// A set of hosts in private namespaces.
///
/// `lab.sh` is the init process of the PID namespace and exits when its standard input is closed. The kernel then
/// removes every process, mount and interface, even if the test was killed.
pub(crate) struct Lab {
    unshare: Child,
    /// The mount point of the lab's tmpfs. It is empty outside the namespace.
    directory: PathBuf,
    started: Instant,
}

impl Lab {
    /// Creates `hosts`, a list of `NAME=ADDRESS`, with the binary `installed` as `/usr/bin/tribune`.
    pub(crate) fn start(name: &str, hosts: &str, installed: &str) -> Self {
        // Not TMPDIR, which the unprivileged users of the hosts may be unable to enter.
        let directory = PathBuf::from(format!("/tmp/tribune-guides-{}-{name}", std::process::id()));
        std::fs::create_dir(&directory).expect("failed to create the lab directory");
        let unshare = Command::new("unshare")
            .args(["--net", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc", "bash"])
            .arg(crate::repository().join("integration/tests/it/guides/lab.sh"))
            .arg(&directory)
            .args([installed, crate::guides::BINARY])
            .args(hosts.split(' '))
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .expect("failed to run unshare");
        let mut lab = Self { unshare, directory, started: Instant::now() };
        let output = BufReader::new(lab.unshare.stdout.take().expect("stdout is piped"));
        assert!(output.lines().map_while(Result::ok).any(|line| line == "ready"), "lab.sh failed");
        lab
    }

    /// Runs a step on each of its hosts. Panics with the output and the service logs if it fails.
    pub(crate) fn run(&self, page: &str, step: &Step) {
        for host in &step.hosts {
            let deadline = Instant::now() + DEADLINE;
            loop {
                let terminal = step.terminal.as_deref().unwrap_or_default();
                let (succeeded, output) = self.call("run", &[host, page, terminal, &step.script]);
                let passed = succeeded != step.fails && step.expected.iter().all(|text| output.contains(text));
                let location = format!("{page}:{} on {host}", step.line);
                if passed {
                    println!("--- {location} ({:.1?})\n{output}", self.started.elapsed());
                    break;
                }
                if !step.retry || Instant::now() > deadline {
                    let logs = self.call("logs", &[]).1;
                    let script = &step.script;
                    let expected = &step.expected;
                    panic!("{logs}\n{location} failed:\n{script}\n\nexpected: {expected:?}\noutput:\n{output}");
                }
                std::thread::sleep(RETRY_INTERVAL);
            }
        }
    }

    /// Runs one of the scripts that `lab.sh` installs, and returns whether it succeeded and its output.
    fn call(&self, script: &str, arguments: &[&str]) -> (bool, String) {
        let namespaces = format!("/proc/{}/ns", self.unshare.id());
        let output = Command::new("nsenter")
            .args([format!("--mount={namespaces}/mnt"), format!("--pid={namespaces}/pid_for_children")])
            .args(["timeout", "--verbose", "--signal=KILL", &DEADLINE.as_secs().to_string(), "bash"])
            .arg(self.directory.join(script))
            .args(arguments)
            .output()
            .expect("failed to run nsenter");
        (output.status.success(), String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned())
    }
}

impl Drop for Lab {
    fn drop(&mut self) {
        // `wait` closes standard input first.
        let _ = self.unshare.wait();
        let _ = std::fs::remove_dir(&self.directory);
    }
}
