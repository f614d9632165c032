//! `tribune apply`: makes the federation match a directory.
//!
//! It decodes all files, reads each datacenter ([`survey`]), decides the changes ([`plan`]), and checks them and the
//! token's permissions ([`check`]). Only then does it write ([`execute`]). It keeps no state but the record of what it
//! has created ([`ownership`]), so a run that has ended early is finished by the next one.

mod check;
mod execute;
mod ownership;
mod plan;
mod report;
mod survey;

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use anyhow::anyhow;
use futures::future::join_all;
use tracing::debug;
use tribune_client::{Client, Error};

use super::connection::{ConnectionArguments, block_on};
use super::directory::counted;
use super::directory::load::{DatacenterNames, LoadedDirectory};
use super::directory::object::WantedObjects;
use super::directory::secret::supply_secrets;
use super::directory::site::{ApiSite, FederationSites, SiteReach, describe_failure};
use super::output::{CommandResult, OutputFormat};
use super::transfer_progress::{start_waiting, waiting_line};
use plan::{PlanOptions, SitePlan};
use report::ApplyReport;
use survey::SurveyRequest;

/// Maximum number of problems or notes that are printed. One mistake can repeat in every file.
const PRINTED_PROBLEMS_MAX: usize = 30;

/// Makes the federation match a directory of policies, roles, auth methods, binding rules, configuration entries,
/// prepared queries, external services, replicated prefixes and keys. Writes nothing unless all files, references and
/// permissions are in order. Start with `tribune export`.
#[derive(Debug, clap::Args)]
pub(super) struct ApplyArguments {
    /// Only lists the changes, and exits with 2 if there are any.
    #[arg(long)]
    diff: bool,
    /// Also deletes the objects that this directory has created or adopted, and no longer defines.
    #[arg(long)]
    prune: bool,
    /// Takes over the existing objects that the directory defines, so that a later -prune may delete them.
    #[arg(long)]
    adopt: bool,
    /// Limits the command to this datacenter. Policies and roles belong to the primary. Can be repeated.
    #[arg(long, value_name = "NAME")]
    datacenter: Vec<String>,
    /// Directory with a file for each secret that no variable TRIBUNE_SECRET_NAME supplies.
    #[arg(long, value_name = "DIRECTORY")]
    secrets_dir: Option<PathBuf>,
    /// Also writes the supplied secrets that cannot be compared because servers do not show them, as after a rotation.
    #[arg(long)]
    rewrite_secrets: bool,
    #[command(flatten)]
    format: OutputFormat,
    /// The directory.
    #[arg(value_name = "DIR")]
    directory: PathBuf,
    #[command(flatten)]
    connection: ConnectionArguments,
}

/// The datacenters that are left out, each with the reason.
type SkippedSites = BTreeMap<String, String>;

/// What has been found before the first write.
#[derive(Default)]
struct ApplyFindings {
    /// Any of these prevents all writes.
    problems: BTreeSet<String>,
    skipped: SkippedSites,
}

pub(super) fn run(arguments: &ApplyArguments) -> CommandResult {
    let directory = LoadedDirectory::load(&arguments.directory)?;
    print_notes(directory.skipped.iter().map(|path| format!("{path} is hidden or a leftover, and is not read")));
    refuse_problems(directory.problems.iter().cloned().collect())?;
    let client = arguments.connection.build_client()?;
    block_on(Box::pin(apply_directory(arguments, directory, client)))
}

async fn apply_directory(arguments: &ApplyArguments, mut directory: LoadedDirectory, client: Client) -> CommandResult {
    let federation = FederationSites::discover(&client).await?;
    let unrestricted = federation.sites.iter().filter(|site| site.reach != SiteReach::Restricted);
    let names = DatacenterNames {
        known: federation.names(),
        unrestricted: unrestricted.map(|site| site.name.clone()).collect(),
        primary: federation.primary.clone(),
    };
    let mut wanted = directory.assign(&names);
    let mut findings = ApplyFindings { problems: directory.problems.into_iter().collect(), ..ApplyFindings::default() };
    if wanted.contains_key(&names.primary) && !names.known.contains(&names.primary) {
        findings.problems.insert(format!("the primary {} is not in the federation", names.primary));
    }
    let sites = federation.select(&arguments.datacenter)?;
    // Whoever applies one datacenter need not have the secrets of the others.
    for site in sites.iter().filter(|site| site.reach != SiteReach::Restricted) {
        for (id, object) in wanted.get_mut(&site.name).into_iter().flatten() {
            if let Err(error) = supply_secrets(id.kind, &mut object.content, arguments.secrets_dir.as_deref()) {
                findings.problems.insert(format!("{}: {error:#}", object.file));
            }
        }
    }
    refuse_problems(std::mem::take(&mut findings.problems))?;

    let progress = waiting_line("Reading the datacenters");
    start_waiting(&progress);
    let mut plans = plan_sites(arguments, &sites, &directory.id, &names.primary, wanted, &mut findings).await;
    let mut notes = BTreeSet::new();
    let all_plans: Vec<&SitePlan> = plans.iter().map(|(_, plan)| plan).collect();
    for plan in &all_plans {
        let checked = check::check_plan(plan, &all_plans, &names);
        findings.problems.extend(plan.problems.iter().cloned().chain(checked.problems));
        notes.extend(plan.notes.iter().cloned().chain(checked.notes));
    }
    if !arguments.diff && findings.problems.is_empty() {
        let checks = plans.iter().map(async |(site, plan)| (*site, check::check_permissions(site, plan).await));
        for (site, checked) in join_all(checks).await {
            findings.accept(site, checked);
        }
        plans.retain(|(site, _)| !findings.skipped.contains_key(&site.name));
    }
    drop(progress);
    print_notes(notes);
    refuse_problems(findings.problems)?;

    let mut report = ApplyReport::new(&plans, findings.skipped, arguments.diff);
    if !arguments.diff {
        report.record(execute::execute(&plans).await?);
    }
    report.print(&arguments.format)
}

