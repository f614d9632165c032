//! `tribune acl offboard`: removes the access of a person or a token in all datacenters.
//!
//! Until its last copy is gone, a token can make others. The command therefore searches and removes in rounds, and only
//! a search that finds nothing counts as success.

mod report;
mod search;

use std::collections::BTreeMap;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{anyhow, bail, ensure};
use futures::future::join_all;
use futures::{StreamExt as _, stream};
use tokio::time::{Instant, sleep, timeout};
use tribune_client::acl::{self, CredentialsBody, TokenEntry};
use tribune_client::{Client, Error};

use self::report::OffboardingReport;
use self::search::{AccessFindings, AccessSearch, CredentialKind, CredentialSurvey, FoundCredential};
use crate::cli::connection::{ConnectionArguments, block_on};
use crate::cli::directory::site::{ApiSite, FederationSites, SITE_REQUESTS_MAX, SiteReach, describe_failure};
use crate::cli::output::{CommandResult, OutputFormat, RequestDenied, confirm};

/// Maximum number of rounds that remove something. Only a program that keeps making tokens needs more than three.
const ROUNDS_MAX: usize = 20;
/// Time that a datacenter gets to list its credentials.
const SURVEY_TIMEOUT: Duration = Duration::from_secs(30);
/// How long the deletion of a global token may take to reach all datacenters, and the pause between looks.
const REPLICATION_PATIENCE: Duration = Duration::from_secs(15);
const REPLICATION_PAUSE: Duration = Duration::from_millis(500);

/// Removes the access of a person or a token, in all datacenters.
///
/// Lists their tokens, the tokens and open invitations that came from those, and what depends on them. After a
/// confirmation, it deletes those tokens and revokes those invitations. It needs a global token with acl:write, and
/// exits with 1 if anything may be left. Run it again to finish.
#[derive(Debug, clap::Args)]
pub(in crate::cli) struct AclOffboardArguments {
    /// The name of a person as `acl token list` shows it, METHOD:SUBJECT, or the accessor ID of a token, even a deleted
    /// one.
    #[arg(value_name = "PERSON|ACCESSOR")]
    who: String,
    /// Only lists what would be removed.
    #[arg(long)]
    dry_run: bool,
    /// Removes without asking.
    #[arg(long)]
    force: bool,
    /// Spares the token with this accessor ID, and what came from it. May be repeated.
    #[arg(long, value_name = "ACCESSOR")]
    keep: Vec<String>,
    #[command(flatten)]
    format: OutputFormat,
    #[command(flatten)]
    connection: ConnectionArguments,
}

/// The removal of what a search finds.
struct AccessRemoval<'a> {
    federation: &'a FederationSites,
    search: AccessSearch,
    /// The accessor ID of the caller's token.
    caller: Option<String>,
}

pub(super) fn run(arguments: &AclOffboardArguments) -> CommandResult {
    ensure!(!arguments.who.trim().is_empty(), "Specify a person, or the accessor ID of a token");
    let client = arguments.connection.build_client()?;
    block_on(offboard(arguments, &client))
}

