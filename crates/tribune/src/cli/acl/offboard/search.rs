//! Finds what belongs to a person or descends from a token, in the credentials of all datacenters. It sends nothing.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{bail, ensure};
use serde::Serialize;
use tribune_api::diagnosis::list_names;
use tribune_client::acl::{CredentialBody, CredentialsBody, LastUse, PersonBody, TokenDependent};
use tribune_core::acl::{ANCESTORS_MAX, ANONYMOUS_TOKEN, AclId};

use crate::cli::output::{format_table, row};

/// The shortest start of an accessor ID that is accepted. Lists show as much, and a name is not mistaken for it.
const PREFIX_CHARACTERS_MIN: usize = 8;

/// The credentials of the datacenters at one time.
#[derive(Debug, Default)]
pub(super) struct CredentialSurvey {
    pub(super) primary: String,
    pub(super) sites: BTreeMap<String, CredentialsBody>,
    /// Which datacenters are missing, and why.
    pub(super) unsearched: Vec<String>,
}

/// Whose access ends.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub(super) enum Leaver {
    Person(PersonBody),
    /// An accessor ID.
    Token(String),
    /// A name that no credential has.
    Unknown(String),
}

/// The kinds of credentials, in the order of the lists.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "kebab-case")]
pub(super) enum CredentialKind {
    Datacenter,
    Host,
    AuthMethod,
    Token,
    Invitation,
}

/// A credential, with all its copies.
#[derive(Debug, Clone, Serialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct FoundCredential {
    pub(super) kind: CredentialKind,
    /// The datacenter that can remove it.
    pub(super) datacenter: String,
    #[serde(flatten)]
    pub(super) body: CredentialBody,
    /// The datacenters that have it.
    #[serde(skip)]
    pub(super) holders: Vec<String>,
}

/// The result of one search.
#[derive(Debug, Default)]
pub(super) struct AccessFindings {
    /// The tokens and open invitations to remove.
    pub(super) removable: Vec<FoundCredential>,
    /// What came from the leaver too, but serves others.
    pub(super) staying: Vec<FoundCredential>,
    pub(super) dependents: Vec<TokenDependent>,
    /// The number of other tokens and invitations that may have come from the leaver.
    pub(super) unattributed: usize,
    /// The `METHOD:SUBJECT` of each person with access who has the leaver's name or subject in another auth method.
    pub(super) namesakes: BTreeSet<String>,
    /// The number of global management tokens that would remain.
    other_managers: usize,
}

/// A search, which remembers what it has found, because those tokens are gone in the next round.
pub(super) struct AccessSearch {
    pub(super) leaver: Leaver,
    kept: BTreeSet<String>,
    /// The accessor IDs of the leaver's tokens and of their descendants.
    lineage: BTreeSet<String>,
}

impl Leaver {
    /// Returns whether `other` may be the same human. A datacenter can have its own auth method for the same provider.
    fn resembles(&self, other: &PersonBody) -> bool {
        match self {
            Self::Person(person) => {
                !person.auth_method.eq_ignore_ascii_case(&other.auth_method)
                    && (person.subject == other.subject || person.name.eq_ignore_ascii_case(&other.name))
            }
            Self::Unknown(who) => who.split_once(':').is_some_and(|(_, subject)| subject == other.subject),
            Self::Token(_) => false,
        }
    }
}

impl CredentialSurvey {
    pub(super) fn has_primary(&self) -> bool {
        self.sites.contains_key(&self.primary)
    }

    /// Returns every credential once.
    fn credentials(&self) -> Vec<FoundCredential> {
        let mut all = BTreeMap::<(CredentialKind, &str, &str), FoundCredential>::new();
        for (site, listed) in &self.sites {
            let lists = [
                (CredentialKind::Token, &listed.tokens),
                (CredentialKind::Invitation, &listed.invitations),
                (CredentialKind::Host, &listed.hosts),
                (CredentialKind::Datacenter, &listed.datacenters),
                (CredentialKind::AuthMethod, &listed.auth_methods),
            ];
            for (kind, body) in lists.into_iter().flat_map(|(kind, list)| list.iter().map(move |body| (kind, body))) {
                let owner = if body.global { &self.primary } else { site };
                let found = all.entry((kind, owner.as_str(), body.id.as_str())).or_insert_with(|| FoundCredential {
                    kind,
                    datacenter: owner.clone(),
                    body: body.clone(),
                    holders: Vec::new(),
                });
                found.add_copy(site, body, !self.unsearched.is_empty());
            }
        }
        all.into_values().collect()
    }
}

