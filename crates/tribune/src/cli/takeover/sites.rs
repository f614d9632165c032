//! Runs a takeover command in all enrolled datacenters, through the primary.
//!
//! | Command | Order |
//! |---|---|
//! | `run` | All check, prepare, and hold the writes from each other. The secondaries switch, and then the primary. |
//! | `undo` | All prepare. The primary switches, and then the secondaries. |
//! | `finish` | All prepare, and then finish. |
//!
//! Consul follows only a primary that runs Consul. A failure cancels the jobs that still wait, and a repeated command
//! skips the datacenters that are done.

use std::collections::BTreeMap;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{anyhow, bail, ensure};
use futures::future::join_all;
use tokio::time::{Instant, sleep};
use tribune_api::takeover::FindingSeverity;
use tribune_client::takeover::{
    self, TakeoverAction, TakeoverBarrier, TakeoverJob, TakeoverPlan, TakeoverRisk, TakeoverSite,
};
use tribune_client::{Client, Error};
use tribune_core::takeover::ActiveRegistry;

use super::job::{FollowedJob, JobRunner, JobWish, POLL_INTERVAL, SETTLE_TIMEOUT};
use super::{FINISHED, describe_job, ready_text, wait_until_resumed};
use crate::cli::output::{CommandResult, OutputFormat, error_text, print, replace_controls, request_failed};

/// How long `run` waits for the datacenters to link. Held writes fail after that time.
const LINK_TIMEOUT: Duration = Duration::from_secs(30);

/// The risks of hosts whose writes to other datacenters no agent of Tribune holds back.
const COVERAGE_RISKS: [TakeoverRisk; 3] =
    [TakeoverRisk::MissingAgents, TakeoverRisk::FailedAgents, TakeoverRisk::BypassedProxy];

/// The state of each datacenter by name, or why it is unknown.
type SiteStates = BTreeMap<String, Result<TakeoverSite, String>>;

/// The datacenters that a command in the primary reaches.
pub(super) struct EnrolledSites {
    primary: String,
    /// Includes the primary.
    names: Vec<String>,
    /// The one to which the command is restricted.
    only: Option<String>,
}

impl EnrolledSites {
    /// Returns `None` if the command concerns only the agent's datacenter.
    pub(super) async fn find(client: &Client, only: Option<&str>) -> anyhow::Result<Option<Self>> {
        let own = match client.query(&takeover::site(None)).await {
            Ok(response) => response.value,
            Err(Error::Refused { status: 404 | 405, .. }) if only.is_none() => return Ok(None),
            Err(Error::Refused { status: 404 | 405, .. }) => bail!(
                "Error: -datacenter needs an agent that tribune init or join has put in front of Consul. Use \
                 -http-addr to select an agent of that datacenter instead."
            ),
            Err(error) => return Err(request_failed("Error starting the takeover", &error)),
        };
        Self::of(own, only.map(str::to_lowercase))
    }

    fn of(own: TakeoverSite, only: Option<String>) -> anyhow::Result<Option<Self>> {
        let TakeoverSite { datacenter, primary, enrolled: mut names, .. } = own;
        let is_own = only.as_ref() == Some(&datacenter);
        if (names.is_empty() && only.is_none()) || (is_own && (names.is_empty() || primary != datacenter)) {
            return Ok(None);
        }
        ensure!(
            primary == datacenter,
            "Error: {datacenter} is a secondary. Run this on a server of the primary, {primary}, which covers all \
             datacenters, or add -datacenter={datacenter} for this one alone."
        );
        names.push(datacenter);
        if let Some(unknown) = only.as_ref().filter(|name| !names.contains(name)) {
            bail!("Error: {unknown} is not among the enrolled datacenters that migrate: {}.", names.join(", "));
        }
        Ok(Some(Self { primary, names, only }))
    }

