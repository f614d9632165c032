//! Wire scenarios: text files of requests and their expected responses.
//!
//! ```text
//! # what this shows
//! # config: {"http_config": {"use_cache": false}}
//!
//! PUT /v1/agent/service/register
//! {"Name": "web"}
//! ----
//! 200
//! <empty>
//!
//! # tribune only: why Consul responds differently
//! EVENTUALLY GET /v1/health/service/web?index=${index}
//! Accept-Encoding: identity
//! ----
//! 200
//! X-Consul-Index: <number as next>
//! [{"Service": {"ID": "web"}}]
//! ```
//!
//! Annotations before the first request concern the whole file, later ones the next step:
//!
//! | Annotation | Effect |
//! |---|---|
//! | `# config: JSON` | Adds to the configuration of every agent (whole file only). |
//! | `# tribune only: reason` | Skipped when the binary under test is Consul. |
//! | `# skip if CONDITION: reason` | Skipped at the entry points that meet the condition (see `entry_point`). |
//!
//! `EVENTUALLY` repeats a request until the response matches. `STEADILY` repeats it until ten responses in a row match,
//! for responses that could match by chance. DNS steps are always repeated in that way.
//!
//! `${node}` and `${address}` are the name and address of the agent at the entry point. `${run}` differs in each run,
//! for names that outlive a scenario. `expect` describes the expected bodies, `parse` the request bodies that a text
//! file cannot hold, and `dns` the DNS steps.
//!
//! The expected responses are those of Consul 1.21.4, unless a step is `tribune only`. The files named `recorded*` were
//! recorded from it, and run only at a single server.

mod access_control;
mod dns;
mod entry_point;
mod expect;
mod matrix;
mod parse;

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail};
use serde_json::{Value, json};

use crate::host::free_port;
use crate::http::{Request, Response};
use crate::node::{NodeSettings, TestNode, merge_json};
use crate::program::Program;
use crate::wait::eventually;
use entry_point::{Condition, EntryPoint};
use expect::Expected;
pub use matrix::EntryPointMatrix;

/// Timeout for an `EVENTUALLY` step.
const EVENTUALLY_LIMIT: Duration = Duration::from_secs(20);

/// Values captured from responses, by name.
type Captured = BTreeMap<String, String>;

/// A parsed scenario file.
#[derive(Debug)]
pub struct Scenario {
    path: PathBuf,
    configuration: Value,
    skip_if: Vec<Condition>,
    steps: Vec<Step>,
}

#[derive(Debug)]
struct Step {
    line: usize,
    /// How many responses in a row must match; `None` for a request that is sent only once.
    matches_needed: Option<usize>,
    skip_if: Vec<Condition>,
    request: Request,
    expected: Expected,
}

impl Scenario {
    /// Loads every scenario under `dir`, in name order.
    pub fn all(dir: &Path) -> Result<Vec<Self>> {
        let mut scenarios = Vec::new();
        for endpoint in sorted(dir)? {
            for file in sorted(&endpoint)? {
                let text = fs::read_to_string(&file)?;
                let scenario = parse::scenario(&file, &text);
                scenarios.push(scenario.with_context(|| file.display().to_string())?);
            }
        }
        Ok(scenarios)
    }

    /// Returns the path of the file.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Returns the request targets, in order.
    pub fn targets(&self) -> impl Iterator<Item = &str> {
        self.steps.iter().map(|step| step.request.target.as_str())
    }

    /// Whether the file has a `# config:`.
    pub fn has_configuration(&self) -> bool {
        self.configuration.as_object().is_some_and(|keys| !keys.is_empty())
    }

    /// Whether the scenario applies to a datacenter with several servers.
    pub fn runs_in_cluster(&self) -> bool {
        !self.skip_if.contains(&Condition::Cluster)
    }

