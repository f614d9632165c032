//! Decides the changes of one datacenter from what it should have, what it has, and what the directory owns.

use std::collections::{BTreeMap, BTreeSet};

use serde::Serialize;
use serde_json::Value;
use tribune_client::txn::TxnOperation;

use super::ownership::{OwnershipClaim, UnfulfilledClaims};
use super::survey::SiteSurvey;
use crate::cli::directory::kind::{self, config_entry, key};
use crate::cli::directory::object::{
    ObjectContent, ObjectId, ObjectKind, SiteObject, WantedObject, WantedObjects, of_kind,
};
use crate::cli::directory::secret::merge_secrets;

/// The size of keys and values that a transaction takes. In base64, and with the names once more in the record, they
/// fit the default of `limits.txn_max_req_len`.
pub(super) const KEY_BATCH_BYTES: usize = 160 << 10;

/// The file that refers to each global object.
pub(super) type GlobalReferences = BTreeMap<ObjectId, String>;

#[derive(Debug, Clone, Copy, Default)]
pub(super) struct PlanOptions {
    pub(super) prunes: bool,
    pub(super) adopts: bool,
    pub(super) rewrites_secrets: bool,
}

/// The changes of one datacenter.
#[derive(Default)]
pub(super) struct SitePlan {
    pub(super) survey: SiteSurvey,
    pub(super) changes: BTreeMap<ObjectId, PlannedChange>,
    /// The existing objects that become the directory's.
    pub(super) adopted: Vec<ObjectId>,
    /// The objects that `-prune` would delete, if it was not given.
    pub(super) prunable: Vec<ObjectId>,
    pub(super) problems: Vec<String>,
    pub(super) notes: Vec<String>,
}

pub(super) struct PlannedChange {
    pub(super) action: PlannedAction,
    /// What is written, or what is deleted.
    pub(super) content: ObjectContent,
    /// The fields that an update changes.
    pub(super) fields: Vec<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum PlannedAction {
    Create,
    Update,
    Delete,
}

/// The steps of an apply. All datacenters finish one before the next begins.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum ApplyPhase {
    /// Deletes what is in the way of a write.
    MakeRoom,
    WriteIndependent,
    WriteDependent,
    /// Also deletes keys, now that their successors exist, and before a copy needs their prefix.
    Grant,
    Copy,
    DeleteDependent,
    DeleteIndependent,
}

/// Returns the policies and roles to which the files of any datacenter refer.
pub(super) fn global_references<'a>(sites: impl Iterator<Item = &'a WantedObjects>) -> GlobalReferences {
    let mut references = GlobalReferences::new();
    for (id, object) in sites.flatten() {
        let global = kind::references(id, &object.content).into_iter().filter(|target| target.kind.is_global());
        references.extend(global.map(|target| (target, object.file.clone())));
    }
    references
}

pub(super) fn plan_site(survey: SiteSurvey, global_references: &GlobalReferences, options: PlanOptions) -> SitePlan {
    let mut plan = SitePlan::default();
    let owners = survey.record.owners(&survey.stored);
    let own = survey.record.directory();
    for (id, wanted) in &survey.wanted {
        plan.plan_write(&survey, id, wanted, options);
        let is_adoptable = survey.stored.get(id).is_some_and(|stored| stored.obstacle.is_none());
        let owner = owners.get(id).copied();
        if owner == Some(own) {
            continue;
        }
        if options.adopts && is_adoptable {
            plan.adopted.push(id.clone());
        } else if let Some(owner) = owner
            && plan.changes.contains_key(id)
        {
            plan.notes.push(format!(
                "{id} in {} belongs to the directory with the ID {owner}, whose next apply may undo this change",
                survey.name
            ));
        }
    }

    let unwanted = owners.iter().filter(|(id, owner)| **owner == own && !survey.wanted.contains_key(id));
    let unwanted: BTreeSet<&ObjectId> = unwanted.map(|(id, _)| *id).collect();
    if options.prunes {
        plan.plan_deletions(&survey, &unwanted, global_references);
    } else {
        plan.prunable = unwanted.into_iter().cloned().collect();
    }
    SitePlan { survey, ..plan }
}

