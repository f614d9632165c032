//! `tribune lock -once-per`: the record of a job's last run, which is a key beside the lock.
//!
//! A run is recorded with check-and-set before its program starts, so no failure makes it run twice. The record is not
//! in the lock's own key, because every holder overwrites and deletes that. Its times are those of the lock's servers.

use std::time::Duration;

use anyhow::{Context, anyhow, ensure};
use futures::StreamExt;
use futures::future::pending;
use jiff::tz::TimeZone;
use jiff::{SignedDuration, Timestamp};
use serde::{Deserialize, Serialize};
use tribune_client::kv::{self, KvPair, KvPutRequest};
use tribune_client::{Client, Error, catalog, session, status};

use super::ProgramEnd;
use super::schedule::{JobSchedule, JobStart, StartDecision};
use crate::cli::output::{error_text, request_failed};

/// Name of the record below the prefix.
const RECORD_KEY_NAME: &str = ".last-run";

/// A record that is further in the future was written by a wrong clock, and would suppress the job unnoticed.
const CLOCK_TOLERANCE: SignedDuration = SignedDuration::from_mins(5);

/// The number of attempts at a request, which together outlast an election.
const ATTEMPTS: usize = 3;

const RETRY_PAUSE: Duration = Duration::from_secs(1);

/// The value of the record's key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct JobRecord {
    #[serde(flatten)]
    schedule: JobSchedule,
    /// The node of the session, which includes its datacenter if that is not the lock's.
    node: String,
    /// Distinguishes the records of two starts on one node.
    run: String,
    /// `None` while the program runs, and if the command was killed or cut off.
    end: Option<ProgramEnd>,
}

/// One start of a job that runs once per period.
pub(super) struct PeriodicJob {
    client: Client,
    key: String,
    period: Duration,
    /// The time of this start. Waiting for the lock does not move it into a later period.
    started: Timestamp,
}

/// Whether this start runs the program.
pub(super) enum JobClaim {
    Granted(JobRecord),
    /// The explanation for the user.
    Skipped(String),
}

impl PeriodicJob {
    /// Fails unless all sites use the datacenter of `client`, as far as that can be known.
    pub(super) async fn prepare(client: Client, prefix: &str, period: Duration) -> anyhow::Result<Self> {
        // The primary would be no safe default: it can change, and sites that disagree about it would each run the job.
        if client.config().datacenter.is_none() {
            let known =
                retried("Error listing datacenters", async || client.query(&catalog::datacenters()).await).await?;
            ensure!(
                known.value.len() <= 1,
                "-once-per needs the same -datacenter in every site, or each would run the job. Choose one of: {}",
                known.value.join(", ")
            );
        }

        let failure = "The job was not started. Error reading the time of the servers";
        let response = retried(failure, async || client.query(&status::agreed_time()).await).await?;
        let started = match response.value["Time"].as_str() {
            Some(text) => text.parse().context(failure)?,
            // Until the support of version 0.1 ends.
            None => {
                eprintln!("Warning: the servers are too old to tell their time, so this host's clock is used.");
                Timestamp::now()
            }
        };
        Ok(Self { client, key: format!("{}/{RECORD_KEY_NAME}", prefix.trim_end_matches('/')), period, started })
    }

    /// Returns the explanation if the job has already run in this period.
    pub(super) async fn find_earlier_run(&self) -> anyhow::Result<Option<String>> {
        let Some(pair) = self.read().await? else { return Ok(None) };
        let record = self.decode(&pair)?;
        ensure!(
            self.started.duration_until(record.schedule.started) <= CLOCK_TOLERANCE,
            "The last run is recorded at {:.0}, which is in the future. Check the clocks, and then run: {}",
            record.schedule.started,
            self.reset_command()
        );
        Ok(self.explain_skip(&record))
    }

    /// Resolves with the explanation when another start runs the job, so that this one need not wait for its end.
    pub(super) async fn wait_for_other_run(&self) -> String {
        let mut changes = self.client.watch(kv::get(&self.key));
        while let Some(change) = changes.next().await {
            // The claim reports any error.
            let Ok(response) = change else { continue };
            let record = response.value.0.and_then(|pair| self.decode(&pair).ok());
            if let Some(explanation) = record.and_then(|record| self.explain_skip(&record)) {
                return explanation;
            }
        }
        pending().await
    }