    pub(super) async fn run(
        &self,
        runner: &JobRunner<'_>,
        action: TakeoverAction,
        format: &OutputFormat,
    ) -> CommandResult {
        let states = self.read_states(runner.client).await;
        let together = self.select(&states, action)?;
        let covered = self.find_covered(runner, &states, action).await;
        let plan = TakeoverPlan { together, covered };

        // Only `check` compares the registrations without a pause.
        let first = if action == TakeoverAction::Run { TakeoverAction::Check } else { action };
        let mut jobs = self.run_jobs(runner, first, &plan).await?;
        if action != first && !has_failed(&jobs) {
            jobs = self.run_jobs(runner, action, &plan).await?;
        }
        let by_name: BTreeMap<_, _> = jobs.iter().map(|it| (name_of(it), &it.job)).collect();
        format.write(&by_name, |jobs| describe_jobs(jobs, action))?;

        let verdict = match (action, describe_failures(&jobs)) {
            (TakeoverAction::Check, Some(reasons)) => bail!("Not ready: {reasons}."),
            (TakeoverAction::Check, None) if jobs.is_empty() => describe_registries(&states),
            (TakeoverAction::Check, None) => {
                ready_text(jobs.iter().flat_map(|it| it.job.risks()).collect(), self.only.as_deref())
            }
            (TakeoverAction::Finish, Some(reasons)) => bail!("Error: {reasons}. It is safe to repeat the command."),
            (TakeoverAction::Finish, None) => match &self.only {
                Some(name) => format!("The takeover of {name} is finished. You can stop Consul there."),
                None => FINISHED.to_owned(),
            },
            (TakeoverAction::Run | TakeoverAction::Undo, _) => self.conclude_switch(runner, action, &jobs).await?,
        };
        if !format.is_json() {
            print(format!("{verdict}\n"))?;
        }
        Ok(ExitCode::SUCCESS)
    }

    async fn read_states(&self, client: &Client) -> SiteStates {
        let read = async |name: &String| {
            let response = client.query(&takeover::site(Some(name))).await;
            (name.clone(), response.map(|it| it.value).map_err(|error| error_text(&error)))
        };
        join_all(self.names.iter().map(read)).await.into_iter().collect()
    }

    /// Returns the datacenters in which `action` remains to be done.
    fn select(&self, states: &SiteStates, action: TakeoverAction) -> anyhow::Result<Vec<String>> {
        let mut selected = Vec::new();
        for (name, state) in states.iter().filter(|(name, _)| self.is_selected(name)) {
            let advice = "Nothing has changed. With -datacenter, the command concerns only one datacenter";
            let route = state.as_ref().map_err(|reason| anyhow!("Error: {name}: {reason}. {advice}."))?.route;
            match action {
                TakeoverAction::Undo if route.finished => {
                    bail!("Error: the takeover of {name} is finished; the way back is a snapshot. {advice}.");
                }
                TakeoverAction::Finish if route.registry == ActiveRegistry::Consul => {
                    bail!("Error: Consul is in charge of {name} and has the current data: run tribune takeover run.");
                }
                _ if route.registry == action.starts_from() && !route.finished => selected.push(name.clone()),
                _ => {}
            }
        }
        Ok(selected)
    }

    fn is_selected(&self, name: &str) -> bool {
        self.only.as_ref().is_none_or(|only| only == name)
    }

    /// Returns the datacenters whose hosts are all behind Tribune. The command's own jobs judge the selected ones.
    async fn find_covered(&self, runner: &JobRunner<'_>, states: &SiteStates, action: TakeoverAction) -> Vec<String> {
        let mut covered = Vec::new();
        let mut checks = Vec::new();
        for (name, state) in states {
            let Ok(site) = state else { continue };
            let writes_through_consul = site.route.registry == ActiveRegistry::Consul && !self.is_selected(name);
            if writes_through_consul && action.starts_from() == ActiveRegistry::Consul {
                checks.extend(runner.start(Some(name), TakeoverAction::Check, &TakeoverPlan::default()).await.ok());
            } else {
                covered.push(name.clone());
            }
        }
        runner.follow(&mut checks).await;
        covered.extend(checks.iter().filter(|it| shows_coverage(&it.job)).map(|it| name_of(it).to_owned()));
        covered
    }

    async fn run_jobs(
        &self,
        runner: &JobRunner<'_>,
        action: TakeoverAction,
        plan: &TakeoverPlan,
    ) -> anyhow::Result<Vec<FollowedJob>> {
        let mut jobs = Vec::new();
        for name in &plan.together {
            match runner.start(Some(name), action, plan).await {
                Ok(job) => jobs.push(job),
                Err(error) => {
                    cancel_all(runner, &mut jobs).await;
                    return Err(error);
                }
            }
        }
        runner.follow(&mut jobs).await;

        for (barrier, sites) in releases(action) {
            if has_failed(&jobs) || (runner.is_interrupted() && !runner.is_committed.get()) {
                break;
            }
            runner.is_committed.set(action != TakeoverAction::Run || *barrier == TakeoverBarrier::Announced);
            for followed in &mut jobs {
                if sites.include(name_of(followed) == self.primary) {
                    followed.wish = Some(JobWish::Release(*barrier));
                }
            }
            runner.follow(&mut jobs).await;
        }
        cancel_all(runner, &mut jobs).await;
        Ok(jobs)
    }