impl FoundCredential {
    /// Returns whether the datacenter that can remove it still has it.
    pub(super) fn is_at_owner(&self) -> bool {
        self.holders.contains(&self.datacenter)
    }

    fn add_copy(&mut self, site: &str, copy: &CredentialBody, lacks_sites: bool) {
        self.holders.push(site.to_owned());
        // A datacenter that has copied a token with version 0.1 lacks its origin.
        if self.body.origin.is_none() {
            self.body.origin.clone_from(&copy.origin);
        }
        if let (Some(known), Some(other)) = (&mut self.body.last_use, copy.last_use) {
            let unsearched = LastUse { incomplete: lacks_sites && copy.global, ..LastUse::default() };
            *known = known.merge(other).merge(unsearched);
        }
    }

    fn person(&self) -> Option<&PersonBody> {
        self.body.origin.as_ref()?.person.as_ref()
    }

    /// Returns its own ID, and those of the tokens that it descends from.
    fn descent(&self) -> impl Iterator<Item = &String> {
        std::iter::once(&self.body.id).chain(self.body.origin.iter().flat_map(|origin| &origin.ancestors))
    }

    fn is_global_manager(&self) -> bool {
        self.body.global && self.body.management
    }

    /// Returns whether it is a token or an invitation, which offboarding removes.
    fn is_personal(&self) -> bool {
        matches!(self.kind, CredentialKind::Token | CredentialKind::Invitation)
    }

    /// Returns whether a part of its descent is lost. What came from one of the `existing` tokens counts with that.
    fn is_unattributed(&self, existing: &BTreeSet<&str>) -> bool {
        let Some(origin) = &self.body.origin else { return true };
        let has_first_ancestor = origin.ancestors.last().is_some_and(|first| existing.contains(first.as_str()));
        origin.partial && (!has_first_ancestor || origin.ancestors.len() == ANCESTORS_MAX)
    }
}

impl AccessFindings {
    /// Returns a global management token to be removed, if no other would remain.
    pub(super) fn last_management_token(&self) -> Option<&str> {
        if self.other_managers > 0 {
            return None;
        }
        let removed = self.removable.iter().find(|found| found.is_global_manager() && found.is_at_owner())?;
        Some(&removed.body.id)
    }
}

impl AccessSearch {
    /// Determines who is meant by `who`. Fails if that is ambiguous, or if a token to keep would not be removed.
    pub(super) fn new(who: &str, keep: &[String], survey: &CredentialSurvey) -> anyhow::Result<Self> {
        let leaver = identify(who, &survey.credentials())?;
        let lineage = if let Leaver::Token(accessor) = &leaver { [accessor.clone()].into() } else { BTreeSet::new() };
        let mut search = Self { leaver, kept: BTreeSet::new(), lineage };
        let listed = search.find(survey).removable;
        for accessor in keep.iter().map(|accessor| accessor.to_lowercase()) {
            let is_listed = listed.iter().any(|found| found.kind == CredentialKind::Token && found.body.id == accessor);
            ensure!(is_listed, "-keep needs the whole accessor ID of a token that -dry-run lists");
            search.kept.insert(accessor);
        }
        Ok(search)
    }

    pub(super) fn find(&mut self, survey: &CredentialSurvey) -> AccessFindings {
        let all = survey.credentials();
        self.extend_lineage(&all);
        let existing: BTreeSet<&str> = all.iter().map(|found| found.body.id.as_str()).collect();
        let methods = all.iter().filter(|found| found.kind == CredentialKind::AuthMethod && self.claims(found));
        let methods: BTreeSet<_> = methods.map(|found| (&found.datacenter, found.body.id.to_lowercase())).collect();

        let mut findings = AccessFindings::default();
        for found in &all {
            let is_claimed = self.claims(found);
            if is_claimed && found.is_personal() && !found.descent().any(|id| self.kept.contains(id)) {
                findings.removable.push(found.clone());
                continue;
            }
            if is_claimed || methods.contains(&(&found.datacenter, found.body.auth_method.to_lowercase())) {
                findings.staying.push(found.clone());
            } else if found.is_personal() && found.is_unattributed(&existing) {
                findings.unattributed += 1;
            }
            if found.is_personal() {
                let namesake = found.person().filter(|person| self.leaver.resembles(person));
                findings.namesakes.extend(namesake.map(PersonBody::key));
            }
            findings.other_managers += usize::from(found.is_global_manager() && found.is_at_owner());
        }

        let removed: BTreeSet<&String> = findings.removable.iter().map(|found| &found.body.id).collect();
        let dependents = survey.sites.values().flat_map(|site| &site.dependents);
        findings.dependents = dependents.filter(|it| removed.contains(&it.accessor_id)).cloned().collect();
        findings
    }

