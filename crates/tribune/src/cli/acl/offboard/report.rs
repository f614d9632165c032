//! What offboarding shows: the plan before the confirmation, and the outcome after it.

use std::collections::{BTreeMap, BTreeSet};

use serde::Serialize;
use tribune_api::diagnosis::list_names;
use tribune_client::acl::{OriginBody, TokenDependent};

use super::search::{AccessFindings, CredentialKind, CredentialSurvey, FoundCredential, Leaver};
use crate::cli::acl::token_usage::{format_dependents, format_unknown_dependents};
use crate::cli::output::{format_table, printable, replace_controls, row};

/// The number of rows after which the table of what stays ends. An auth method may have issued thousands of tokens.
const STAYING_ROWS_SHOWN: usize = 40;

/// The result of the command, which is also its JSON.
#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct OffboardingReport {
    #[serde(flatten)]
    leaver: Leaver,
    /// Whether there is no problem. After a removal, nothing is left then.
    pub(super) complete: bool,
    /// The datacenters that the last search has covered.
    datacenters: Vec<String>,
    /// What the first search has found.
    found: Vec<FoundCredential>,
    pub(super) removed: Vec<FoundCredential>,
    staying: Vec<FoundCredential>,
    dependents: BTreeSet<TokenDependent>,
    /// The nodes whose dependents are unknown, and the other reasons why some may be missing.
    unreported: Vec<String>,
    gaps: Vec<String>,
    unattributed: usize,
    namesakes: BTreeSet<String>,
    pub(super) problems: Vec<String>,
}

impl OffboardingReport {
    pub(super) fn new(leaver: Leaver, survey: &CredentialSurvey, findings: &AccessFindings) -> Self {
        let mut report = Self {
            leaver,
            complete: false,
            datacenters: Vec::new(),
            found: findings.removable.clone(),
            removed: Vec::new(),
            staying: Vec::new(),
            dependents: BTreeSet::new(),
            unreported: survey.sites.values().flat_map(|site| site.unreported.clone()).collect(),
            gaps: survey.sites.values().flat_map(|site| site.gaps.clone()).collect(),
            unattributed: findings.unattributed,
            namesakes: findings.namesakes.clone(),
            problems: Vec::new(),
        };
        report.update(survey, findings);
        report
    }

    /// Takes the result of a later search.
    pub(super) fn update(&mut self, survey: &CredentialSurvey, findings: &AccessFindings) {
        self.datacenters = survey.sites.keys().cloned().collect();
        self.staying.clone_from(&findings.staying);
        self.dependents.extend(findings.dependents.iter().cloned());
        self.problems.clone_from(&survey.unsearched);
    }

    /// Adds a problem for each reason why something that the last search has found is still there.
    pub(super) fn note_remaining(
        &mut self,
        survey: &CredentialSurvey,
        findings: &AccessFindings,
        failures: &BTreeMap<String, String>,
    ) {
        let mut by_reason = BTreeMap::<String, Vec<String>>::new();
        for found in &findings.removable {
            let reason = if found.is_at_owner() {
                let failure = failures.get(&found.body.id).map_or("new ones keep appearing", String::as_str);
                format!("in {}: {failure}", found.datacenter)
            } else if survey.has_primary() {
                format!("in {}: the deletion has not arrived; see tribune status there", join_names(&found.holders))
            } else {
                format!("everywhere: only {} can delete global tokens", survey.primary)
            };
            by_reason.entry(reason).or_default().push(found.body.id.clone());
        }
        for (reason, ids) in by_reason {
            self.problems.push(format!("Still valid {reason}. Run this again for {}.", list_names(ids)));
        }
    }

    /// Formats what the first search has found.
    pub(super) fn format_plan(&self) -> String {
        let mut parts = Vec::new();
        if self.found.is_empty() {
            let sites = join_names(&self.datacenters);
            let other =
                if self.staying.iter().any(|found| found.kind == CredentialKind::Token) { "other " } else { "" };
            parts.push(format!("No {other}token or open invitation of {} exists in {sites}.\n", self.name()));
        } else {
            parts.push(format!("Access of {}:\n", self.describe_leaver()));
            parts.push(format_credentials(&self.found));
        }
        if !self.dependents.is_empty() {
            let dependents = Vec::from_iter(self.dependents.iter().cloned());
            parts.push(format!("These depend on it:\n{}", format_dependents(&dependents)));
        }
        if !self.staying.is_empty() {
            parts.push(self.format_staying());
        }
        parts.push(self.format_doubts());
        parts.retain(|part| !part.is_empty());
        parts.join("\n")
    }