    /// Returns the verdict on `run` or `undo`. The logs decide it, because a job can fail after its switch.
    async fn conclude_switch(
        &self,
        runner: &JobRunner<'_>,
        action: TakeoverAction,
        jobs: &[FollowedJob],
    ) -> anyhow::Result<String> {
        let client = runner.client;
        let is_known = |name: &str, state: &Result<TakeoverSite, _>| {
            state.as_ref().map_or(!self.is_selected(name), |site| !site.route.paused)
        };
        let states = self.wait_for_states(client, SETTLE_TIMEOUT, is_known).await;
        let has_registry = |name: &str, registry| {
            states.get(name).is_some_and(|state| state.as_ref().is_ok_and(|site| site.route.registry == registry))
        };
        // `check` removes the marker that a failed leader has left, which holds the writes from elsewhere.
        let mut checks = Vec::new();
        for name in jobs.iter().filter(|it| it.is_lost).map(name_of) {
            if has_registry(name, ActiveRegistry::Consul) {
                checks.extend(runner.start(Some(name), TakeoverAction::Check, &TakeoverPlan::default()).await.ok());
            }
        }
        runner.follow(&mut checks).await;

        let is_all_on = |registry| self.names.iter().all(|name| has_registry(name, registry));
        let mut verdict = describe_registries(&states);
        if !is_all_on(ActiveRegistry::Consul) && !is_all_on(ActiveRegistry::Tribune) {
            verdict.push_str(" Writes to a datacenter that has switched can fail until all have, or after undo.");
        }
        let target = if action == TakeoverAction::Undo { ActiveRegistry::Consul } else { ActiveRegistry::Tribune };
        if !jobs.iter().all(|it| has_registry(name_of(it), target)) {
            let reasons = describe_failures(jobs).unwrap_or_else(|| "the outcome is unknown".to_owned());
            bail!("Error: {reasons}. {verdict} It is safe to repeat the command.");
        }

        wait_until_resumed(client).await?;
        if is_all_on(ActiveRegistry::Tribune) && !self.wait_for_links(client).await {
            verdict.push_str(" They have not all linked yet, so writes between them fail: see tribune status.");
        }
        if runner.is_interrupted() {
            eprintln!("It was too late to cancel.");
        }
        if let Some(millis) = jobs.iter().filter_map(|it| it.job.pause_millis).max() {
            verdict.push_str(&format!(" Local writes were held for at most {millis} ms."));
        }
        Ok(verdict)
    }

    async fn wait_for_links(&self, client: &Client) -> bool {
        eprintln!("Waiting until the datacenters have linked");
        let is_linked = |_: &str, state: &Result<TakeoverSite, String>| {
            state.as_ref().is_ok_and(|site| !site.unlinked.iter().any(|name| self.names.contains(name)))
        };
        let states = self.wait_for_states(client, LINK_TIMEOUT, is_linked).await;
        states.iter().all(|(name, state)| is_linked(name, state))
    }

    /// Returns the states once each satisfies `condition`, or after `limit`.
    async fn wait_for_states(
        &self,
        client: &Client,
        limit: Duration,
        condition: impl Fn(&str, &Result<TakeoverSite, String>) -> bool,
    ) -> SiteStates {
        let deadline = Instant::now() + limit;
        loop {
            let states = self.read_states(client).await;
            if states.iter().all(|(name, state)| condition(name, state)) || Instant::now() >= deadline {
                return states;
            }
            sleep(POLL_INTERVAL).await;
        }
    }
}

/// The datacenters that pass a barrier at the same time.
enum SiteGroup {
    All,
    Primary,
    Secondaries,
}

impl SiteGroup {
    fn include(&self, is_primary: bool) -> bool {
        match self {
            Self::All => true,
            Self::Primary => is_primary,
            Self::Secondaries => !is_primary,
        }
    }
}

/// Returns the order in which the jobs of an action are released.
fn releases(action: TakeoverAction) -> &'static [(TakeoverBarrier, SiteGroup)] {
    use SiteGroup::{All, Primary, Secondaries};
    use TakeoverBarrier::{Announced, Prepared};
    match action {
        TakeoverAction::Check => &[],
        TakeoverAction::Run => &[(Prepared, All), (Announced, Secondaries), (Announced, Primary)],
        TakeoverAction::Undo => &[(Prepared, Primary), (Prepared, Secondaries)],
        TakeoverAction::Finish => &[(Prepared, All)],
    }
}