/// Reads the datacenters at the same time, and plans the changes of those that respond.
async fn plan_sites<'a>(
    arguments: &ApplyArguments,
    sites: &[&'a ApiSite],
    directory: &str,
    primary: &str,
    mut wanted: BTreeMap<String, WantedObjects>,
    findings: &mut ApplyFindings,
) -> Vec<(&'a ApiSite, SitePlan)> {
    let global_references = plan::global_references(wanted.values());
    let mut surveys = Vec::new();
    for &site in sites {
        let wanted = wanted.remove(&site.name).unwrap_or_default();
        // A datacenter without files is only read for what earlier applies have left in it.
        let is_required = arguments.prune || !wanted.is_empty();
        match site.reach {
            SiteReach::Restricted if wanted.is_empty() && arguments.datacenter.is_empty() => continue,
            SiteReach::Restricted => {
                findings.skipped.insert(site.name.clone(), site.explain_restriction());
                continue;
            }
            SiteReach::CutOff if !is_required => continue,
            SiteReach::Local | SiteReach::Remote | SiteReach::CutOff => {}
        }
        let is_primary = site.name == primary;
        let request = SurveyRequest {
            directory,
            is_primary,
            wanted,
            also_read: if is_primary { global_references.keys().cloned().collect() } else { Vec::new() },
            needs_record: arguments.prune || arguments.adopt,
        };
        surveys.push(async move { (site, is_required, survey::survey(site, request).await) });
    }

    let options =
        PlanOptions { prunes: arguments.prune, adopts: arguments.adopt, rewrites_secrets: arguments.rewrite_secrets };
    let mut plans = Vec::new();
    for (site, is_required, surveyed) in join_all(surveys).await {
        if let (false, Err(error)) = (is_required, &surveyed) {
            debug!(datacenter = site.name, %error, "leaving out a datacenter for which the directory has no files");
        } else if let Some(survey) = findings.accept(site, surveyed) {
            plans.push((site, plan::plan_site(survey, &global_references, options)));
        }
    }
    plans
}

impl ApplyFindings {
    /// Returns a datacenter's response. A refusal is a problem, whereas an outage leaves out only that datacenter.
    fn accept<T>(&mut self, site: &ApiSite, response: Result<T, Error>) -> Option<T> {
        let error = match response {
            Ok(value) => return Some(value),
            Err(error) => error,
        };
        let reason = describe_failure(&error);
        match error {
            Error::Refused { status: 403, .. } => {
                self.problems.insert(format!("{}: {reason}{}", site.name, site.advise_on_denial()));
            }
            Error::Refused { .. } | Error::InvalidArgument(_) => {
                self.problems.insert(format!("{}: {reason}", site.name));
            }
            _ => drop(self.skipped.insert(site.name.clone(), reason)),
        }
        None
    }
}

fn refuse_problems(problems: BTreeSet<String>) -> anyhow::Result<()> {
    if problems.is_empty() {
        return Ok(());
    }
    let total = counted(problems.len(), "problem");
    Err(anyhow!("{}Found {total}. Nothing was written.", list_lines("Error", problems)))
}

fn print_notes(notes: impl IntoIterator<Item = String>) {
    eprint!("{}", list_lines("Note", notes));
}

fn list_lines(label: &str, lines: impl IntoIterator<Item = String>) -> String {
    let mut lines = lines.into_iter();
    let mut text = String::new();
    for line in lines.by_ref().take(PRINTED_PROBLEMS_MAX) {
        text.push_str(&format!("{label}: {line}\n"));
    }
    match lines.count() {
        0 => text,
        more => format!("{text}{label}: and {more} more\n"),
    }
}