impl SitePlan {
    fn plan_write(&mut self, survey: &SiteSurvey, id: &ObjectId, wanted: &WantedObject, options: PlanOptions) {
        let stored = survey.stored.get(id);
        let mut merged = merge_secrets(id.kind, &wanted.content, stored.map(|stored| &stored.content));
        let mut change = PlannedChange { action: PlannedAction::Create, content: merged.written, fields: Vec::new() };
        if let Some(stored) = stored {
            if id.kind == ObjectKind::Key {
                key::inherit_flags(&id.name, &mut merged.compared, &stored.content);
            }
            let compared =
                if options.rewrites_secrets && id.kind != ObjectKind::Key { &change.content } else { &merged.compared };
            change.fields = differences(&kind::comparable(id, compared), &kind::comparable(id, &stored.content));
            change.action = PlannedAction::Update;
            if change.fields.is_empty() {
                self.note_uncompared_secret(id, wanted, &change.content, &merged.compared);
                return;
            }
        }

        let place = format!("{}: {id} in {}", wanted.file, survey.name);
        if let Some(obstacle) = stored.and_then(|stored| stored.obstacle) {
            self.problems.push(format!("{place} cannot be changed, because {obstacle}"));
        } else if let Some(field) = merged.missing.first() {
            self.problems.push(format!("{place} has no stored {field} to keep; replace <hidden> with <secret:NAME>"));
        } else if let Some(field) = merged.unreadable.first()
            // The server keeps the secret of an auth method by itself.
            && id.kind != ObjectKind::AuthMethod
        {
            let reader = match id.kind {
                ObjectKind::Query => "a global token with acl:write",
                _ => "an agent of that datacenter",
            };
            self.problems.push(format!(
                "{place} would lose its {field}, which only {reader} can read; use one, or \
                 replace <hidden> with <secret:NAME>"
            ));
        }
        self.changes.insert(id.clone(), change);
    }

    fn note_uncompared_secret(
        &mut self,
        id: &ObjectId,
        wanted: &WantedObject,
        written: &ObjectContent,
        compared: &ObjectContent,
    ) {
        if id.kind != ObjectKind::Key && written != compared {
            let file = &wanted.file;
            self.notes.push(format!("{file}: the stored secret is not shown; after a rotation, add -rewrite-secrets"));
        }
    }

    /// Deletes the `unwanted` objects, except those that something else needs or would lose.
    fn plan_deletions(&mut self, survey: &SiteSurvey, unwanted: &BTreeSet<&ObjectId>, global: &GlobalReferences) {
        let mut referring_files = global.clone();
        for (id, wanted) in &survey.wanted {
            let targets = kind::references(id, &wanted.content);
            referring_files.extend(targets.into_iter().map(|target| (target, wanted.file.clone())));
        }

        // An object refers only to earlier kinds, so its own fate is known before that of its targets.
        let mut users: BTreeMap<ObjectId, &ObjectId> = BTreeMap::new();
        for (id, stored) in survey.stored.iter().rev().filter(|(id, _)| !survey.wanted.contains_key(id)) {
            if unwanted.contains(id) {
                if let Some(file) = referring_files.get(id) {
                    self.problems.push(format!("{file}: it refers to {id}, which -prune would delete"));
                    continue;
                }
                let Some(reason) = find_reason_to_keep(survey, id, stored, users.get(id).copied()) else {
                    let content = stored.content.clone();
                    let change = PlannedChange { action: PlannedAction::Delete, content, fields: Vec::new() };
                    self.changes.insert(id.clone(), change);
                    continue;
                };
                self.notes.push(format!("{id} stays in {}, because {reason}", survey.name));
            }
            users.extend(kind::references(id, &stored.content).into_iter().map(|target| (target, id)));
        }
    }

    /// Returns the content that an object has after the plan, if it exists then.
    pub(super) fn content_after(&self, id: &ObjectId) -> Option<&ObjectContent> {
        match self.changes.get(id) {
            Some(change) if change.action == PlannedAction::Delete => None,
            Some(change) => Some(&change.content),
            None => self.survey.stored.get(id).map(|stored| &stored.content),
        }
    }

    /// Returns the objects of a kind that exist after the plan, as far as they have been read.
    pub(super) fn objects_after(&self, kind: ObjectKind) -> BTreeMap<&ObjectId, &ObjectContent> {
        let ids = of_kind(&self.survey.stored, kind).map(|(id, _)| id);
        let ids = ids.chain(of_kind(&self.changes, kind).map(|(id, _)| id));
        ids.filter_map(|id| Some((id, self.content_after(id)?))).collect()
    }

    /// Returns the changes to earlier parts of the record. A datacenter with nothing else to do gets none.
    pub(super) fn record_revisions(&self) -> Vec<TxnOperation> {
        let SiteSurvey { record, stored, .. } = &self.survey;
        if self.changes.is_empty() && self.adopted.is_empty() && !record.has_pending_claims() {
            return Vec::new();
        }
        record.revise(stored, UnfulfilledClaims::Drop)
    }