    /// Runs all steps against a fresh server, which has ACLs only if the scenario needs them. The error names the line
    /// of the step that failed.
    pub fn run(&self, program: &Program) -> Result<()> {
        let has_acl = self.skip_if.contains(&Condition::NoAcl);
        let mut conditions = vec![Condition::Single, Condition::of_acl(has_acl)];
        conditions.extend(program.is_consul().then_some(Condition::Consul));
        if conditions.iter().any(|condition| self.skip_if.contains(condition)) {
            return Ok(());
        }

        let mut configuration = self.configuration.clone();
        if has_acl {
            merge_json(&mut configuration, &access_control::configuration());
        }
        if program.is_consul() {
            // By default, Consul enables its service mesh.
            let ports = json!({"serf_wan": free_port()?});
            merge_json(&mut configuration, &json!({"connect": {"enabled": false}, "ports": ports}));
        }

        let node =
            &TestNode::start_with(NodeSettings { program: program.clone(), configuration, ..NodeSettings::default() })?;
        if has_acl {
            access_control::finish_setup(node, [node])?;
        }
        let entry = EntryPoint { label: "only server", node, agent: node, name: "scenario".to_owned(), conditions };
        self.run_at(&entry, |_, _| Ok(()))
    }

    /// Runs the steps that apply at `entry`, and passes the line and the response of each to `inspect`.
    fn run_at(&self, entry: &EntryPoint<'_>, mut inspect: impl FnMut(usize, &Response) -> Result<()>) -> Result<()> {
        static RUNS: AtomicUsize = AtomicUsize::new(0);
        let mut captured = Captured::from([
            ("node".to_owned(), entry.name.clone()),
            ("address".to_owned(), entry.agent.http().ip().to_string()),
            ("run".to_owned(), RUNS.fetch_add(1, Ordering::Relaxed).to_string()),
        ]);
        for step in self.steps.iter().filter(|step| !entry.meets_any(&step.skip_if)) {
            let outcome = step.run(entry, &mut captured).and_then(|response| inspect(step.line, &response));
            outcome.with_context(|| format!("{}:{}", self.path.display(), step.line))?;
        }
        Ok(())
    }
}

impl Step {
    fn run(&self, entry: &EntryPoint<'_>, captured: &mut Captured) -> Result<Response> {
        let Some(needed) = self.matches_needed else { return self.once(entry, captured) };
        let mut last = Err(anyhow!("the request was never sent"));
        // After a timeout `last` holds the mismatch, which is the more useful error.
        let _ = eventually("the expected response", EVENTUALLY_LIMIT, || {
            last = self
                .once(entry, captured)
                .and_then(|first| (1..needed).try_fold(first, |_, _| self.once(entry, captured)));
            Ok(last.is_ok())
        });
        last
    }

    fn once(&self, entry: &EntryPoint<'_>, captured: &mut Captured) -> Result<Response> {
        let Request { method, target, headers, body } = &self.request;
        let target = fill(target, captured)?;
        let headers = headers.iter().map(|(name, value)| Ok((name.clone(), fill(value, captured)?)));
        let headers = headers.collect::<Result<_>>()?;
        let body = match std::str::from_utf8(body) {
            Ok(text) => fill(text, captured)?.into_bytes(),
            Err(_) => body.clone(),
        };
        let response = entry.send(Request { method: method.clone(), target: target.clone(), headers, body })?;
        self.expected.check(&response, captured).with_context(|| {
            let head: String = response.headers.iter().map(|(name, value)| format!("{name}: {value}\n")).collect();
            let text: String = response.text().chars().take(4000).collect();
            format!("{method} {target} returned\n{}\n{head}\n{text}\n", response.status)
        })?;
        Ok(response)
    }
}

/// Replaces each `${name}` with the value captured under that name.
fn fill(text: &str, captured: &Captured) -> Result<String> {
    let mut filled = String::new();
    let mut rest = text;
    while let Some((before, after)) = rest.split_once("${") {
        let Some((name, after)) = after.split_once('}') else { break };
        let Some(value) = captured.get(name) else { bail!("nothing was captured as {name}") };
        filled.push_str(before);
        filled.push_str(value);
        rest = after;
    }
    filled.push_str(rest);
    Ok(filled)
}

fn sorted(dir: &Path) -> Result<Vec<PathBuf>> {
    let entries = fs::read_dir(dir).with_context(|| format!("failed to read {}", dir.display()))?;
    let mut paths = entries.map(|entry| Ok(entry?.path())).collect::<Result<Vec<_>>>()?;
    paths.sort();
    Ok(paths)
}
