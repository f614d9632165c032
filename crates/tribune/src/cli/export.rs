//! `tribune export`: writes what the federation has into a directory that `tribune apply` reads.
//!
//! [`collect`] reads a datacenter, [`existing`] finds the files that stay, [`layout`] turns the other objects into
//! files, and [`target`] writes those.

mod collect;
mod existing;
mod layout;
mod target;

use std::collections::BTreeMap;
use std::path::PathBuf;

use anyhow::{Context as _, bail};
use futures::future::join_all;
use tribune_client::{Client, Error};

use super::connection::{ConnectionArguments, block_on};
use super::directory::counted;
use super::directory::files::{DATACENTERS, POLICIES, ROLES};
use super::directory::load::DatacenterNames;
use super::directory::object::SiteObjects;
use super::directory::site::{FederationSites, SiteReach, describe_failure};
use super::incomplete::end_incomplete;
use super::output::{CommandResult, print, succeed_with};
use super::transfer_progress::{start_waiting, waiting_line};
use collect::{KeyFilter, LeftOutObjects};
use target::ExportTarget;

/// Writes the policies, roles, auth methods, binding rules, configuration entries, prepared queries, external services,
/// replicated prefixes and keys of the federation into a directory for `tribune apply`, without their secrets. Exits
/// with 2 if a datacenter is unreachable, or if the token may not read everything.
#[derive(Debug, clap::Args)]
pub(super) struct ExportArguments {
    /// Overwrites and deletes the files that differ from the federation.
    #[arg(long)]
    force: bool,
    /// Limits the command to this datacenter. Policies and roles belong to the primary. Can be repeated.
    #[arg(long, value_name = "NAME")]
    datacenter: Vec<String>,
    /// Leaves out the keys with this prefix, such as those that applications write. Can be repeated.
    #[arg(long, value_name = "PREFIX")]
    exclude: Vec<String>,
    /// Also writes the keys that look like secrets by their name or value, such as db/password.
    #[arg(long)]
    secret_keys: bool,
    /// The directory. It is created if it does not exist.
    #[arg(value_name = "DIR")]
    directory: PathBuf,
    #[command(flatten)]
    connection: ConnectionArguments,
}

/// What has been read from the federation.
#[derive(Default)]
struct FederationExport {
    names: DatacenterNames,
    sites: BTreeMap<String, SiteObjects>,
    /// The folders that have been read in full, so that a faulty file in them stands for nothing that exists.
    complete_folders: Vec<String>,
    /// What was left out of each datacenter that has been read in full. Anything else that it lacks does not exist.
    left_out: BTreeMap<String, LeftOutObjects>,
    /// What was left out on purpose.
    notes: Vec<String>,
    /// What could not be read.
    omissions: Vec<String>,
}

pub(super) fn run(arguments: &ExportArguments) -> CommandResult {
    let target = ExportTarget::open(&arguments.directory)?;
    let client = arguments.connection.build_client()?;
    let mut export = block_on(Box::pin(read_federation(arguments, client)))?;
    if export.sites.values().all(SiteObjects::is_empty) && !export.omissions.is_empty() {
        bail!("Error: {}\nNothing was written.", export.omissions.join("\nError: "));
    }

    let objects = counted(export.sites.values().map(SiteObjects::len).sum(), "object");
    let existing = existing::reconcile(target.decode(), &mut export);
    let files = layout::lay_out(&export.sites, &existing.kept);
    let is_obsolete = |path: &str| {
        let is_covered = export.complete_folders.iter().any(|folder| path.starts_with(folder));
        !existing.kept.contains(path) && (existing.replaced.contains(path) || is_covered)
    };
    let changes = target.compare(&files, is_obsolete)?;
    if !arguments.force {
        changes.refuse_losses(&arguments.directory)?;
    }
    print(changes.describe_losses())?;
    target.write(&files, &changes).context("Error: the directory is incomplete")?;

    for note in &export.notes {
        eprintln!("Note: {note}");
    }
    let sites = counted(export.sites.len(), "datacenter");
    let summary = format!("Exported {objects} of {sites} to {}\n", arguments.directory.display());
    if export.omissions.is_empty() {
        return succeed_with(summary);
    }
    print(summary)?;
    end_incomplete(format!("The export is incomplete:\n  {}", export.omissions.join("\n  ")))
}

async fn read_federation(arguments: &ExportArguments, client: Client) -> anyhow::Result<FederationExport> {
    let progress = waiting_line("Reading the datacenters");
    start_waiting(&progress);
    let federation = FederationSites::discover(&client).await?;
    // `_all` also stands for a restricted datacenter, when the directory is applied there.
    let names = DatacenterNames {
        known: federation.names(),
        unrestricted: federation.names(),
        primary: federation.primary.clone(),
    };
    let mut export = FederationExport { names, ..FederationExport::default() };
    let mut sites = federation.select(&arguments.datacenter)?;
    for site in sites.extract_if(.., |site| site.reach == SiteReach::Restricted) {
        export.omissions.push(format!("{}: {}", site.name, site.explain_restriction()));
    }

    let filter = KeyFilter { excluded: &arguments.exclude, includes_secrets: arguments.secret_keys };
    let reads = sites.iter().map(|site| collect::collect(site, site.name == federation.primary, &filter));
    for (site, collected) in sites.iter().zip(join_all(reads).await) {
        let name = &site.name;
        let collected = match collected {
            Ok(collected) => collected,
            Err(error) => {
                let advice =
                    if matches!(error, Error::Refused { status: 403, .. }) { site.advise_on_denial() } else { "" };
                export.omissions.push(format!("{name}: {}{advice}", describe_failure(&error)));
                continue;
            }
        };
        export.notes.extend(collected.describe_left_out().map(|note| format!("{name}: {note}")));
        if collected.hidden.is_empty() {
            export.left_out.insert(name.clone(), collected.list_left_out(&filter));
            export.complete_folders.push(format!("{DATACENTERS}/{name}/"));
            if *name == federation.primary {
                export.complete_folders.extend([POLICIES, ROLES].map(|folder| format!("{folder}/")));
            }
        } else {
            let hidden = Vec::from_iter(collected.hidden).join(", ");
            export.omissions.push(format!("{name}: the token may not read all {hidden}{}", site.advise_on_denial()));
        }
        export.sites.insert(name.clone(), collected.objects);
    }
    if export.omissions.is_empty() && arguments.datacenter.is_empty() {
        // This also covers the folders of several datacenters, and of those that have been removed.
        export.complete_folders.push(format!("{DATACENTERS}/"));
    }
    Ok(export)
}
