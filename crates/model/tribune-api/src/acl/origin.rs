//! The origin of a credential as the API shows it.

use std::fmt;

use serde::{Deserialize, Serialize};
use tribune_core::acl::{CredentialOrigin, Person};

/// The number of characters by which people tell accessor IDs apart.
const SHORT_ID_CHARACTERS: usize = 8;

/// Who made a credential.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct OriginBody {
    /// The person who signed in, or from whose login it descends.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub person: Option<PersonBody>,
    /// What made it, in words, such as the description of a token.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub maker: String,
    /// The accessor IDs of the tokens that it descends from, the nearest first.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub ancestors: Vec<String>,
    /// Whether a part of the descent is missing.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub partial: bool,
}

/// A person who has signed in with an identity provider.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct PersonBody {
    /// The name of the auth method.
    pub auth_method: String,
    /// The provider's ID of the person.
    pub subject: String,
    /// The name at the time of the login.
    pub name: String,
}

impl From<&Person> for PersonBody {
    fn from(Person { method, subject, name }: &Person) -> Self {
        Self { auth_method: method.to_string(), subject: subject.to_string(), name: name.to_string() }
    }
}

impl OriginBody {
    /// Returns `None` for an unknown origin.
    pub fn of(origin: &CredentialOrigin) -> Option<Self> {
        (!origin.is_unknown()).then(|| Self {
            person: origin.person.as_ref().map(PersonBody::from),
            maker: origin.maker.to_string(),
            ancestors: origin.ancestors.iter().map(ToString::to_string).collect(),
            partial: origin.is_partial,
        })
    }

    /// Names the maker for people, also if the origin is unknown.
    pub fn describe(origin: Option<&Self>) -> String {
        origin.map_or_else(|| "unknown".to_owned(), ToString::to_string)
    }
}

impl fmt::Display for OriginBody {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let parent: String =
            self.ancestors.iter().take(1).flat_map(|id| id.chars().take(SHORT_ID_CHARACTERS)).collect();
        match (&self.person, self.ancestors.len()) {
            (Some(person), 0) => write!(f, "{} (login)", person.name),
            (Some(person), 1) => f.write_str(&person.name),
            (Some(person), _) => write!(f, "{} (through {parent})", person.name),
            (None, 0) => f.write_str(&self.maker),
            (None, _) if self.maker.is_empty() => write!(f, "token {parent}"),
            (None, _) => write!(f, "{} ({parent})", self.maker),
        }
    }
}

impl PersonBody {
    /// Returns `METHOD:SUBJECT`, which identifies the person under any name.
    pub fn key(&self) -> String {
        format!("{}:{}", self.auth_method.to_lowercase(), self.subject)
    }
}
