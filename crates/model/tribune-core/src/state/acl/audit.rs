//! Describes ACL objects, hosts and the authors of changes for the history.
//!
//! Fields are listed one by one, so that a token's secret and those in an auth method's configuration cannot get there.

use std::collections::BTreeMap;

use serde_json::Value;
use sha2::{Digest, Sha256};
use smol_str::SmolStr;

use super::AclTable;
use crate::acl::{
    AclChange, AclId, AclObject, AclToken, AuthMethod, EnrolledHost, Grants, HostEnd, Invitation, TokenLocality,
};
use crate::change::{AuthoringPerson, CHANGE_NAME_BYTES_MAX, ChangeAuthor};
use crate::command::Command;
use crate::secret::SecretUrl;
use crate::state::change_recorder::ChangeRecorder;
use crate::state::comparison::differing_entries;
use crate::state::definition_text::DefinitionText;

/// The fields of an auth method's configuration that are shown as they are.
const PUBLIC_CONFIG_FIELDS: [&str; 15] = [
    "AllowedRedirectURIs",
    "Audiences",
    "BoundAudiences",
    "BoundIssuer",
    "ClaimMappings",
    "ClockSkewLeeway",
    "ExpirationLeeway",
    "JWTSupportedAlgs",
    "ListClaimMappings",
    "NotBeforeLeeway",
    "OIDCACRValues",
    "OIDCClientID",
    "OIDCClientUsePKCE",
    "OIDCScopes",
    "VerboseOIDCLogging",
];

/// The fields that are shown without the credentials that a URL can have.
const URL_CONFIG_FIELDS: [&str; 3] = ["Host", "JWKSURL", "OIDCDiscoveryURL"];

/// The fields with certificates or public keys, which are shown as a digest because of their length.
const PEM_CONFIG_FIELDS: [&str; 4] = ["CACert", "JWKSCACert", "JWTValidationPubKeys", "OIDCDiscoveryCACert"];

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

impl AclToken {
    /// Returns the person who answers for the changes that are made with the token, if it has one.
    pub fn authoring_person(&self) -> Option<Box<AuthoringPerson>> {
        let person = self.person()?.clone();
        Some(Box::new(AuthoringPerson { person, is_descendant: self.auth_method.is_none() }))
    }
}

impl Command {
    /// Returns the new token, if this is the login of a person.
    fn login_token(&self) -> Option<&AclToken> {
        let Self::Acl(change) = self else { return None };
        let AclChange::Put { object: AclObject::Token(token), is_new: true } = &**change else { return None };
        (token.auth_method.is_some() && token.person().is_some()).then_some(token)
    }
}

impl EnrolledHost {
    pub(in crate::state) fn definition_text(&self, end: Option<HostEnd>) -> DefinitionText {
        let Self { id: _, node: _, key, is_server, invitation, absent_since } = self;
        let mut text = DefinitionText::default();
        let reason = end.map_or("", |end| match end {
            HostEnd::Retired => "retired",
            HostEnd::Revoked => "revoked",
            HostEnd::Expelled => "expelled",
        });
        text.add("end", reason).add("role", if *is_server { "server" } else { "client" });
        text.add_flag("absent", absent_since.is_some());
        text.add("invitation", invitation.as_ref().map_or("", AclId::as_str));
        text.add("key (SHA-256)", &hex::encode(Sha256::digest(&key.0)));
        text
    }
}

impl AuthMethod {
    fn describe(&self, text: &mut DefinitionText, previous: Option<&Self>) {
        text.add("type", &self.kind).add("display name", &self.display_name).add("description", &self.description);
        text.add_duration("token lifetime", Some(self.token_ttl).filter(|ttl| !ttl.is_zero()));
        text.add("token locality", self.token_locality.map_or("", TokenLocality::as_str));
        add_method_config(text, &self.config, previous.map(|previous| previous.config.as_str()));
    }
}

