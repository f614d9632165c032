//! Who made a credential, and from whom it descends.
//!
//! Each credential carries its whole descent, because the tokens in between usually expire first. An origin grants
//! nothing, and version 0.1 drops it, so it is part of no checksum and of no hash of the state.

use serde::{Deserialize, Serialize};
use smol_str::SmolStr;

use super::object::AclId;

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
