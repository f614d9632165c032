//! The warnings about names of datacenters that do not exist, one for each name.

use tribune_core::federation::{FederationStatus, ReferencePlace};

use crate::diagnosis::{Problem, ProblemKind, ProblemSeverity, list_names};
use crate::hcl::nearest_name;

/// Maximum number of names that are described. Clients can write any number of them.
const UNKNOWN_NAMES_MAX: usize = 100;

/// Maximum number of characters that are shown of a name. No datacenter has a longer one.
const SHOWN_CHARACTERS_MAX: usize = 64;

/// Says that no datacenter has `name`, and which of the `known` ones was probably meant. It is a whole sentence.
pub fn describe_unknown_datacenter<'a>(name: &str, known: impl Iterator<Item = &'a str>) -> String {
    let name = shorten(name);
    match nearest_name(&name, known) {
        Some(nearest) => format!("No datacenter is named {name:?} (did you mean {nearest}?)."),
        None => format!("No datacenter is named {name:?}."),
    }
}

pub(super) fn describe_unknown_names(status: &FederationStatus) -> Vec<Problem> {
    let mut problems = Vec::new();
    for (name, places) in status.unknown_datacenters.iter().take(UNKNOWN_NAMES_MAX) {
        let members = status.datacenters.iter().filter(|it| !it.entry.is_removed).map(|it| it.entry.name.as_str());
        let sentence = describe_unknown_datacenter(name, members);
        let what = format!("{sentence} It is written in {}.", list_names(places.iter().map(describe_place).collect()));
        let next = "Correct or remove the name there, unless that datacenter is about to join.";
        let problem = Problem::critical(ProblemKind::DatacenterUnknown, &shorten(name), &what, next);
        problems.push(Problem { severity: ProblemSeverity::Warning, ..problem });
    }
    problems
}

fn shorten(name: &str) -> String {
    name.chars().take(SHOWN_CHARACTERS_MAX).collect()
}

fn describe_place(place: &ReferencePlace) -> String {
    match place {
        ReferencePlace::Restriction => "a restriction of the federation".to_owned(),
        ReferencePlace::Setting(key) => format!("the setting {key}"),
        ReferencePlace::SamenessGroup(name) => format!("sameness group {name}"),
        // The ID of a query without a name is a secret.
        ReferencePlace::PreparedQuery(name) if name.is_empty() => "a prepared query without a name".to_owned(),
        ReferencePlace::PreparedQuery(name) => format!("prepared query {}", shorten(name)),
        ReferencePlace::Export(service) => format!("the export of service {service}"),
        ReferencePlace::KvGrant(prefix) => format!("the permission to copy {prefix}"),
        ReferencePlace::Policy(name) => format!("policy {name}"),
        ReferencePlace::Role(name) => format!("role {name}"),
        ReferencePlace::Token(accessor) => format!("token {accessor}"),
    }
}
