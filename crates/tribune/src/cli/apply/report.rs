//! What an apply prints: a line for each change, and a summary. It names objects and fields, but never a value.

use std::collections::BTreeSet;
use std::process::ExitCode;

use serde::Serialize;

use super::SkippedSites;
use super::execute::{ApplyOutcome, ChangeOutcome};
use super::plan::{PlannedAction, SitePlan};
use crate::cli::directory::counted;
use crate::cli::directory::object::{ObjectId, ObjectKind};
use crate::cli::directory::site::ApiSite;
use crate::cli::output::{CommandResult, OutputFormat};
use crate::columns::pad;

/// The exit code of `-diff` if the federation differs from the directory.
const EXIT_DRIFT: u8 = 2;

/// The result of an apply. It is also the JSON output.
#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct ApplyReport {
    changes: Vec<ReportedChange>,
    /// The objects that `-prune` would delete.
    prunable: Vec<ReportedObject>,
    adopted: Vec<ReportedObject>,
    /// The datacenters that could not be read or whose record could not be written, each with the reason.
    unfinished: SkippedSites,
    interrupted: bool,
    #[serde(skip)]
    is_diff: bool,
    /// The datacenters of the plans, in their order.
    #[serde(skip)]
    sites: Vec<String>,
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct ReportedObject {
    datacenter: String,
    kind: ObjectKind,
    name: String,
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct ReportedChange {
    #[serde(flatten)]
    object: ReportedObject,
    action: PlannedAction,
    #[serde(skip_serializing_if = "Option::is_none")]
    file: Option<String>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    fields: Vec<String>,
    status: ChangeStatus,
    #[serde(skip_serializing_if = "String::is_empty")]
    error: String,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
enum ChangeStatus {
    Planned,
    Done,
    Failed,
    Unknown,
    NotDone,
}

impl ReportedObject {
    fn new(datacenter: &str, id: &ObjectId) -> Self {
        Self { datacenter: datacenter.to_owned(), kind: id.kind, name: id.name.clone() }
    }

    fn id(&self) -> ObjectId {
        ObjectId::new(self.kind, &self.name)
    }
}

impl ApplyReport {
    pub(super) fn new(plans: &[(&ApiSite, SitePlan)], mut skipped: SkippedSites, is_diff: bool) -> Self {
        for reason in skipped.values_mut() {
            *reason = format!("was left out: {reason}");
        }
        let mut report = Self {
            changes: Vec::new(),
            prunable: Vec::new(),
            adopted: Vec::new(),
            unfinished: skipped,
            interrupted: false,
            is_diff,
            sites: plans.iter().map(|(site, _)| site.name.clone()).collect(),
        };
        for (site, plan) in plans {
            let object = |id| ReportedObject::new(&site.name, id);
            report.prunable.extend(plan.prunable.iter().map(object));
            report.adopted.extend(plan.adopted.iter().map(object));
            report.changes.extend(plan.changes.iter().map(|(id, change)| ReportedChange {
                object: object(id),
                action: change.action,
                file: plan.survey.wanted.get(id).map(|wanted| wanted.file.clone()),
                fields: change.fields.clone(),
                status: ChangeStatus::Planned,
                error: String::new(),
            }));
        }
        report
    }

    /// Adds what has become of the plans.
    pub(super) fn record(&mut self, outcome: ApplyOutcome) {
        self.interrupted = outcome.is_interrupted;
        for (name, mut site) in self.sites.iter().zip(outcome.sites) {
            for change in self.changes.iter_mut().filter(|change| change.object.datacenter == *name) {
                (change.status, change.error) = match site.changes.remove(&change.object.id()) {
                    Some(ChangeOutcome::Done) => (ChangeStatus::Done, String::new()),
                    Some(ChangeOutcome::Failed(error)) => (ChangeStatus::Failed, error),
                    Some(ChangeOutcome::Unknown(error)) => (ChangeStatus::Unknown, error),
                    None => (ChangeStatus::NotDone, String::new()),
                };
            }
            if !site.has_begun {
                self.adopted.retain(|object| object.datacenter != *name);
            }
            if let Some(reason) = site.record_failure {
                self.unfinished.insert(name.clone(), format!("has not recorded what this directory owns: {reason}"));
            }
        }
    }

    pub(super) fn print(&self, format: &OutputFormat) -> CommandResult {
        format.write(self, Self::to_text)?;
        for (name, reason) in &self.unfinished {
            eprintln!("Error: {name} {reason}");
        }
        let count = |status| self.changes.iter().filter(|change| change.status == status).count();
        let is_complete = self.unfinished.is_empty() && !self.interrupted;
        if self.is_diff && is_complete {
            return Ok(if self.changes.is_empty() { ExitCode::SUCCESS } else { ExitCode::from(EXIT_DRIFT) });
        }
        if is_complete && count(ChangeStatus::Done) == self.changes.len() {
            return Ok(ExitCode::SUCCESS);
        }
        if !self.is_diff {
            let cause = if self.interrupted { "was interrupted" } else { "is not complete" };
            eprintln!("The apply {cause}. Run it again to finish.");
        }
        Ok(ExitCode::FAILURE)
    }

    fn to_text(&self) -> String {
        let width = self.changes.iter().map(|change| change.object.datacenter.len()).max().unwrap_or(0);
        let mut text = String::new();
        for change in &self.changes {
            text.push_str(&format!("{}  {}\n", pad(&change.object.datacenter, width), change.describe()));
        }
        text.push_str(&self.summarize());
        if !self.adopted.is_empty() {
            let verb = if self.is_diff { "Would adopt" } else { "Adopted" };
            text.push_str(&format!("{verb} {}\n", counted(self.adopted.len(), "object")));
        }
        if !self.prunable.is_empty() {
            let count = counted(self.prunable.len(), "object");
            text.push_str(&format!("-prune would delete {count} that this directory no longer defines\n"));
        }
        text
    }

    fn summarize(&self) -> String {
        if self.changes.is_empty() {
            return format!("No changes in {}\n", counted(self.sites.len(), "datacenter"));
        }
        let datacenters: BTreeSet<&str> = self.changes.iter().map(|change| &*change.object.datacenter).collect();
        let total =
            format!("{} in {}", counted(self.changes.len(), "change"), counted(datacenters.len(), "datacenter"));
        let count = |status| self.changes.iter().filter(|change| change.status == status).count();
        let done = count(ChangeStatus::Done);
        if self.is_diff {
            return format!("{total}\n");
        }
        if done == self.changes.len() {
            return format!("Applied {total}\n");
        }
        let mut text = format!("Applied {done} of {total}");
        for status in [ChangeStatus::Failed, ChangeStatus::Unknown, ChangeStatus::NotDone] {
            if count(status) > 0 {
                text.push_str(&format!(", {} {}", count(status), status.as_str()));
            }
        }
        text + "\n"
    }
}

impl ReportedChange {
    fn describe(&self) -> String {
        let sign = match self.action {
            PlannedAction::Create => '+',
            PlannedAction::Update => '~',
            PlannedAction::Delete => '-',
        };
        let mut text = format!("{sign} {}", self.object.id());
        if !self.fields.is_empty() {
            text.push_str(&format!("  ({})", self.fields.join(", ")));
        }
        match self.status {
            ChangeStatus::Planned | ChangeStatus::Done => text,
            ChangeStatus::NotDone => format!("{text}  {}", self.status.as_str()),
            ChangeStatus::Failed | ChangeStatus::Unknown => format!("{text}  {}: {}", self.status.as_str(), self.error),
        }
    }
}

impl ChangeStatus {
    fn as_str(self) -> &'static str {
        match self {
            Self::Planned => "planned",
            Self::Done => "done",
            Self::Failed => "failed",
            Self::Unknown => "not confirmed",
            Self::NotDone => "not done",
        }
    }
}
