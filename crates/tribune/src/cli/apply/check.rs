//! Finds what would make a planned change fail or miss its purpose, before anything is written.
//!
//! Only what a plan writes can be a problem. A fault that is stored already, such as the name of a datacenter that has
//! been removed since, is a note, so that an export can always be applied.

use std::collections::BTreeSet;

use anyhow::{bail, ensure};
use futures::future::try_join_all;
use tribune_client::Error;

use super::ownership::prefix_of;
use super::plan::{PlannedAction, PlannedChange, SitePlan};
use super::survey::require_permissions;
use crate::cli::datacenter_names::datacenter_names_in;
use crate::cli::directory::kind::{self, auth_method, binding_rule, config_entry, key, replication};
use crate::cli::directory::load::DatacenterNames;
use crate::cli::directory::object::{ObjectContent, ObjectId, ObjectKind, ObjectObstacle, of_kind};
use crate::cli::directory::site::{ApiSite, find_unknown_datacenter};
use crate::cli::directory::suggestion;

#[derive(Default)]
pub(super) struct PlanFindings {
    pub(super) problems: Vec<String>,
    pub(super) notes: Vec<String>,
}

/// Checks the plan of one datacenter. `all` has those of every datacenter that has been read.
pub(super) fn check_plan(plan: &SitePlan, all: &[&SitePlan], names: &DatacenterNames) -> PlanFindings {
    let mut findings = PlanFindings::default();
    let site = &plan.survey.name;
    let copies: Vec<_> = plan.objects_after(ObjectKind::Copy).into_iter().collect();
    for (id, wanted) in &plan.survey.wanted {
        let stored = plan.survey.stored.get(id).map(|stored| &stored.content);
        let stored_names = stored.map(named_datacenters).unwrap_or_default();
        for name in named_datacenters(&wanted.content) {
            if let Some(problem) = find_unknown_datacenter(name, &names.known) {
                let list = if stored_names.contains(name) { &mut findings.notes } else { &mut findings.problems };
                list.push(format!("{}: {problem}", wanted.file));
            }
        }

        if let Some(change) = plan.changes.get(id)
            && let Err(error) = check_references(plan, all, id, change)
                .and_then(|()| check_write(plan, all, &copies, id, &change.content))
        {
            findings.problems.push(format!("{}: {error:#}", wanted.file));
        }
    }

    if plan.writes_record()
        && let Some((copy, _)) = find_overlap(&copies, &prefix_of(plan.survey.record.directory()))
    {
        findings.problems.push(format!("{site}: apply cannot record what it creates, because {copy} is read-only"));
    }
    findings
}

/// Returns the datacenters that an object names, without patterns and the variables of templates.
fn named_datacenters(content: &ObjectContent) -> BTreeSet<&str> {
    let mut names = datacenter_names_in(&content.fields);
    names.retain(|name| !name.contains('*') && !name.contains("${"));
    names
}

fn check_references(plan: &SitePlan, all: &[&SitePlan], id: &ObjectId, change: &PlannedChange) -> anyhow::Result<()> {
    let stored_targets = plan.survey.stored.get(id).map(|stored| kind::references(id, &stored.content));
    let stored_targets = stored_targets.unwrap_or_default();
    for target in kind::references(id, &change.content) {
        let home = if target.kind.is_global() { all.iter().find(|plan| plan.survey.is_primary) } else { Some(&plan) };
        // Without the primary, a binding rule's policy or role is unknown. It is only needed at a login.
        let Some(home) = home else { continue };
        if home.content_after(&target).is_none() && !stored_targets.contains(&target) {
            let others = home.objects_after(target.kind);
            let hint = suggestion(&target.name, others.keys().map(|other| other.name.as_str()));
            bail!("there is no {target} in {}{hint}", home.survey.name);
        }
        if let Some(obstacle) = home.survey.stored.get(&target).and_then(|stored| stored.obstacle)
            && matches!(obstacle, ObjectObstacle::Agent | ObjectObstacle::NotExternal | ObjectObstacle::Lease)
        {
            bail!("{id} cannot be registered in {}, because {obstacle}", home.survey.name);
        }
    }
    Ok(())
}

