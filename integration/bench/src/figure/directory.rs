//! The time that `tribune apply` and `tribune export` take for a large directory in three distant datacenters.

use std::fs;
use std::path::PathBuf;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use tempfile::TempDir;
use tribune_integration::{Federation, FederationSettings, Member};

use super::Readings;
use crate::record::Measure;
use crate::server::Program;

/// Number of keys in each datacenter.
pub(crate) const KEYS: usize = 5000;
const POLICIES: usize = 200;
const DATACENTERS: [&str; 3] = ["dc1", "dc2", "dc3"];
const ROUND_TRIP: Duration = Duration::from_millis(100);

const APPLY: Measure = Measure::lower("apply, three sites at 100 ms", "s");
const DIFF: Measure = Measure::lower("apply -diff without a difference, three sites at 100 ms", "s");
const EXPORT: Measure = Measure::lower("export, three sites at 100 ms", "s");
const PRUNE: Measure = Measure::lower("apply -prune of everything, three sites at 100 ms", "s");

/// Three invited datacenters. The commands run in a secondary, so that policies cross the WAN too.
pub(crate) struct AppliedSites {
    federation: Federation,
    binary: PathBuf,
    token: String,
}

impl AppliedSites {
    pub(crate) fn start(program: &Program) -> Result<Self> {
        ensure!(!program.under_test().is_consul(), "Consul has no apply");
        let members = DATACENTERS.map(|name| Member::new(name, 3, 0)).into();
        let settings = FederationSettings { program: program.under_test(), ..FederationSettings::linked(members) };
        let federation = Federation::start_invited(settings)?;
        federation.delay(ROUND_TRIP)?;
        let token = federation.dc(0).management_token()?;
        Ok(Self { federation, binary: program.path.clone(), token })
    }

    /// Creates all objects, compares and exports them, and deletes them again.
    pub(crate) fn round(&self) -> Result<Readings> {
        let dir = TempDir::with_prefix("tribune-bench-")?;
        let root = dir.path().join("cluster");
        let keys = root.join("datacenters/_all/keys/config");
        fs::create_dir_all(&keys)?;
        fs::create_dir_all(root.join("policies"))?;
        fs::write(root.join("tribune.hcl"), "id = \"bench\"")?;
        for number in 0..KEYS {
            fs::write(keys.join(number.to_string()), format!("{number:0100}"))?;
        }
        for number in 0..POLICIES {
            let rules = format!("key_prefix \"team-{number}/\" {{ policy = \"write\" }}");
            fs::write(root.join(format!("policies/team-{number}.hcl")), rules)?;
        }

        let objects = DATACENTERS.len() * KEYS + POLICIES;
        let applied = format!("Applied {objects} changes");
        let mut readings = vec![
            (APPLY, self.time(&dir, &["apply", "cluster"], &applied)?),
            (DIFF, self.time(&dir, &["apply", "-diff", "cluster"], "No changes in 3 datacenters")?),
            (EXPORT, self.time(&dir, &["export", "exported"], &format!("Exported {objects} objects"))?),
        ];
        fs::remove_dir_all(root.join("datacenters"))?;
        fs::remove_dir_all(root.join("policies"))?;
        readings.push((PRUNE, self.time(&dir, &["apply", "-prune", "cluster"], &applied)?));
        Ok(readings)
    }

    /// Returns the seconds that a command takes, which must succeed and print `expected`.
    fn time(&self, dir: &TempDir, arguments: &[&str], expected: &str) -> Result<f64> {
        let mut command = Command::new(&self.binary);
        command.args(arguments).current_dir(dir).env("CONSUL_HTTP_TOKEN", &self.token);
        command.env("CONSUL_HTTP_ADDR", self.federation.dc(1).http(0).to_string());
        let started = Instant::now();
        let output = command.output()?;
        let seconds = started.elapsed().as_secs_f64();
        let text = String::from_utf8_lossy(&output.stdout);
        let summary = text.lines().last().unwrap_or_default();
        let errors = String::from_utf8_lossy(&output.stderr);
        let cause = text.lines().find(|line| line.contains(": ")).unwrap_or(errors.trim());
        ensure!(output.status.success() && summary.contains(expected), "{arguments:?}: {summary}: {cause}");
        Ok(seconds)
    }
}
