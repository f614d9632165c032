//! Describes ACL objects and the authors of changes for the history.
//!
//! Fields are listed one by one, so that a token's secret and an auth method's configuration cannot get there.

use std::fmt::Write;
use std::time::Duration;

use sha2::{Digest, Sha256};
use smol_str::SmolStr;

use super::AclTable;
use crate::acl::{AclId, AclObject, Grants, Invitation};
use crate::change::{CHANGE_NAME_BYTES_MAX, ChangeAuthor};

impl AclObject {
    /// Returns the object's kind, public ID and display name.
    pub(in crate::state) fn public_names(&self) -> (&'static str, &str, &str) {
        match self {
            Self::Policy(policy) => ("policy", policy.id.as_str(), &policy.name),
            Self::Role(role) => ("role", role.id.as_str(), &role.name),
            Self::Token(token) => ("token", token.accessor.as_str(), &token.description),
            Self::AuthMethod(method) => ("auth-method", &method.name, &method.name),
            Self::BindingRule(rule) => ("binding-rule", rule.id.as_str(), &rule.description),
            Self::Invitation(invitation) => ("invitation", invitation.id.as_str(), invitation.id.as_str()),
            Self::Admission(admission) => ("acl-sharing", admission.datacenter.as_str(), admission.datacenter.as_str()),
        }
    }
}

impl AclTable {
    /// Returns the author with the current description of its token.
    pub fn describe_author(&self, author: &ChangeAuthor) -> ChangeAuthor {
        let token = author.accessor.as_ref().and_then(|accessor| self.token(accessor));
        let description = token.map_or("", |token| &token.description);
        let description = description[..description.floor_char_boundary(CHANGE_NAME_BYTES_MAX)].into();
        ChangeAuthor { description, ..author.clone() }
    }

    /// Describes an object with one line per field, so that two versions can be compared line by line.
    pub(in crate::state) fn definition_text(&self, object: &AclObject) -> String {
        let mut text = DefinitionText::default();
        match object {
            AclObject::Policy(policy) => {
                text.add("name", &policy.name).add("description", &policy.description);
                text.add("datacenters", &policy.datacenters.join(", ")).0.push_str(&policy.text);
            }
            AclObject::Role(role) => {
                text.add("name", &role.name).add("description", &role.description);
                self.add_grants(&mut text, &role.grants);
            }
            AclObject::Token(token) => {
                text.add("description", &token.description)
                    .add("scope", if token.is_local { "local" } else { "global" });
                text.add("auth method", token.auth_method.as_deref().unwrap_or_default());
                text.add_duration("lifetime", token.expires.map(|end| end.duration_since(token.created)));
                for id in &token.roles {
                    text.add("role", name_or_id(self.role(id).map(|role| &role.name), id));
                }
                self.add_grants(&mut text, &token.grants);
            }
            AclObject::AuthMethod(method) => {
                text.add("type", &method.kind).add("description", &method.description);
                text.add_duration("token lifetime", Some(method.token_ttl).filter(|ttl| !ttl.is_zero()));
            }
            AclObject::BindingRule(rule) => {
                text.add("auth method", &rule.auth_method).add("selector", &rule.selector);
                text.add("bind type", rule.bind_type.as_str()).add("bind name", &rule.bind_name);
            }
            AclObject::Invitation(invitation) => {
                text.add(Invitation::ROLE_FIELD, &invitation.role.to_string());
                text.add_duration("lifetime", Some(invitation.expires.duration_since(invitation.created)));
                text.add(Invitation::USES_FIELD, &format!("{} of {}", invitation.uses, invitation.uses_max));
                text.add("replaces", &invitation.replaces);
                text.add(Invitation::LAST_USER_FIELD, &invitation.last_user);
                text.add(Invitation::REVOKED_FIELD, if invitation.is_revoked { "yes" } else { "" });
            }
            AclObject::Admission(admission) => {
                for certificate in &admission.authorities {
                    text.add("CA (SHA-256)", &hex::encode(Sha256::digest(certificate)));
                }
                text.add("token", admission.token.as_ref().map_or("", AclId::as_str));
            }
        }
        text.0
    }

    fn add_grants(&self, text: &mut DefinitionText, grants: &Grants) {
        let within = |name: &str, datacenters: &[SmolStr]| match datacenters {
            [] => name.to_owned(),
            some => format!("{name} in {}", some.join(", ")),
        };

        for id in &grants.policies {
            text.add("policy", name_or_id(self.policy(id).map(|policy| &policy.name), id));
        }
        for identity in &grants.service_identities {
            text.add("service identity", &within(&identity.service, &identity.datacenters));
        }
        for identity in &grants.node_identities {
            text.add("node identity", &format!("{} in {}", identity.node, identity.datacenter));
        }

        for policy in &grants.templated_policies {
            let name = format!("{} {}", policy.template.as_str(), policy.name);
            text.add("templated policy", &within(name.trim_end(), &policy.datacenters));
        }
    }
}

fn name_or_id<'a>(name: Option<&'a SmolStr>, id: &'a AclId) -> &'a str {
    name.map_or(id.as_str(), SmolStr::as_str)
}

#[derive(Default)]
struct DefinitionText(String);

impl DefinitionText {
    /// Adds a line, unless the value is empty. A line break in the value could pass for another field.
    fn add(&mut self, field: &str, value: &str) -> &mut Self {
        if !value.is_empty() {
            // Writing to a `String` cannot fail.
            let _ = writeln!(self.0, "{field}: {}", value.replace(char::is_control, " "));
        }
        self
    }

    fn add_duration(&mut self, field: &str, duration: Option<Duration>) {
        self.add(field, &duration.map(|it| format!("{} s", it.as_secs())).unwrap_or_default());
    }
}