impl AclTable {
    /// Returns the author of `command`, or of a restore, with the description and the person of its token. The author
    /// of a person's login is the token that it creates, whatever other token the request had. Returns `None` if there
    /// is no such token.
    pub fn describe_author(&self, author: &ChangeAuthor, command: Option<&Command>) -> Option<ChangeAuthor> {
        let login = command.and_then(Command::login_token);
        let token = login.or_else(|| self.token(author.accessor.as_ref()?))?;
        Some(ChangeAuthor {
            accessor: Some(token.accessor.clone()),
            description: token.description[..token.description.floor_char_boundary(CHANGE_NAME_BYTES_MAX)].into(),
            person: token.authoring_person(),
            ..author.clone()
        })
    }

    /// Records how the enrolled hosts differ from those of `old`.
    pub(in crate::state) fn compare_hosts(&self, old: &Self, recorder: &mut ChangeRecorder) {
        for (id, [from, to]) in differing_entries(&old.hosts.by_id, &self.hosts.by_id) {
            let former = from.and_then(|host| self.former_host(host.node.as_str()));
            recorder.record_host(from, to, former.filter(|former| former.host.id == *id).map(|former| former.end));
        }
        // A host can be expelled after it has been reset.
        for (_, [from, to]) in differing_entries(&old.hosts.former, &self.hosts.former) {
            if let Some(former) = to
                && from.is_some_and(|from| from.host.id == former.host.id && from.end != former.end)
            {
                recorder.record_host(Some(&former.host), None, Some(former.end));
            }
        }
    }

    /// Describes an object. Of each secret, it says whether it differs from the one in the `previous` version.
    pub(in crate::state) fn definition_text(&self, object: &AclObject, previous: Option<&AclObject>) -> DefinitionText {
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
                if let Some(person) = token.person() {
                    text.add("person", &format!("{} ({})", person.name, person.method));
                }
                if let Some(AclObject::Token(previous)) = previous
                    && previous.secret.hash() != token.secret.hash()
                {
                    text.add_secret("secret", &token.secret, Some(&previous.secret));
                }
                text.add("auth method", token.auth_method.as_deref().unwrap_or_default());
                text.add_duration("lifetime", token.expires.map(|end| end.duration_since(token.created)));
                for id in &token.roles {
                    text.add("role", name_or_id(self.role(id).map(|role| &role.name), id));
                }
                self.add_grants(&mut text, &token.grants);
            }
            AclObject::AuthMethod(method) => {
                let previous = if let Some(AclObject::AuthMethod(previous)) = previous { Some(previous) } else { None };
                method.describe(&mut text, previous);
            }
            AclObject::BindingRule(rule) => {
                text.add("auth method", &rule.auth_method).add("selector", &rule.selector);
                text.add("bind type", rule.bind_type.as_str()).add("bind name", &rule.bind_name);
                text.add("bind variable", &rule.template_variable).add("description", &rule.description);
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
        text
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

/// Adds a line for each field of an auth method's configuration. One that is not known to be public counts as a secret.
fn add_method_config(text: &mut DefinitionText, config: &str, previous: Option<&str>) {
    let parse = |config: &str| serde_json::from_str::<BTreeMap<String, Value>>(config).ok();
    let Some(fields) = parse(config) else {
        text.add_secret("config", &config, previous.as_ref());
        return;
    };
    let previous = previous.and_then(parse).unwrap_or_default();
    for (field, value) in &fields {
        let old = previous.get(field);
        let Some(shown) = show_config_value(field, value) else {
            text.add_secret(field, value, old);
            continue;
        };
        let has_hidden_change =
            old.is_some_and(|old| old != value && show_config_value(field, old).as_ref() == Some(&shown));
        text.add(field, &if has_hidden_change { shown + " (changed)" } else { shown });
    }
}

/// Returns what the history may show of a field, if anything.
fn show_config_value(field: &str, value: &Value) -> Option<String> {
    let is_in = |names: &[&str]| names.iter().any(|name| name.eq_ignore_ascii_case(field));
    let text = value.as_str().map_or_else(|| value.to_string(), str::to_owned);
    if is_in(&URL_CONFIG_FIELDS) {
        return Some(SecretUrl::from(text).to_string());
    }
    if is_in(&PEM_CONFIG_FIELDS) {
        return Some(format!("SHA-256 {}", hex::encode(Sha256::digest(text))));
    }
    is_in(&PUBLIC_CONFIG_FIELDS).then_some(text)
}
