//! Starts the simulated hosts of `lab.sh` and runs steps on them.

use std::io::{BufRead, BufReader};
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use tribune_integration::Program;

use crate::fixtures::page::{Step, StepAssertion};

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

struct ScriptOutcome {
    succeeded: bool,
    /// Standard output, followed by standard error.
    output: String,
}

impl Lab {
    /// Creates `hosts`, a list of `NAME=ADDRESS`, with the binary `installed` as `/usr/bin/tribune`.
    pub(crate) fn start(name: &str, hosts: &str, installed: &Program) -> Self {
        // Not TMPDIR, which the unprivileged users of the hosts may be unable to enter.
        let directory = PathBuf::from(format!("/tmp/tribune-guides-{}-{name}", std::process::id()));
        std::fs::create_dir(&directory).expect("failed to create the lab directory");
        let unshare = Command::new("unshare")
            .args(["--net", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc", "bash"])
            .arg(crate::repository().join("integration/tests/suites/docs/guides/lab.sh"))
            .arg(&directory)
            .args(
                [installed, crate::docs::guides::BINARY].map(|program| program.path().expect("failed to find Tribune")),
            )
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

    /// Runs the fixture of a guide, and then each step on each of its hosts.
    pub(crate) fn follow(&self, guide: &str, steps: &[Step]) {
        let succeeds = |succeeded: bool, _: &str| succeeded;
        self.run(guide, &[&steps[0].hosts[0], guide, "fixture"], false, succeeds);
        for step in steps {
            for name in &step.given {
                let location = format!("{name} before {}:{}", step.page, step.line);
                self.run(&location, &[&step.hosts[0], guide, "given", name], false, succeeds);
            }
            for host in &step.hosts {
                let location = format!("{}:{} of {guide} on {host}", step.page, step.line);
                if let Some(terminal) = &step.interrupt {
                    self.run(&location, &[host, guide, "interrupt", terminal], false, succeeds);
                }
                let arguments: &[&str] = match &step.terminal {
                    Some(terminal) => &[host, guide, "terminal", terminal, &step.script],
                    None => &[host, guide, "block", &step.script],
                };
                self.run(&location, arguments, step.retry, |succeeded, output| {
                    succeeded != step.fails && step.expected.iter().all(|text| output.contains(text))
                });
                for StepAssertion { name, retry } in &step.assertions {
                    self.run(&format!("{name} after {location}"), &[host, guide, "assert", name], *retry, succeeds);
                }
            }
        }
    }

    /// Runs `shell.sh` on a host. Panics with the output and the service logs unless the result `passes`.
    fn run(&self, location: &str, arguments: &[&str], retry: bool, passes: impl Fn(bool, &str) -> bool) {
        let deadline = Instant::now() + DEADLINE;
        loop {
            let ScriptOutcome { succeeded, output } = self.call("run", arguments);
            if passes(succeeded, &output) {
                println!("--- {location} ({:.1?})\n{output}", self.started.elapsed());
                return;
            }
            if !retry || Instant::now() > deadline {
                let logs = self.call("logs", &[]).output;
                panic!("{logs}\n{location} failed:\n{}\n\noutput:\n{output}", arguments[2..].join("\n"));
            }
            std::thread::sleep(RETRY_INTERVAL);
        }
    }

    /// Runs one of the scripts that `lab.sh` installs.
    fn call(&self, script: &str, arguments: &[&str]) -> ScriptOutcome {
        let namespaces = format!("/proc/{}/ns", self.unshare.id());
        let output = Command::new("nsenter")
            .args([format!("--mount={namespaces}/mnt"), format!("--pid={namespaces}/pid_for_children")])
            .args(["timeout", "--verbose", "--signal=KILL", &DEADLINE.as_secs().to_string(), "bash"])
            .arg(self.directory.join(script))
            .args(arguments)
            .output()
            .expect("failed to run nsenter");
        ScriptOutcome {
            succeeded: output.status.success(),
            output: String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned(),
        }
    }
}

impl Drop for Lab {
    fn drop(&mut self) {
        // `wait` closes standard input first.
        let _ = self.unshare.wait();
        let _ = std::fs::remove_dir(&self.directory);
    }
}