/// Applies the rules by which a server would refuse a write.
fn check_write(
    plan: &SitePlan,
    all: &[&SitePlan],
    copies: &[(&ObjectId, &ObjectContent)],
    id: &ObjectId,
    content: &ObjectContent,
) -> anyhow::Result<()> {
    let site = &plan.survey.name;
    let stored = plan.survey.stored.get(id).map(|stored| &stored.content);
    match (id.kind, stored) {
        (ObjectKind::AuthMethod, Some(stored)) => auth_method::check_update(content, stored)?,
        (ObjectKind::BindingRule, _) => {
            let method = ObjectId::new(ObjectKind::AuthMethod, content.text("/AuthMethod"));
            if let Some(method) = plan.content_after(&method) {
                binding_rule::check_rule(content, method)?;
            }
        }
        (ObjectKind::Config, _) if config_entry::is_default_group(content) => {
            for (other, entry) in plan.objects_after(ObjectKind::Config) {
                let is_rival = other != id && config_entry::is_default_group(entry);
                ensure!(!is_rival, "{other} in {site} also sets DefaultForFailover, and only one group may set it");
            }
        }
        (ObjectKind::Key, _) => {
            if let Some((copy, source)) = copies.iter().find(|(copy, _)| id.name.starts_with(&copy.name)) {
                let from = source.text("/From");
                bail!("{} is a read-only copy in {site}, so define {id} only in {from}", copy.name);
            }
        }
        (ObjectKind::Grant, _) => {
            if let Some((copy, _)) = find_overlap(copies, content.text("/Prefix")) {
                bail!("{} is a copy in {site}, and a copy is never passed on", copy.name);
            }
        }
        (ObjectKind::Copy, Some(stored)) => ensure!(
            stored.text("/From") == content.text("/From"),
            "{site} copies {} from {}. Another source replaces its keys, so use `tribune kv replication add -replace`",
            id.name,
            stored.text("/From")
        ),
        (ObjectKind::Copy, None) => check_new_copy(plan, all, copies, id, content.text("/From"))?,
        _ => {}
    }
    Ok(())
}

fn check_new_copy(
    plan: &SitePlan,
    all: &[&SitePlan],
    copies: &[(&ObjectId, &ObjectContent)],
    id: &ObjectId,
    from: &str,
) -> anyhow::Result<()> {
    let site = &plan.survey.name;
    let prefix = &id.name;
    let others: Vec<_> = copies.iter().copied().filter(|(other, _)| *other != id).collect();
    if let Some((other, _)) = find_overlap(&others, prefix) {
        bail!("{prefix} overlaps the {other} in {site}");
    }
    if let Some(key) = plan.objects_after(ObjectKind::Key).keys().find(|key| key.name.starts_with(prefix)) {
        bail!(
            "{site} has its own keys under {prefix}, such as {:?}. Delete them, or discard them with `tribune kv \
             replication add -replace`",
            key.name
        );
    }
    if let Some(source) = all.iter().find(|plan| plan.survey.name == from) {
        let covers = |grant: &&ObjectContent| grant.text("/To") == site && prefix.starts_with(grant.text("/Prefix"));
        let is_allowed = source.objects_after(ObjectKind::Grant).values().any(covers);
        ensure!(
            is_allowed,
            "{from} does not allow {site} to copy {prefix}; define it in the folder of {from}, with To"
        );
    }
    Ok(())
}

fn find_overlap<'a>(
    copies: &[(&'a ObjectId, &'a ObjectContent)],
    prefix: &str,
) -> Option<(&'a ObjectId, &'a ObjectContent)> {
    copies.iter().copied().find(|(copy, _)| prefix.starts_with(&copy.name) || copy.name.starts_with(prefix))
}

/// Fails if the token may not make all changes of the plan, or if the agent would refuse its largest value.
pub(super) async fn check_permissions(site: &ApiSite, plan: &SitePlan) -> Result<(), Error> {
    let mut checks = BTreeSet::new();
    for (id, change) in &plan.changes {
        let deletes = change.action == PlannedAction::Delete;
        checks.extend(kind::write_permissions(id, &change.content, deletes));
        // An instance's ID may pass from one service to another.
        if let Some(stored) = plan.survey.stored.get(id) {
            checks.extend(kind::write_permissions(id, &stored.content, deletes));
        }
    }
    if plan.writes_record() {
        checks.insert(plan.survey.record.permission("write-prefix"));
    }
    require_permissions(site, checks).await?;
    let grants = of_kind(&plan.changes, ObjectKind::Grant).filter(|(_, change)| change.action != PlannedAction::Delete);
    try_join_all(grants.map(|(_, change)| replication::probe_grant(site, &change.content))).await?;

    let large = plan.changes.iter().filter(|(id, change)| id.kind == ObjectKind::Key && !change.is_batched(id));
    let Some((id, largest)) = large.max_by_key(|(_, change)| change.content.value.len()) else { return Ok(()) };
    key::probe_size(site, &id.name, &largest.content).await.map_err(|error| match error {
        Error::Refused { status, message } => {
            Error::Refused { status, message: format!("{}: {message}", plan.survey.wanted[id].file) }
        }
        other => other,
    })
}
