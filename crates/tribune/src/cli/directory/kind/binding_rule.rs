//! Binding rules, as the body of `PUT /v1/acl/binding-rule`.
//!
//! A rule has no name, so it is known by what it grants and to whom. An edit changes that, and must still replace the
//! rule, or a narrower selector would leave the wider one in force. [`match_edited`] finds the rule that is meant.

use std::collections::BTreeSet;

use serde_json::Value;
use tribune_api::acl::BindingRuleBody;
use tribune_api::decode::{DecodeError, ObjectDecoder};
use tribune_client::Error;
use tribune_client::acl::{self, BindingRuleEntry, TemplatedPolicyVariables};
use tribune_core::acl::{AclChange, AclObject};
use tribune_core::{Command, Index, State};

use super::{DecodedObject, auth_method, explain_decoding, take_field, unused_acl_id};
use crate::cli::directory::object::{
    ObjectContent, ObjectId, ObjectKind, ObjectObstacle, SiteObject, SiteObjects, WantedObjects, of_kind,
};
use crate::cli::directory::site::ApiSite;

/// The start of the IDs of the rules that the leader maintains for `acl.kubernetes`.
const MAINTAINED_ID_START: &str = "6b756265-726e-4574-a573-";

pub(super) fn decode(document: Value) -> anyhow::Result<Vec<DecodedObject>> {
    let entry = decode_entry(document).map_err(explain_decoding)?;
    anyhow::ensure!(!entry.auth_method.is_empty(), "a binding rule needs an AuthMethod");
    Ok(vec![DecodedObject::new(ObjectKind::BindingRule, name_of(&entry), ObjectContent::of_body(&entry))])
}

fn decode_entry(document: Value) -> Result<BindingRuleEntry, DecodeError> {
    let mut fields = ObjectDecoder::new(document)?;
    let variable = fields.take_nested(&["BindVars"], |variables| {
        let mut fields = ObjectDecoder::new(variables)?;
        let name = fields.take_text(&["Name"])?;
        fields.finish(TemplatedPolicyVariables { name })
    })?;
    let entry = BindingRuleEntry {
        id: fields.take_text(&["ID"])?,
        description: fields.take_text(&["Description"])?,
        auth_method: fields.take_text(&["AuthMethod"])?,
        selector: fields.take_text(&["Selector"])?,
        bind_type: fields.take_text(&["BindType"])?,
        bind_name: fields.take_text(&["BindName"])?,
        bind_vars: variable,
        ..BindingRuleEntry::default()
    };
    fields.skip_fields(&["CreateIndex", "ModifyIndex"])?;
    fields.finish(entry)
}

fn name_of(entry: &BindingRuleEntry) -> String {
    let mut name = format!("{}: {} {}", entry.auth_method.to_lowercase(), entry.bind_type, entry.bind_name);
    if let Some(variables) = entry.bind_vars.as_ref().filter(|variables| !variables.name.is_empty()) {
        name.push_str(&format!(" {}", variables.name));
    }
    if !entry.selector.is_empty() {
        name.push_str(&format!(" if {}", entry.selector));
    }
    name
}

pub(super) async fn read(site: &ApiSite) -> Result<SiteObjects, Error> {
    let mut listed = site.read(acl::list::<BindingRuleEntry>()).await?.value;
    listed.sort_by_key(|entry| entry.create_index);
    let mut stored = SiteObjects::new();
    for entry in listed {
        let content = ObjectContent::of_body(&entry);
        let mut object = SiteObject::new(content, &entry.id, entry.create_index, entry.modify_index);
        if entry.id.starts_with(MAINTAINED_ID_START) {
            object.obstacle = Some(ObjectObstacle::Maintained);
        }
        let mut id = ObjectId::new(ObjectKind::BindingRule, name_of(&entry));
        if stored.contains_key(&id) {
            id.name.push_str(&format!(" (repeated as {})", entry.id));
        }
        stored.insert(id, object);
    }
    Ok(stored)
}

/// Returns whether a stored rule grants the same to the same callers as an older one.
pub(in crate::cli) fn is_repeated(id: &ObjectId, stored: &SiteObject) -> bool {
    id.kind == ObjectKind::BindingRule && id.name.ends_with(&format!(" (repeated as {})", stored.api_id))
}

/// Gives each stored rule that a file has edited the name of the edited one. That is the rule with the file's `ID`, or
/// else one of the `owned` rules that grants the same or has the same selector. The directory no longer defines either.
pub(in crate::cli) fn match_edited(wanted: &WantedObjects, stored: &mut SiteObjects, owned: &BTreeSet<ObjectId>) {
    type RuleMatcher = fn(&ObjectContent, &ObjectContent) -> bool;
    let by_id: RuleMatcher = |new, old| new.text("/ID").eq_ignore_ascii_case(old.text("/ID"));
    let by_grant: RuleMatcher =
        |new, old| ["BindType", "BindName", "BindVars"].iter().all(|field| new.fields[field] == old.fields[field]);
    let by_selector: RuleMatcher = |new, old| new.text("/Selector") == old.text("/Selector");

    for (is_same, candidates) in [(by_id, None), (by_grant, Some(owned)), (by_selector, Some(owned))] {
        for (id, new) in of_kind(wanted, ObjectKind::BindingRule) {
            if stored.contains_key(id) {
                continue;
            }
            let found = of_kind(stored, ObjectKind::BindingRule).find(|(old_id, old)| {
                !wanted.contains_key(old_id)
                    && candidates.is_none_or(|owned| owned.contains(old_id))
                    && old.content.text("/AuthMethod").eq_ignore_ascii_case(new.content.text("/AuthMethod"))
                    && is_same(&new.content, &old.content)
            });
            if let Some(old_id) = found.map(|(old_id, _)| old_id.clone())
                && let Some(old) = stored.remove(&old_id)
            {
                stored.insert(id.clone(), old);
            }
        }
    }
}

pub(super) fn make_comparable(content: &mut ObjectContent) {
    take_field(&mut content.fields, "ID");
    let method = content.text("/AuthMethod").to_lowercase();
    content.fields["AuthMethod"] = method.into();
}

pub(super) fn references(content: &ObjectContent) -> Vec<ObjectId> {
    let mut references = vec![ObjectId::new(ObjectKind::AuthMethod, content.text("/AuthMethod"))];
    let name = content.text("/BindName");
    // A name with a variable is only known at login.
    if !name.contains("${") {
        match content.text("/BindType") {
            "role" => references.push(ObjectId::new(ObjectKind::Role, name)),
            "policy" => references.push(ObjectId::new(ObjectKind::Policy, name)),
            _ => {}
        }
    }
    references
}

/// Validates a rule as the server does, which takes the claims that its auth method maps.
pub(in crate::cli) fn check_rule(rule: &ObjectContent, method: &ObjectContent) -> anyhow::Result<()> {
    let object = AclObject::AuthMethod(auth_method::validate(&method.to_body())?);
    let mut state = State::default();
    state.apply(Index(1), &Command::Acl(Box::new(AclChange::Put { object, is_new: true })));
    BindingRuleBody::decode(&rule.to_body())?.into_rule(unused_acl_id(), state.acl())?;
    Ok(())
}