    /// Repeats, because an incomplete descent may continue in that of an ancestor.
    fn extend_lineage(&mut self, all: &[FoundCredential]) {
        loop {
            let known = self.lineage.len();
            for found in all {
                if found.kind == CredentialKind::Token && self.claims(found) {
                    self.lineage.insert(found.body.id.clone());
                }
            }
            if self.lineage.len() == known {
                return;
            }
        }
    }

    /// Returns whether a credential is the leaver's, or came from one that is.
    fn claims(&self, found: &FoundCredential) -> bool {
        if let (Leaver::Person(leaver), Some(person)) = (&self.leaver, found.person()) {
            return leaver.key() == person.key();
        }
        found.descent().any(|id| self.lineage.contains(id))
    }
}

fn identify(who: &str, all: &[FoundCredential]) -> anyhow::Result<Leaver> {
    let lowercase = who.to_lowercase();
    ensure!(lowercase != "anonymous" && who != ANONYMOUS_TOKEN.as_str(), "The anonymous token cannot be removed");

    // People choose their names, so a name never hides an ID.
    let mut matches = BTreeMap::new();
    let ids = all.iter().flat_map(FoundCredential::descent).filter(|id| AclId::new(id).is_ok());
    for id in ids.filter(|id| who.len() >= PREFIX_CHARACTERS_MIN && id.starts_with(&lowercase)) {
        matches.insert(id.clone(), Leaver::Token(id.clone()));
    }
    let key = who.split_once(':').map(|(method, subject)| format!("{}:{subject}", method.to_lowercase()));
    for person in all.iter().filter_map(FoundCredential::person) {
        if key == Some(person.key()) {
            return Ok(Leaver::Person(person.clone()));
        }
        if person.name.to_lowercase() == lowercase || person.subject == who {
            matches.insert(person.key(), Leaver::Person(person.clone()));
        }
    }
    if let Some(token) = matches.remove(&lowercase) {
        return Ok(token);
    }
    if matches.len() > 1 {
        let rows = matches.iter().map(|(key, leaver)| match leaver {
            Leaver::Person(person) => row([key, &person.name]),
            Leaver::Token(_) | Leaver::Unknown(_) => row([key, "a token"]),
        });
        bail!("{who:?} is ambiguous. Specify one of these:\n{}", format_table(&["ID", "Name"], rows).trim_end());
    }
    if let Some((_, only)) = matches.pop_first() {
        return Ok(only);
    }

    // A description proves nothing about the holder, but ignoring it would report that nothing exists.
    let is_described = |found: &&FoundCredential| {
        found.kind == CredentialKind::Token && found.body.description.to_lowercase().contains(&lowercase)
    };
    let described: Vec<String> = all.iter().filter(is_described).map(|found| found.body.id.clone()).collect();
    ensure!(
        described.is_empty(),
        "No token comes from a login of {who:?}, but these have that in their description: {}. Specify an accessor ID.",
        list_names(described)
    );
    Ok(Leaver::Unknown(who.to_owned()))
}

#[cfg(test)]
mod tests {
    use tribune_client::acl::OriginBody;

    use super::*;
    use crate::cli::acl::offboard::report::OffboardingReport;

    fn id(number: u8) -> String {
        AclId::from_bytes([number; 16]).to_string()
    }

    fn token(number: u8, ancestors: &[u8], person: Option<(&str, &str)>) -> CredentialBody {
        let person = person.map(|(subject, name)| PersonBody {
            auth_method: "company".to_owned(),
            subject: subject.to_owned(),
            name: name.to_owned(),
        });
        let ancestors = ancestors.iter().copied().map(id).collect();
        let origin = OriginBody { person, ancestors, ..OriginBody::default() };
        CredentialBody { id: id(number), origin: Some(origin), ..CredentialBody::default() }
    }

    fn survey_of(site: CredentialsBody) -> CredentialSurvey {
        CredentialSurvey { primary: "dc1".to_owned(), sites: [("dc1".to_owned(), site)].into(), unsearched: Vec::new() }
    }

