//! The body of `/v1/tribune/acl/credentials`: everything that gives access to one datacenter, with its origin and
//! without any secret. Offboarding searches these.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use tribune_core::Timestamp;
use tribune_core::acl::{ANONYMOUS_TOKEN, AclKey, AclObject, CredentialOrigin, InvitationStatus};
use tribune_core::state::AclTable;

use super::origin::OriginBody;
use super::usage::{LastUse, SiteUsage, TokenDependent};

/// The credentials of a datacenter.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct CredentialsBody {
    /// The valid tokens, except the anonymous one and those of hosts.
    pub tokens: Vec<CredentialBody>,
    /// The open invitations, described by their roles.
    pub invitations: Vec<CredentialBody>,
    /// The enrolled hosts, described by their node names.
    pub hosts: Vec<CredentialBody>,
    /// The datacenters that may replicate ACLs, by name.
    pub datacenters: Vec<CredentialBody>,
    /// The auth methods, by name.
    pub auth_methods: Vec<CredentialBody>,
    /// What depends on a token in this datacenter.
    pub dependents: Vec<TokenDependent>,
    /// The nodes whose agents have not told which tokens they hold.
    pub unreported: Vec<String>,
    /// Why uses and dependents may be missing.
    pub gaps: Vec<String>,
}

/// One credential.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct CredentialBody {
    /// Its accessor ID, ID or name.
    #[serde(rename = "ID")]
    pub id: String,
    /// What it is for.
    pub description: String,
    /// Whether the primary datacenter replicates it to the others.
    pub global: bool,
    /// Whether it is a token with `acl:write`.
    pub management: bool,
    /// The auth method that has issued a token.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub auth_method: String,
    /// `None` if it is unknown.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub origin: Option<OriginBody>,
    /// The last use of a token in this datacenter.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub last_use: Option<LastUse>,
}

impl CredentialsBody {
    /// Lists the credentials that work at `now`.
    pub fn new(acl: &AclTable, usage: SiteUsage, now: Timestamp) -> Self {
        let mut body = Self::default();
        let managers: BTreeSet<AclKey> = acl.management_tokens(now).map(|token| token.value.key()).collect();
        for token in acl.valid_tokens(now).filter(|token| token.accessor != ANONYMOUS_TOKEN) {
            let credential = CredentialBody {
                global: !token.is_local,
                management: managers.contains(&AclKey::Token(token.accessor.clone())),
                auth_method: token.auth_method.as_deref().unwrap_or_default().to_owned(),
                last_use: Some(usage.last_use(token)),
                ..CredentialBody::new(token.accessor.as_str(), &token.description, &token.known_origin())
            };
            match acl.host(&token.accessor) {
                Some(host) => body.hosts.push(CredentialBody { description: host.node.to_string(), ..credential }),
                None => body.tokens.push(credential),
            }
        }
        for open in acl.invitations().filter(|invitation| invitation.status(now) == InvitationStatus::Open) {
            body.invitations.push(CredentialBody::new(open.id.as_str(), &open.role.to_string(), &open.origin));
        }
        for admission in acl.admissions() {
            let name = admission.datacenter.as_str();
            body.datacenters
                .push(CredentialBody { global: true, ..CredentialBody::new(name, name, &admission.origin) });
        }
        for stored in acl.auth_methods() {
            if let AclObject::AuthMethod(method) = &stored.value {
                body.auth_methods.push(CredentialBody::new(&method.name, &method.description, &method.origin));
            }
        }
        Self { dependents: usage.dependents, unreported: usage.unreported, gaps: usage.gaps, ..body }
    }
}

impl CredentialBody {
    fn new(id: &str, description: &str, origin: &CredentialOrigin) -> Self {
        Self {
            id: id.to_owned(),
            description: description.to_owned(),
            origin: OriginBody::of(origin),
            ..Self::default()
        }
    }
}
