//! `tribune lock -once-per` in two invited sites, with the permissions that the manual gives to a shared lock.

use std::fs;
use std::process::{Child, Command, Stdio};

use anyhow::{Result, ensure};
use serde_json::{Value, json};
use tribune_integration::ShiftedClock;
use tribune_integration::agent::contains;
use tribune_integration::machine::{Machine, succeeded, tribune};
use tribune_integration::step::{step, wait};

const RULES: &str = r#"session_prefix "" { policy = "write" } key_prefix "jobs/" { policy = "write" }"#;

struct JobSites {
    servers: [Machine; 2],
    token: String,
}

impl JobSites {
    /// Returns the command of a site's cron. Its program counts its runs, and then runs `script`.
    fn command(&self, site: usize, flags: &str, script: &str) -> Command {
        let mut command = tribune(&format!("lock {flags}"));
        command.arg(format!("echo >>{}; {script}", self.servers[0].path("runs").display())).env("SHELL", "/bin/sh");
        command.env("CONSUL_HTTP_ADDR", self.servers[site].http().to_string()).env("CONSUL_HTTP_TOKEN", &self.token);
        command
    }

    fn start(&self, site: usize, job: &str, script: &str) -> Result<Child> {
        let mut command = self.command(site, &format!("-once-per=24h -datacenter=dc1 jobs/{job}"), script);
        Ok(command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn()?)
    }

    fn run(&self, site: usize, job: &str, script: &str) -> Result<String> {
        succeeded(self.start(site, job, script)?.wait_with_output()?)
    }

    fn refuses(&self, flags: &str, text: &str) -> Result<()> {
        let output = self.command(1, flags, "true").output()?;
        ensure!(output.status.code() == Some(1), "{flags}: {output:?}");
        contains(&String::from_utf8(output.stderr)?, &[text])
    }

    fn has_runs(&self, expected: usize) -> Result<()> {
        let runs = fs::read_to_string(self.servers[0].path("runs")).unwrap_or_default().lines().count();
        ensure!(runs == expected, "{runs} runs instead of {expected}");
        Ok(())
    }

    /// Moves the record of a job into the past.
    fn age_record(&self, job: &str, seconds: i64) -> Result<()> {
        let key = format!("/v1/kv/jobs/{job}/.last-run");
        let mut record = self.servers[0].operator().get(&format!("{key}?raw"))?.json()?;
        for field in ["Started", "Next"] {
            let time: jiff::Timestamp = serde_json::from_value(record[field].take())?;
            record[field] = json!(time - jiff::SignedDuration::from_secs(seconds));
        }
        self.servers[0].operator().ok("PUT", &key, &record).map(drop)
    }
}

#[test]
#[ignore = "slow; run .ci/run"]
fn a_nightly_job_runs_once_in_two_sites() {
    let first = Machine::new("server1").initialized();
    let second = Machine::new("server2").federated(&first.invite("-datacenter=dc2"));
    let token = step("a token", || first.operator().create_token("jobs", RULES)).secret;
    wait("dc2 knows it", || second.with_token(&token).ok("PUT", "/v1/kv/jobs/x?dc=dc1", &Value::Null).map(drop));
    let mut sites = JobSites { servers: [first, second], token };

    step("refusals", || {
        sites.refuses("-once-per=24h jobs/a", "needs the same -datacenter in every site")?;
        sites.refuses("-once-per=24h -n=2 jobs/a", "cannot be used with -n above 1")?;
        for period in ["24", "0s", "-1h", "daily"] {
            sites.refuses(&format!("-once-per={period} jobs/a"), "positive duration")?;
        }
        sites.has_runs(0)
    });
    step("two nights", || run_two_nights(&sites));
    step("a running job", || skip_a_running_job(&sites));
    step("a failed job", || {
        contains(&sites.run(1, "failing", "false")?, &["The job has failed. No site repeats it"])?;
        contains(
            &sites.run(0, "failing", "true")?,
            &["has failed", "kv delete -datacenter=dc1 jobs/failing/.last-run"],
        )?;
        sites.has_runs(5)
    });

    sites.servers[0].kill();
    step("no datacenter", || sites.refuses("-once-per=24h -datacenter=dc1 jobs/other", "was not started"));
    step("no run", || sites.has_runs(5));
}

fn run_two_nights(sites: &JobSites) -> Result<()> {
    let starts = [0, 1, 0, 1].map(|site| sites.start(site, "nightly", "true"));
    for start in starts {
        succeeded(start?.wait_with_output()?)?;
    }
    sites.has_runs(1)?;

    let clock = ShiftedClock::create()?;
    clock.shift(2 * 24 * 3600)?;
    let mut ahead = sites.command(1, "-once-per=24h -datacenter=dc1 jobs/nightly", "true");
    contains(&succeeded(ahead.envs(clock.environment()).output()?)?, &["Skipped:", "has succeeded"])?;

    // A plain holder of the lock leaves the record alone.
    succeeded(sites.command(0, "jobs/nightly", "true").output()?)?;
    sites.run(1, "nightly", "true")?;
    sites.has_runs(2)?;

    sites.age_record("nightly", 23 * 3600)?;
    sites.run(1, "nightly", "true")?;
    contains(&sites.run(0, "nightly", "true")?, &["Skipped: dc2/server2 started the job at 2"])?;
    sites.has_runs(3)
}

fn skip_a_running_job(sites: &JobSites) -> Result<()> {
    let mut running = sites.start(0, "long", "sleep 600")?;
    wait("it runs", || sites.has_runs(4));
    let meanwhile = sites.run(1, "long", "true");
    running.kill()?;
    running.wait()?;
    for output in [meanwhile?, sites.run(1, "long", "true")?] {
        contains(&output, &["server1 started", "is still running, or was killed"])?;
    }
    sites.has_runs(4)
}