    /// Returns the claims to record before the first change.
    pub(super) fn advance_claims(&self) -> Vec<OwnershipClaim> {
        let mut claims: Vec<_> =
            self.adopted.iter().map(|id| OwnershipClaim::existing(id, &self.survey.stored[id])).collect();
        for (id, change) in &self.changes {
            if change.action == PlannedAction::Create && !change.is_batched(id) {
                claims.push(OwnershipClaim::pending(id, &change.content));
            }
        }
        claims
    }

    /// Returns whether the plan changes the record.
    pub(super) fn writes_record(&self) -> bool {
        let changes_ownership = self.changes.values().any(|change| change.action != PlannedAction::Update);
        changes_ownership || !self.adopted.is_empty() || !self.record_revisions().is_empty()
    }
}

impl PlannedChange {
    /// Returns the size of a key's change in a transaction.
    pub(super) fn batch_bytes(&self, id: &ObjectId) -> usize {
        let value_bytes = if self.action == PlannedAction::Delete { 0 } else { self.content.value.len() };
        2 * id.name.len() + value_bytes
    }

    /// Returns whether the change shares a transaction with others.
    pub(super) fn is_batched(&self, id: &ObjectId) -> bool {
        id.kind == ObjectKind::Key && self.batch_bytes(id) <= KEY_BATCH_BYTES
    }

    pub(super) fn phase(&self, id: &ObjectId) -> ApplyPhase {
        use ObjectKind::{AuthMethod, BindingRule, Config, Copy, External, Grant, Key, Node, Policy, Query, Role};
        // Only one group may be the default, so the old one gives that up first.
        let is_default_group = id.kind == Config && config_entry::is_default_group(&self.content);
        if self.action == PlannedAction::Delete {
            return match id.kind {
                Config if is_default_group => ApplyPhase::MakeRoom,
                Copy => ApplyPhase::MakeRoom,
                Key => ApplyPhase::Grant,
                Role | BindingRule | Query | External | Grant => ApplyPhase::DeleteDependent,
                Policy | AuthMethod | Config | Node => ApplyPhase::DeleteIndependent,
            };
        }
        match id.kind {
            Config if is_default_group => ApplyPhase::WriteDependent,
            Policy | AuthMethod | Config | Node | Key => ApplyPhase::WriteIndependent,
            Role | BindingRule | Query | External => ApplyPhase::WriteDependent,
            Grant => ApplyPhase::Grant,
            Copy => ApplyPhase::Copy,
        }
    }
}

fn find_reason_to_keep(
    survey: &SiteSurvey,
    id: &ObjectId,
    stored: &SiteObject,
    user: Option<&ObjectId>,
) -> Option<String> {
    if let Some(obstacle) = stored.obstacle {
        return Some(obstacle.to_string());
    }
    let mut copies = of_kind(&survey.stored, ObjectKind::Copy);
    if id.kind == ObjectKind::Key && copies.any(|(copy, _)| id.name.starts_with(&copy.name)) {
        return Some("it is part of a read-only copy".to_owned());
    }
    user.map(|user| format!("{user} needs it"))
}