async fn offboard(arguments: &AclOffboardArguments, client: &Client) -> CommandResult {
    let federation = FederationSites::discover(client).await?;
    let survey = take_survey(&federation).await?;
    let mut search = AccessSearch::new(arguments.who.trim(), &arguments.keep, &survey)?;
    let findings = search.find(&survey);
    let mut report = OffboardingReport::new(search.leaver.clone(), &survey, &findings);
    arguments.format.explain(report.format_plan())?;

    // Without a token of its own, the caller has none to lose.
    let caller = client.query(&acl::own_token()).await.ok().map(|own| own.value.accessor_id);
    let mut removal = AccessRemoval { federation: &federation, search, caller };
    if !findings.removable.is_empty() {
        if let Some(objection) = removal.find_objection(&findings) {
            report.problems.push(objection);
        } else if !arguments.dry_run {
            if arguments.force || confirm("Remove this access?")? {
                Box::pin(removal.remove_all(survey, &mut report)).await;
            } else {
                report.problems.push("Nothing was removed. Confirm at a terminal, or add -force.".to_owned());
            }
        }
    }

    report.complete = report.problems.is_empty();
    arguments.format.write(&report, OffboardingReport::format_outcome)?;
    for problem in &report.problems {
        eprintln!("{problem}");
    }
    Ok(if report.complete { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

impl AccessRemoval<'_> {
    /// Returns the reason why removing these would lock the operator out.
    fn find_objection(&self, findings: &AccessFindings) -> Option<String> {
        let remedy = "Create another one on a server of the primary datacenter, and run this with it: sudo tribune acl \
                      token create -policy-name=global-management. Or spare it with -keep.";
        if let Some(own) = findings.removable.iter().find(|found| Some(&found.body.id) == self.caller.as_ref()) {
            return Some(format!("This would remove your own token, {}. {remedy}", own.body.id));
        }
        let last = findings.last_management_token()?;
        Some(format!("This would remove the last global management token, {last}. {remedy}"))
    }

    /// Removes and searches until nothing is left that can be removed. Notes in `report` what is not finished.
    async fn remove_all(&mut self, mut survey: CredentialSurvey, report: &mut OffboardingReport) {
        let mut failures = BTreeMap::<String, String>::new();
        let mut deadline = Instant::now() + REPLICATION_PATIENCE;
        let mut rounds = 0;
        loop {
            let findings = self.search.find(&survey);
            report.update(&survey, &findings);
            if let Some(objection) = self.find_objection(&findings) {
                return report.problems.push(objection);
            }

            let is_due = |found: &&FoundCredential| found.is_at_owner() && !failures.contains_key(&found.body.id);
            let due: Vec<&FoundCredential> = findings.removable.iter().filter(is_due).collect();
            let awaits_replication = survey.has_primary() && findings.removable.iter().any(|it| !it.is_at_owner());
            if !due.is_empty() && rounds < ROUNDS_MAX {
                failures.extend(self.remove(due, report).await);
                rounds += 1;
                deadline = Instant::now() + REPLICATION_PATIENCE;
            } else if awaits_replication && Instant::now() < deadline {
                sleep(REPLICATION_PAUSE).await;
            } else {
                return report.note_remaining(&survey, &findings, &failures);
            }

            survey = match take_survey(self.federation).await {
                Ok(survey) => survey,
                Err(error) => return report.problems.push(format!("{error}\nRun this again to check what is left.")),
            };
        }
    }

    /// Removes credentials in the datacenters that own them. Returns the reason for each failure, by ID.
    async fn remove(&self, due: Vec<&FoundCredential>, report: &mut OffboardingReport) -> BTreeMap<String, String> {
        eprintln!("Removing {}...", report::count_credentials(due.iter().copied()));
        let mut requests = Vec::new();
        for site in &self.federation.sites {
            let owned = due.iter().copied().filter(|found| found.datacenter == site.name);
            requests.extend(owned.map(|found| async move { (found, site.send(|| remove_one(site, found)).await) }));
        }
        let mut failures = BTreeMap::new();
        let mut outcomes = stream::iter(requests).buffer_unordered(SITE_REQUESTS_MAX);
        while let Some((found, outcome)) = outcomes.next().await {
            match outcome {
                Ok(()) => report.removed.push(found.clone()),
                // It may be gone all the same, which the next search tells.
                Err(error) => drop(failures.insert(found.body.id.clone(), describe_failure(&error))),
            }
        }
        failures
    }
}

async fn remove_one(site: &ApiSite, found: &FoundCredential) -> Result<(), Error> {
    if found.kind == CredentialKind::Invitation {
        return site.client.revoke_invitation_in(&found.body.id, site.datacenter()).await;
    }
    site.client.delete_acl_object::<TokenEntry>(&found.body.id, site.datacenter()).await
}

/// Reads the credentials of all datacenters. Fails if none has listed them.
async fn take_survey(federation: &FederationSites) -> anyhow::Result<CredentialSurvey> {
    let mut survey = CredentialSurvey { primary: federation.primary.clone(), ..CredentialSurvey::default() };
    for (site, outcome) in federation.sites.iter().zip(join_all(federation.sites.iter().map(read_site)).await) {
        match outcome {
            Ok(body) => drop(survey.sites.insert(site.name.clone(), body)),
            Err(error) if site.reach == SiteReach::Local && error.is::<RequestDenied>() => return Err(error),
            Err(error) => survey.unsearched.push(format!("{} was not searched: {error}.", site.name)),
        }
    }
    ensure!(!survey.sites.is_empty(), "{}", survey.unsearched.join("\n"));
    Ok(survey)
}

async fn read_site(site: &ApiSite) -> anyhow::Result<CredentialsBody> {
    match site.reach {
        SiteReach::Local | SiteReach::Remote => {}
        SiteReach::CutOff => bail!("it is unreachable. Run this again when it is back"),
        SiteReach::Restricted => bail!("it is restricted. Run this there too, on one of its servers"),
    }
    let read = timeout(SURVEY_TIMEOUT, site.read(acl::credentials())).await;
    let error = match read.map_err(|_| anyhow!("it did not respond. Run this again when it does"))? {
        Ok(response) => return Ok(response.value),
        Err(error) => error,
    };
    let reason = describe_failure(&error);
    match error.error_response() {
        Some((403, _)) if site.reach == SiteReach::Local => {
            Err(anyhow::Error::msg(RequestDenied(format!("Error listing the credentials: {reason}"))))
        }
        Some((403, _)) => bail!("it refused ({reason}). Use a global token with acl:write, in a trusted datacenter"),
        Some((404, _)) => bail!("it runs Consul or Tribune 0.1, which record no origins"),
        _ => bail!("{reason}"),
    }
}