    fn ids(found: &[FoundCredential]) -> Vec<String> {
        found.iter().map(|found| found.body.id.clone()).collect()
    }

    #[test]
    fn a_person_is_found_under_any_name_and_through_tokens_that_are_gone() {
        let method = CredentialBody { id: "CI".to_owned(), ..token(0, &[1], Some(("7", "old"))) };
        let survey = survey_of(CredentialsBody {
            tokens: vec![
                token(2, &[], Some(("7", "user1@example.com"))),
                token(4, &[3, 1], Some(("7", "old"))),
                token(3, &[5], None),
                token(5, &[4], None),
                token(6, &[], Some(("8", "user2@example.com"))),
                CredentialBody { auth_method: "ci".to_owned(), ..token(7, &[], None) },
                CredentialBody { origin: None, ..token(8, &[], None) },
            ],
            invitations: vec![token(9, &[1], Some(("7", "old")))],
            hosts: vec![token(10, &[1], Some(("7", "old")))],
            auth_methods: vec![method],
            ..CredentialsBody::default()
        });
        for who in ["USER1@example.com", "old", "Company:7", "7"] {
            let findings = AccessSearch::new(who, &[], &survey).unwrap().find(&survey);
            assert_eq!(ids(&findings.removable), [2, 3, 4, 5, 9].map(id), "{who}");
            assert_eq!(ids(&findings.staying), [id(10), "CI".to_owned(), id(7)]);
            assert_eq!(findings.unattributed, 1);
        }
        let findings = AccessSearch::new(&id(1)[..8], &[id(5)], &survey).unwrap().find(&survey);
        assert_eq!(ids(&findings.removable), [4, 9].map(id));
        assert!(AccessSearch::new("old", &[id(6)], &survey).is_err());

        let mut search = AccessSearch::new("user1@example.com", &[], &survey).unwrap();
        let findings = search.find(&survey);
        let mut unfinished = OffboardingReport::new(search.leaver, &survey, &findings);
        unfinished.removed.push(findings.removable[0].clone());
        assert!(unfinished.format_outcome().contains("To finish, specify \"company:7\""));
    }

    #[test]
    fn the_same_subject_in_another_auth_method_is_named_but_not_removed() {
        let mut local = token(1, &[], Some(("7", "user1")));
        local.origin.as_mut().unwrap().person.as_mut().unwrap().auth_method = "site".to_owned();
        let other = token(2, &[], Some(("8", "user2")));
        let global = token(3, &[], Some(("7", "renamed")));
        for (tokens, removable) in [(vec![local.clone(), other], 0), (vec![local, global], 1)] {
            let survey = survey_of(CredentialsBody { tokens, ..CredentialsBody::default() });
            let mut search = AccessSearch::new("company:7", &[], &survey).unwrap();
            let findings = search.find(&survey);
            assert_eq!(findings.removable.len(), removable);
            let plan = OffboardingReport::new(search.leaver, &survey, &findings).format_plan();
            assert!(plan.contains("\"site:7\" may be the same person"), "{plan}");
            assert_eq!(findings.namesakes.len(), 1);
        }
    }

    #[test]
    fn a_name_never_stands_for_another_person() {
        let survey = survey_of(CredentialsBody {
            tokens: vec![
                token(1, &[], Some(("7", "user1"))),
                token(2, &[], Some(("8", "user1"))),
                token(3, &[], Some(("9", "company:7"))),
                token(4, &[], Some(("10", &id(1)))),
                CredentialBody { description: "laptop of User3".to_owned(), ..token(5, &[], None) },
            ],
            ..CredentialsBody::default()
        });
        let identify = |who: &str| identify(who, &survey.credentials()).map_err(|error| error.to_string());
        assert!(identify("user1").unwrap_err().contains("company:8"));
        assert!(matches!(identify("company:7"), Ok(Leaver::Person(person)) if person.subject == "7"));
        assert_eq!(identify(&id(1)), Ok(Leaver::Token(id(1))));
        assert!(identify("user3").unwrap_err().contains(&id(5)));
        assert_eq!(identify("user4"), Ok(Leaver::Unknown("user4".to_owned())));
        assert!(identify("anonymous").is_err());

        let mut search = AccessSearch::new("company:7", &[id(1)], &survey).unwrap();
        let findings = search.find(&survey);
        let report = crate::cli::acl::offboard::report::OffboardingReport::new(search.leaver, &survey, &findings);
        assert!(report.format_plan().starts_with("No other token"));
    }
}