/// Returns the names of the fields that differ, and never their values.
fn differences(new: &ObjectContent, old: &ObjectContent) -> Vec<String> {
    let mut fields = Vec::new();
    if new.value != old.value {
        fields.push("Value".to_owned());
    }
    if new.fields != old.fields {
        let names = [&new.fields, &old.fields].into_iter().filter_map(Value::as_object).flat_map(|it| it.keys());
        let names: BTreeSet<&String> = names.collect();
        fields.extend(names.into_iter().filter(|name| new.fields[name] != old.fields[name]).cloned());
    }
    fields
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::cli::apply::ownership::record_of;
    use crate::cli::directory::object::ObjectObstacle;

    const PRUNE: PlanOptions = PlanOptions { prunes: true, adopts: false, rewrites_secrets: false };

    fn object(kind: ObjectKind, name: &str, body: &Value) -> (ObjectId, ObjectContent) {
        (ObjectId::new(kind, name), ObjectContent::of_body(body))
    }

    fn policy(name: &str, rules: &str) -> (ObjectId, ObjectContent) {
        object(ObjectKind::Policy, name, &json!({"Rules": rules}))
    }

    fn role(name: &str, policy: &str) -> (ObjectId, ObjectContent) {
        object(ObjectKind::Role, name, &json!({"Policies": [{"Name": policy}]}))
    }

    /// Builds a survey in which the directory owns the stored objects whose name starts with `own`.
    fn survey(wanted: Vec<(ObjectId, ObjectContent)>, stored: Vec<(ObjectId, ObjectContent)>) -> SiteSurvey {
        let mut survey = SiteSurvey { name: "fra".to_owned(), ..SiteSurvey::default() };
        for (id, content) in wanted {
            survey.wanted.insert(id, WantedObject { file: "file".to_owned(), content });
        }
        survey.stored.extend(stored.into_iter().map(|(id, content)| (id, SiteObject::new(content, "", 1, 1))));
        let owned = survey.stored.iter().filter(|(id, _)| id.name.starts_with("own"));
        let claims = owned.map(|(id, stored)| OwnershipClaim::existing(id, stored)).collect();
        survey.record = record_of("dir", vec![("dir", 2, claims)]);
        survey
    }

    fn plan(survey: SiteSurvey, options: PlanOptions) -> SitePlan {
        plan_site(survey, &GlobalReferences::new(), options)
    }

    fn changes(plan: &SitePlan) -> Vec<String> {
        plan.changes.iter().map(|(id, change)| format!("{:?} {id}", change.action)).collect()
    }

    #[test]
    fn only_differences_are_written() {
        let wanted = vec![policy("a", "x\n"), policy("b", "new"), policy("c", "x"), role("r", "A")];
        let stored = vec![policy("a", "x"), policy("b", "old"), role("r", "a")];
        let plan = plan(survey(wanted, stored), PlanOptions::default());
        assert_eq!(changes(&plan), ["Update policy b", "Create policy c"]);
        assert_eq!(plan.changes[&policy("b", "").0].fields, ["Rules"]);
    }

    #[test]
    fn only_owned_objects_are_pruned_and_only_on_request() {
        let stored = || vec![policy("own", "x"), policy("foreign", "x")];
        assert_eq!(changes(&plan(survey(vec![], stored()), PRUNE)), ["Delete policy own"]);
        let kept = plan(survey(vec![], stored()), PlanOptions::default());
        assert!(kept.changes.is_empty() && !kept.writes_record());
        assert_eq!(kept.prunable, [policy("own", "").0]);
    }

    #[test]
    fn objects_in_use_are_not_pruned() {
        let stored = |user| vec![policy("own", "x"), role(user, "own")];
        assert_eq!(changes(&plan(survey(vec![], stored("own")), PRUNE)), ["Delete policy own", "Delete role own"]);
        let kept = plan(survey(vec![], stored("foreign")), PRUNE);
        assert!(kept.changes.is_empty());
        assert_eq!(kept.notes, ["policy own stays in fra, because role foreign needs it"]);
        let refused = plan(survey(vec![role("r", "own")], stored("r")), PRUNE);
        assert_eq!(refused.problems, ["file: it refers to policy own, which -prune would delete"]);
    }

    #[test]
    fn a_lock_is_neither_changed_nor_pruned() {
        let key = |flags: u64| object(ObjectKind::Key, "own", &json!({"Flags": flags}));
        let locked = |wanted| {
            let mut survey = survey(wanted, vec![key(0)]);
            survey.stored.values_mut().for_each(|stored| stored.obstacle = Some(ObjectObstacle::Lock));
            plan(survey, PRUNE)
        };
        assert_eq!(locked(vec![key(1)]).problems, ["file: key own in fra cannot be changed, because it is a lock"]);
        assert!(locked(vec![]).changes.is_empty());
    }

    #[test]
    fn the_placeholder_never_replaces_a_secret() {
        let query = |token: &str, tag: &str| object(ObjectKind::Query, "q", &json!({"Token": token, "Tag": tag}));
        let update = |old_token| plan(survey(vec![query("<hidden>", "new")], vec![query(old_token, "old")]), PRUNE);
        assert_eq!(update("secret").changes[&query("", "").0].content.text("/Token"), "secret");
        assert!(update("<hidden>").problems[0].contains("would lose its Token"));
        assert!(update("").problems[0].contains("no stored Token"));
    }

    #[test]
    fn a_secret_that_cannot_be_compared_is_written_on_request() {
        let query = |token: &str| vec![object(ObjectKind::Query, "q", &json!({"Token": token}))];
        let with = |options| plan(survey(query("supplied"), query("<hidden>")), options);
        assert!(with(PRUNE).changes.is_empty());
        assert_eq!(changes(&with(PlanOptions { rewrites_secrets: true, ..PRUNE })), ["Update query q"]);
    }
}