    /// Records the run unless another start has. `session` holds the lock.
    pub(super) async fn claim(&self, session: &str) -> anyhow::Result<JobClaim> {
        let failure = "The job was not started. Error reading the session";
        let holder = retried(failure, async || self.client.query(&session::info(session).consistent()).await).await?;
        let node = holder.value.into_iter().next().context("The job was not started, because the lock was lost")?.node;
        let run = uuid::Uuid::new_v4().to_string();
        for _ in 0..ATTEMPTS {
            let pair = self.read().await?;
            let last = pair.as_ref().map(|pair| self.decode(pair)).transpose()?;
            let schedule = match (self.decide(last.as_ref()), last) {
                // The response to the last attempt was lost.
                (_, Some(last)) if last.run == run => return Ok(JobClaim::Granted(last)),
                (StartDecision::Run(schedule), _) => schedule,
                (StartDecision::Skip { .. }, last) => {
                    return Ok(JobClaim::Skipped(last.and_then(|last| self.explain_skip(&last)).unwrap_or_default()));
                }
            };
            let record = JobRecord { schedule, node: node.clone(), run: run.clone(), end: None };
            match self.write(&record, pair.map_or(0, |pair| pair.modify_index)).await {
                Ok(true) => return Ok(JobClaim::Granted(record)),
                Ok(false) => {}
                Err(Error::Unavailable { .. } | Error::OutcomeUnknown(_)) => tokio::time::sleep(RETRY_PAUSE).await,
                Err(error) => return Err(request_failed("The job was not started. Error recording the run", &error)),
            }
        }
        Err(self.unclaimed("the servers have not confirmed its record"))
    }

    /// Returns the error for a claim with an unknown outcome.
    pub(super) fn unclaimed(&self, reason: &str) -> anyhow::Error {
        let reset = self.reset_command();
        anyhow!(
            "The job was not started, because {reason}. If this start is recorded as a run, undo that with: {reset}"
        )
    }

    /// Adds the end of the program to its record, and says what a failure means.
    pub(super) async fn finish(&self, record: JobRecord, end: ProgramEnd) {
        if end != ProgramEnd::Succeeded {
            eprintln!(
                "The job {}. No site repeats it before {:.0}. To allow that: {}",
                describe_end(Some(end)),
                record.schedule.next,
                self.reset_command()
            );
        }
        let recorded = async {
            // An operator may have deleted the record, and another start may have replaced it.
            let Some(pair) = self.read().await? else { return Ok(()) };
            if self.decode(&pair)? == record {
                let ended = JobRecord { end: Some(end), ..record };
                self.write(&ended, pair.modify_index).await.map_err(|error| anyhow!(error_text(&error)))?;
            }
            anyhow::Ok(())
        };
        if let Err(error) = recorded.await {
            eprintln!("Warning: the run is recorded, but not its end: {error}");
        }
    }

    fn decide(&self, last: Option<&JobRecord>) -> StartDecision {
        let last = last.map(|record| &record.schedule);
        let zone = TimeZone::system();
        let since = last.map_or(self.started, |last| last.started);
        let clock_change = zone.to_offset(self.started).duration_since(zone.to_offset(since));
        JobStart { at: self.started, period: self.period, clock_change }.decide(last)
    }

    fn explain_skip(&self, last: &JobRecord) -> Option<String> {
        let StartDecision::Skip { until } = self.decide(Some(last)) else { return None };
        let JobRecord { schedule: JobSchedule { started, .. }, node, end, .. } = last;
        let mut text = format!(
            "Skipped: {node} started the job at {started:.0}, and it {}. It can run again from {until:.0}.",
            describe_end(*end)
        );
        if *end != Some(ProgramEnd::Succeeded) {
            text.push_str(&format!("\nNo site repeats a run. To allow that: {}", self.reset_command()));
        }
        Some(text)
    }

    async fn read(&self) -> anyhow::Result<Option<KvPair>> {
        let failure = format!("Error reading {}", self.key);
        Ok(retried(&failure, async || self.client.query(&kv::get(&self.key).consistent()).await).await?.value.0)
    }

    async fn write(&self, record: &JobRecord, index: u64) -> Result<bool, Error> {
        let value = serde_json::to_vec(record).map_err(|error| Error::InvalidArgument(error.to_string()))?;
        self.client.put(&KvPutRequest::new(&self.key, value).cas(index)).await
    }

    fn decode(&self, pair: &KvPair) -> anyhow::Result<JobRecord> {
        serde_json::from_slice(&pair.value).map_err(|_| {
            anyhow!("{} is not the record of a run. Choose another prefix, or run: {}", self.key, self.reset_command())
        })
    }

    fn reset_command(&self) -> String {
        let datacenter = self.client.config().datacenter.as_ref().map(|name| format!(" -datacenter={name}"));
        format!("tribune kv delete{} {}", datacenter.unwrap_or_default(), self.key)
    }
}

fn describe_end(end: Option<ProgramEnd>) -> &'static str {
    match end {
        None => "is still running, or was killed",
        Some(ProgramEnd::Succeeded) => "has succeeded",
        Some(ProgramEnd::Failed) => "has failed",
        Some(ProgramEnd::LockLost) => "was stopped, because it lost the lock",
        Some(ProgramEnd::Interrupted) => "was interrupted",
    }
}

/// Repeats a read while no server can answer it, because the next start may be a day away.
async fn retried<T>(failure: &str, read: impl AsyncFn() -> Result<T, Error>) -> anyhow::Result<T> {
    for _ in 1..ATTEMPTS {
        match read().await {
            Err(Error::Unavailable { .. }) => tokio::time::sleep(RETRY_PAUSE).await,
            outcome => return outcome.map_err(|error| request_failed(failure, &error)),
        }
    }
    read().await.map_err(|error| request_failed(failure, &error))
}
