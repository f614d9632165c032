//! Who made a credential, and from whom it descends.
//!
//! Each credential carries its whole descent, because the tokens in between usually expire first. An origin grants
//! nothing, and version 0.1 drops it, so it is part of no checksum and of no hash of the state.

use serde::{Deserialize, Serialize};
use smol_str::SmolStr;

use super::object::{ANONYMOUS_TOKEN, AclId, AclObject, AclToken};

/// Maximum number of ancestors in an origin. Only a token that replaces itself again and again has more.
pub const ANCESTORS_MAX: usize = 16;

/// Maximum number of characters that an origin keeps of the description of its maker.
const MAKER_CHARACTERS_MAX: usize = 128;

/// A person who has signed in with an identity provider.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Person {
    /// The name of the auth method.
    pub method: SmolStr,
    /// The provider's `sub` claim, which never changes.
    pub subject: SmolStr,
    /// The name that people know, such as an email address. It may change between logins.
    pub name: SmolStr,
}

/// The origin of a token, an invitation, an auth method or an admission. The default is an unknown origin.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct CredentialOrigin {
    /// The person who signed in, or from whose login the credential descends.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub person: Option<Person>,
    /// What made it, in words: the description of a token at that time, or the host of an operator socket.
    #[serde(skip_serializing_if = "str::is_empty")]
    pub maker: SmolStr,
    /// The accessor of the token that made it, then that of the token that made that one, and so on.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub ancestors: Vec<AclId>,
    /// Whether a part of the descent is missing: the middle of a very long one, or what precedes a token of unknown origin.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_partial: bool,
}

impl Person {
    /// Returns whether both are the same person, under whatever name.
    pub fn is_same(&self, other: &Self) -> bool {
        self.subject == other.subject && self.method.eq_ignore_ascii_case(&other.method)
    }
}

impl CredentialOrigin {
    /// Returns the origin of a credential that no token has made, such as the one of the bootstrap.
    pub fn root(maker: &str) -> Self {
        Self { maker: maker.chars().take(MAKER_CHARACTERS_MAX).collect(), ..Self::default() }
    }

    /// Returns the origin of a datacenter's first management token.
    pub fn of_setup() -> Self {
        Self::root("the setup of the datacenter")
    }

    /// Returns whether nothing was recorded.
    pub fn is_unknown(&self) -> bool {
        *self == Self::default()
    }

    /// Returns the origin of what a token makes, given that token's accessor and description. `self` is its origin.
    #[must_use]
    pub fn descend(&self, accessor: &AclId, description: &str) -> Self {
        let mut ancestors = vec![accessor.clone()];
        ancestors.extend_from_slice(&self.ancestors);
        let is_too_long = ancestors.len() > ANCESTORS_MAX;
        if is_too_long {
            // The first ancestors are the tokens of people, and the last ones are those that still exist.
            ancestors.remove(ANCESTORS_MAX / 2);
        }
        let is_partial = self.is_partial || self.is_unknown() || is_too_long;
        Self { person: self.person.clone(), ancestors, is_partial, ..Self::root(description) }
    }
}

impl AclToken {
    /// Returns the recorded origin, or else what the token itself tells about it.
    pub fn known_origin(&self) -> CredentialOrigin {
        if !self.origin.is_unknown() {
            return self.origin.clone();
        }
        if self.accessor == ANONYMOUS_TOKEN {
            return CredentialOrigin::root("built in");
        }
        let of_login = |method: &SmolStr| CredentialOrigin::root(&format!("auth method {method}"));
        self.auth_method.as_ref().map(of_login).unwrap_or_default()
    }

    /// Returns the origin of a credential that this token makes.
    pub fn origin_of_offspring(&self) -> CredentialOrigin {
        self.known_origin().descend(&self.accessor, &self.description)
    }
}

impl AclObject {
    /// Replaces the origin, if objects of this kind have one, and returns the previous one.
    pub fn replace_origin(&mut self, origin: CredentialOrigin) -> CredentialOrigin {
        let stored = match self {
            Self::Token(token) => &mut token.origin,
            Self::Invitation(invitation) => &mut invitation.origin,
            Self::AuthMethod(method) => &mut method.origin,
            Self::Admission(admission) => &mut admission.origin,
            Self::Policy(_) | Self::Role(_) | Self::BindingRule(_) => return CredentialOrigin::default(),
        };
        std::mem::replace(stored, origin)
    }

    /// Removes the origin, and returns it.
    pub(crate) fn take_origin(&mut self) -> CredentialOrigin {
        self.replace_origin(CredentialOrigin::default())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn id(number: u8) -> AclId {
        AclId::from_bytes([number; 16])
    }

    #[test]
    fn a_long_descent_keeps_its_person_and_both_ends() {
        let person = Person { method: "company".into(), subject: "1".into(), name: "user1@example.com".into() };
        let mut origin = CredentialOrigin { person: Some(person.clone()), ..CredentialOrigin::default() };
        for generation in 1..=40 {
            origin = origin.descend(&id(generation), &"é".repeat(1000));
            assert_eq!(origin.is_partial, usize::from(generation) > ANCESTORS_MAX);
        }
        let kept: Vec<AclId> = (33..=40).rev().chain((1..=8).rev()).map(id).collect();
        assert_eq!((origin.person, origin.ancestors), (Some(person), kept));
        assert_eq!(origin.maker.chars().count(), MAKER_CHARACTERS_MAX);
    }

    #[test]
    fn a_descent_from_an_unknown_origin_is_partial() {
        assert!(CredentialOrigin::default().descend(&id(1), "").descend(&id(2), "").is_partial);
        assert!(!CredentialOrigin::root("the bootstrap").descend(&id(1), "").is_partial);
    }
}