    fn format_staying(&self) -> String {
        let shown = &self.staying[..self.staying.len().min(STAYING_ROWS_SHOWN)];
        let mut text = format!("These came from it too, and stay:\n{}", format_credentials(shown));
        if shown.len() < self.staying.len() {
            text += &format!("-format=json lists {} more.\n", self.staying.len() - shown.len());
        }
        text + "If you do not trust one, use tribune expel, federation remove, acl auth-method delete or acl token delete.\n"
    }

    /// Says what the search cannot know.
    fn format_doubts(&self) -> String {
        let mut text = String::new();
        if !self.found.is_empty() {
            text += &format_unknown_dependents(&self.unreported, &self.gaps);
        }
        if self.unattributed > 0 {
            let count = count(self.unattributed, "other credential");
            text += &format!("The origin of {count} is unknown. See tribune acl token list and tribune invite list.\n");
        }
        for key in &self.namesakes {
            text += &format!("{key:?} may be the same person, and still has access. If so, run this for that too.\n");
        }
        if self.found.iter().any(|found| found.body.management) {
            text += "A token with acl:write could read the secrets of other tokens, and change any permission. To see its \
                     changes: tribune history -kind=acl\n";
        }
        if matches!(self.leaver, Leaver::Unknown(_)) {
            text += "If you expected some, check the spelling with tribune acl token list.\n";
            text += "Credentials keep the name of their login, so try earlier names too, or METHOD:SUBJECT.\n";
        }
        text
    }

    /// Formats what has been removed, and what the operator still has to do.
    pub(super) fn format_outcome(&self) -> String {
        let mut text = String::new();
        let planned: BTreeSet<&String> = self.found.iter().map(|found| &found.body.id).collect();
        let later: Vec<_> = self.removed.iter().filter(|found| !planned.contains(&found.body.id)).cloned().collect();
        if !later.is_empty() {
            text += &format!("These appeared meanwhile:\n{}", format_credentials(&later));
        }
        if !self.removed.is_empty() {
            let place = if self.complete { format!(" in {}", join_names(&self.datacenters)) } else { String::new() };
            text += &format!("Removed {}{place}.\n", count_credentials(self.removed.iter()));
        }
        if let Leaver::Person(person) = &self.leaver {
            // What is left may carry an earlier name, and the given one may now match only another person.
            if !self.complete && !self.removed.is_empty() {
                text += &format!("To finish, specify {:?}: the name may no longer find this person.\n", person.key());
                text += "In a datacenter that has its own auth method, try the name too.\n";
            }
            text += &format!("Disable {} at the identity provider too, or they can sign in again.\n", self.name());
        } else if self.found.iter().any(|found| !found.body.auth_method.is_empty()) {
            text += "Whoever has logged in for this token can log in again, and may have other tokens.\n";
        }
        text
    }

    fn name(&self) -> String {
        match &self.leaver {
            Leaver::Person(person) => printable(&person.name),
            Leaver::Token(accessor) => format!("token {accessor}"),
            Leaver::Unknown(name) => printable(name),
        }
    }

    fn describe_leaver(&self) -> String {
        let Leaver::Person(person) = &self.leaver else { return self.name() };
        replace_controls(&format!("{} (auth method {}, subject {})", self.name(), person.auth_method, person.subject))
    }
}

/// Counts the tokens and the invitations among these.
pub(super) fn count_credentials<'a>(all: impl Iterator<Item = &'a FoundCredential>) -> String {
    let (invitations, tokens): (Vec<_>, Vec<_>) = all.partition(|found| found.kind == CredentialKind::Invitation);
    let counts = [(tokens.len(), "token"), (invitations.len(), "invitation")].into_iter();
    join_names(&counts.filter(|(number, _)| *number > 0).map(|(number, noun)| count(number, noun)).collect::<Vec<_>>())
}

fn count(number: usize, noun: &str) -> String {
    format!("{number} {noun}{}", if number == 1 { "" } else { "s" })
}

/// Lists all names, the last one after "and".
fn join_names(names: &[String]) -> String {
    match names {
        [others @ .., last] if !others.is_empty() => format!("{} and {last}", others.join(", ")),
        _ => names.concat(),
    }
}

fn format_credentials(all: &[FoundCredential]) -> String {
    let rows = all.iter().map(|FoundCredential { kind, datacenter, body, .. }| {
        let kind = match kind {
            CredentialKind::Token => "token",
            CredentialKind::Invitation => "invitation",
            CredentialKind::Host => "host",
            CredentialKind::Datacenter => "datacenter",
            CredentialKind::AuthMethod => "auth method",
        };
        let place = if body.global { "all" } else { datacenter.as_str() };
        let maker = printable(&OriginBody::describe(body.origin.as_ref()));
        let last_use = body.last_use.map(|last_use| last_use.to_string()).unwrap_or_default();
        row([place, kind, &body.id, &printable(&body.description), &maker, &last_use])
    });
    format_table(&["Datacenter", "Kind", "ID", "Description", "Made by", "Last used"], rows)
}
