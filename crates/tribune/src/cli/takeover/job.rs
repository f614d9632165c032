//! Starts takeover jobs, and follows them. What they do and in which order is up to the caller.

use std::cell::Cell;
use std::time::Duration;

use anyhow::anyhow;
use futures::future::join_all;
use tokio::time::{Instant, sleep};
use tribune_client::takeover::{self, TakeoverAction, TakeoverBarrier, TakeoverJob, TakeoverPlan, TakeoverRisk};
use tribune_client::{Client, Error};

use crate::cli::output::{error_text, replace_controls, request_failed};

/// Interval at which a job is read.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// How long to wait for the agent to resume after a job has ended or was lost with its leader.
pub(super) const SETTLE_TIMEOUT: Duration = Duration::from_secs(60);

/// What all jobs of a command share.
pub(super) struct JobRunner<'a> {
    pub(super) client: &'a Client,
    accepted: &'a [TakeoverRisk],
    is_interrupted: &'a Cell<bool>,
    /// Whether an interrupt is ignored, because it would leave the datacenters on different registries.
    pub(super) is_committed: Cell<bool>,
    started: Instant,
}

/// A job, as far as the command has followed it.
pub(super) struct FollowedJob {
    /// `None` for the agent's datacenter, if the command concerns no other.
    pub(super) datacenter: Option<String>,
    pub(super) job: TakeoverJob,
    /// What the next request asks of the leader. It is repeated until it has succeeded.
    pub(super) wish: Option<JobWish>,
    /// Whether its leader has failed or cannot be reached, so that the job may not have cleaned up.
    pub(super) is_lost: bool,
    printed_steps: usize,
    last_read: Instant,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum JobWish {
    Release(TakeoverBarrier),
    Cancel,
}

impl<'a> JobRunner<'a> {
    pub(super) fn new(client: &'a Client, accepted: &'a [TakeoverRisk], is_interrupted: &'a Cell<bool>) -> Self {
        Self { client, accepted, is_interrupted, is_committed: Cell::new(false), started: Instant::now() }
    }

    pub(super) fn is_interrupted(&self) -> bool {
        self.is_interrupted.get()
    }

    pub(super) async fn start(
        &self,
        datacenter: Option<&str>,
        action: TakeoverAction,
        plan: &TakeoverPlan,
    ) -> anyhow::Result<FollowedJob> {
        let job = self.client.start_takeover(datacenter, action, self.accepted, plan).await;
        let job = job.map_err(|error| match (&error, datacenter) {
            (_, Some(name)) => request_failed(&format!("Error starting the takeover in {name}"), &error),
            (Error::Refused { status: 404, .. }, None) => anyhow!(
                "Error: this agent has no takeover block. Use -http-addr to select a Tribune agent that has one."
            ),
            (_, None) => request_failed("Error starting the takeover", &error),
        })?;
        let datacenter = datacenter.map(str::to_owned);
        Ok(FollowedJob { datacenter, job, wish: None, is_lost: false, printed_steps: 0, last_read: Instant::now() })
    }

    /// Prints the steps of the jobs to standard error until each has ended, is lost, or waits at a barrier.
    pub(super) async fn follow(&self, jobs: &mut [FollowedJob]) {
        let is_active = |it: &FollowedJob| !it.job.done && (it.job.waits_at.is_none() || it.wish.is_some());
        while jobs.iter().any(is_active) {
            sleep(POLL_INTERVAL).await;
            join_all(jobs.iter_mut().filter(|it| !it.job.done).map(|it| self.poll(it))).await;
        }
    }

    async fn poll(&self, followed: &mut FollowedJob) {
        if self.is_interrupted() && !self.is_committed.get() && !followed.job.canceled {
            followed.wish = Some(JobWish::Cancel);
        }
        let datacenter = followed.datacenter.as_deref();
        let id = &followed.job.id;
        let read = match followed.wish {
            Some(JobWish::Cancel) => self.client.cancel_takeover(datacenter, id).await,
            Some(JobWish::Release(barrier)) => self.client.release_takeover(datacenter, id, barrier).await,
            None => self.client.query(&takeover::job(datacenter, id)).await.map(|response| response.value),
        };
        let prefix = datacenter.map(|name| format!("{}: ", replace_controls(name))).unwrap_or_default();
        match read {
            Ok(current) => {
                if current.canceled && !followed.job.canceled && self.is_interrupted() {
                    eprintln!("{prefix}The leader will stop after the current step.");
                }
                // A canceled job may still be at its barrier, and must be followed to its end.
                followed.wish = followed.wish.filter(|wish| *wish == JobWish::Cancel);
                followed.last_read = Instant::now();
                followed.job = current;
            }
            Err(Error::Refused { status: 404, message }) => followed.end_as_lost(message),
            Err(error) if followed.last_read.elapsed() > SETTLE_TIMEOUT => followed.end_as_lost(error_text(&error)),
            Err(_) => {}
        }
        let job = &followed.job;
        for step in job.steps.iter().skip(std::mem::replace(&mut followed.printed_steps, job.steps.len())) {
            eprintln!("{:5.1} s  {prefix}{}", self.started.elapsed().as_secs_f32(), replace_controls(step));
        }
    }
}

impl FollowedJob {
    fn end_as_lost(&mut self, reason: String) {
        self.is_lost = true;
        self.job.done = true;
        self.job.error = Some(reason);
    }
}
