//! The checksum and the approximate size of a global ACL object, both derived from one list of its fields.
//!
//! Datacenters compare checksums, so the list is part of the protocol. A field that a later release adds must
//! contribute only if it is set.

use smol_str::SmolStr;

use crate::acl::{AclId, AclObject, AclPolicy, AclRole, AclToken, DatacenterAdmission, Grants, Rule};
use crate::state::checksum::StableChecksum;

/// The approximate encoded size of the key of a global object.
pub(super) const KEY_BYTES: usize = 48;

/// What the name and the framing of a field add to its encoded size, on average.
const FIELD_OVERHEAD_BYTES: usize = 12;

/// Returns the checksum of an object, or zero if it is not global. A secret counts as its hash.
pub(super) fn checksum_of(object: &AclObject) -> u64 {
    if !object.is_global() {
        return 0;
    }
    let mut checksum = StableChecksum::default();
    let add = |field: &[u8]| {
        checksum.bytes(field);
    };
    AclFieldWalk(add).object(object);
    checksum.finish()
}

/// Returns the encoded size of a global object, within a factor of two.
pub(super) fn estimated_bytes(object: &AclObject) -> usize {
    let mut bytes = 0;
    AclFieldWalk(|field: &[u8]| bytes += field.len() + FIELD_OVERHEAD_BYTES).object(object);
    bytes
}

/// Passes each field to a function. Lists start with their length, so that different objects never look the same.
struct AclFieldWalk<F>(F);

impl<F: FnMut(&[u8])> AclFieldWalk<F> {
    fn object(&mut self, object: &AclObject) {
        match object {
            AclObject::Policy(policy) => self.policy(policy),
            AclObject::Role(AclRole { id, name, description, grants }) => {
                self.text("role").text(id.as_str()).text(name).text(description).grants(grants);
            }
            AclObject::Token(token) => self.token(token),
            AclObject::Admission(admission) => self.admission(admission),
            AclObject::AuthMethod(_) | AclObject::BindingRule(_) | AclObject::Invitation(_) => {}
        }
    }

    fn policy(&mut self, policy: &AclPolicy) {
        let AclPolicy { id, name, description, text, rules, datacenters } = policy;
        self.text("policy").text(id.as_str()).text(name).text(description).text(text).names(datacenters);
        self.number(rules.len() as u64);
        for Rule { resource, name, is_prefix, level } in rules {
            self.text(resource.as_str()).text(name).number(u64::from(*is_prefix)).text(level.as_str());
        }
    }

    fn token(&mut self, token: &AclToken) {
        let AclToken {
            accessor,
            secret,
            description,
            roles,
            grants,
            is_local: _,
            auth_method,
            created,
            expires,
            origin: _,
        } = token;
        self.text("token").text(accessor.as_str()).bytes(secret.hash().as_bytes()).text(description);
        self.ids(roles).names(auth_method.as_slice()).number(created.0).grants(grants);
        self.number(u64::from(expires.is_some())).number(expires.map_or(0, |expires| expires.0));
    }

    fn admission(&mut self, admission: &DatacenterAdmission) {
        let DatacenterAdmission { datacenter, token, authorities, has_shared_ca, restriction_version, origin: _ } =
            admission;
        self.text("admission").text(datacenter.as_str()).ids(token.as_slice()).number(*restriction_version);
        self.number(u64::from(*has_shared_ca)).number(authorities.len() as u64);
        for certificate in authorities {
            self.bytes(certificate);
        }
    }

    fn grants(&mut self, grants: &Grants) {
        let Grants { policies, service_identities, node_identities, templated_policies } = grants;
        self.ids(policies).number(service_identities.len() as u64);
        for identity in service_identities {
            self.text(&identity.service).names(&identity.datacenters);
        }
        self.number(node_identities.len() as u64);
        for identity in node_identities {
            self.text(&identity.node).text(&identity.datacenter);
        }
        self.number(templated_policies.len() as u64);
        for policy in templated_policies {
            self.text(policy.template.as_str()).text(&policy.name).names(&policy.datacenters);
        }
    }

    fn ids(&mut self, ids: &[AclId]) -> &mut Self {
        self.number(ids.len() as u64);
        for id in ids {
            self.text(id.as_str());
        }
        self
    }

    fn names(&mut self, names: &[SmolStr]) -> &mut Self {
        self.number(names.len() as u64);
        for name in names {
            self.text(name);
        }
        self
    }

    fn number(&mut self, number: u64) -> &mut Self {
        self.bytes(&number.to_be_bytes())
    }

    fn text(&mut self, text: &str) -> &mut Self {
        self.bytes(text.as_bytes())
    }

    fn bytes(&mut self, field: &[u8]) -> &mut Self {
        (self.0)(field);
        self
    }
}