async fn cancel_all(runner: &JobRunner<'_>, jobs: &mut [FollowedJob]) {
    for followed in jobs.iter_mut() {
        followed.wish = Some(JobWish::Cancel);
    }
    runner.follow(jobs).await;
}

fn name_of(followed: &FollowedJob) -> &str {
    followed.datacenter.as_deref().unwrap_or_default()
}

fn has_failed(jobs: &[FollowedJob]) -> bool {
    jobs.iter().any(|it| it.job.error.is_some())
}

/// Returns whether a check has looked at all hosts, and found each behind Tribune.
fn shows_coverage(check: &TakeoverJob) -> bool {
    let has_error = check.findings.iter().any(|finding| finding.severity == FindingSeverity::Error);
    let risks = check.risks();
    let has_ended = check.conversion.is_some() && (check.error.is_none() || !risks.is_empty());
    has_ended && !has_error && !COVERAGE_RISKS.iter().any(|risk| risks.contains(risk))
}

fn describe_jobs(jobs: &BTreeMap<&str, &TakeoverJob>, action: TakeoverAction) -> String {
    let mut text = String::new();
    for (name, job) in jobs {
        let description = describe_job(job, action);
        if !description.is_empty() {
            text.push_str(&format!("\nDatacenter {}\n{description}", replace_controls(name)));
        }
    }
    text
}

/// Returns why the jobs have failed. Those that were canceled because of another say nothing new.
fn describe_failures(jobs: &[FollowedJob]) -> Option<String> {
    let has_cause = jobs.iter().any(|it| it.job.error.is_some() && !it.job.canceled);
    let mut reasons = Vec::new();
    for followed in jobs.iter().filter(|it| !(has_cause && it.job.canceled)) {
        reasons.extend(followed.job.error.iter().map(|reason| format!("{}: {reason}", name_of(followed))));
    }
    (!reasons.is_empty()).then(|| replace_controls(&reasons.join("; ")))
}

fn describe_registries(states: &SiteStates) -> String {
    let mut groups: BTreeMap<String, Vec<&str>> = BTreeMap::new();
    for (name, state) in states {
        let subject = match state {
            Ok(site) if !site.route.paused => format!("{} is", site.route.registry),
            _ => "It is unknown which registry is".to_owned(),
        };
        groups.entry(subject).or_default().push(name);
    }
    let sentences = groups.iter().map(|(subject, names)| format!("{subject} in charge of {}.", names.join(", ")));
    replace_controls(&sentences.collect::<Vec<_>>().join(" "))
}

#[cfg(test)]
mod tests {
    use tribune_client::takeover::TakeoverRoute;

    use super::*;

    #[test]
    fn only_the_primary_reaches_other_datacenters() {
        for (datacenter, enrolled, only, expected) in [
            ("dc1", &[][..], None, "alone"),
            ("dc1", &[], Some("dc1"), "alone"),
            ("dc1", &["dc2"], None, "dc2 dc1"),
            ("dc1", &["dc2"], Some("dc3"), "dc3 is not among"),
            ("dc2", &["dc1"], Some("dc2"), "alone"),
            ("dc2", &["dc1"], None, "on a server of the primary, dc1"),
            ("dc2", &["dc1"], Some("dc1"), "on a server of the primary, dc1"),
        ] {
            let own = TakeoverSite {
                datacenter: datacenter.to_owned(),
                primary: "dc1".to_owned(),
                enrolled: enrolled.iter().map(ToString::to_string).collect(),
                ..TakeoverSite::default()
            };
            let found = match EnrolledSites::of(own, only.map(str::to_owned)) {
                Ok(sites) => sites.map_or("alone".to_owned(), |sites| sites.names.join(" ")),
                Err(error) => error.to_string(),
            };
            assert!(found.contains(expected), "{datacenter} {only:?}: {found}");
        }
    }

    #[test]
    fn the_registry_of_an_unreachable_datacenter_is_reported_as_unknown() {
        let site = |registry| Ok(TakeoverSite { route: TakeoverRoute::open(registry), ..TakeoverSite::default() });
        let states = SiteStates::from([
            ("dc1".to_owned(), site(ActiveRegistry::Consul)),
            ("dc2".to_owned(), site(ActiveRegistry::Tribune)),
            ("dc3".to_owned(), Err("timeout".to_owned())),
        ]);
        assert_eq!(
            describe_registries(&states),
            "Consul is in charge of dc1. It is unknown which registry is in charge of dc3. Tribune is in charge of dc2."
        );
    }
}
