//! When tokens were last used and what depends on them: the bodies of `/v1/tribune/acl/usage` and
//! `/v1/tribune/stranded`, and the parts that each datacenter contributes.

use std::collections::BTreeMap;
use std::fmt;

use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use tribune_core::acl::{AclId, AclToken};

use super::entries::TokenEntry;
use super::origin::OriginBody;
use crate::diagnosis::format_time;

/// What a datacenter is asked about its tokens.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum UsageQuery {
    /// The last uses of all tokens.
    Times,
    /// The last use and the dependents of one token.
    Token(AclId),
    /// The last uses and the dependents of all tokens.
    Everything,
}

/// What one datacenter knows about the use of tokens.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct SiteUsage {
    /// The time from which its servers have noted every use.
    pub counted_since: tribune_core::Timestamp,
    /// The start of the hour in which each token was last used there.
    pub last_used: BTreeMap<AclId, tribune_core::Timestamp>,
    /// What would stop working there.
    pub dependents: Vec<TokenDependent>,
    /// The nodes whose agents have not told which tokens they hold.
    pub unreported: Vec<String>,
    /// Why uses may be missing.
    pub gaps: Vec<String>,
}

/// Something that stops working without a token.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct TokenDependent {
    /// Where it is.
    pub datacenter: String,
    /// `instance`, `agent`, `query` or `replication`.
    pub kind: String,
    /// The ID of the instance, the setting of the agent, the name of the query, or the datacenter that replicates.
    pub name: String,
    /// The node of an instance or agent.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub node: String,
    /// The token.
    #[serde(rename = "AccessorID")]
    pub accessor_id: String,
}

/// The last use of a token. With no field set, it was never used.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct LastUse {
    /// The start of the hour of the last known use.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub time: Option<Timestamp>,
    /// The time from which every use was noted, if the token is older.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub counted_since: Option<Timestamp>,
    /// Whether a server or datacenter that may know of a later use has not responded.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub incomplete: bool,
}

/// The origins and the use of the tokens of a datacenter, in all datacenters.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct TokenUsageBody {
    /// The tokens by accessor ID.
    pub tokens: BTreeMap<String, TokenUseBody>,
    /// What depends on the token, if the request names one.
    pub dependents: Vec<TokenDependent>,
    /// The nodes whose agents have not told which tokens they hold, if the request names one.
    pub unreported: Vec<String>,
    /// Why uses and dependents may be missing.
    pub gaps: Vec<String>,
}

/// The origin and the last use of a token.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct TokenUseBody {
    /// `None` if it is unknown.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub origin: Option<OriginBody>,
    /// Its last use.
    pub last_use: LastUse,
}

/// An instance in the catalog that its host cannot update, because its token was deleted or has expired.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct StrandedInstance {
    /// The name of its service.
    pub service: String,
    /// Its node.
    pub node: String,
    /// Its ID.
    #[serde(rename = "ServiceID")]
    pub service_id: String,
}

impl UsageQuery {
    /// Returns whether the query asks for the last use of this token.
    pub fn wants_time(&self, accessor: &AclId) -> bool {
        *self == Self::Times || self.wants_dependents(accessor)
    }

    /// Returns whether the query asks what depends on this token.
    pub fn wants_dependents(&self, accessor: &AclId) -> bool {
        match self {
            Self::Times => false,
            Self::Token(wanted) => wanted == accessor,
            Self::Everything => true,
        }
    }
}

impl SiteUsage {
    /// Stands for a datacenter that has told nothing, for this reason.
    pub fn unanswered(gap: String) -> Self {
        Self { gaps: vec![gap], ..Self::default() }
    }

    /// Returns the last use of a token in this datacenter.
    pub fn last_use(&self, token: &AclToken) -> LastUse {
        let convert = |time: tribune_core::Timestamp| Timestamp::from_millisecond(i64::try_from(time.0).ok()?).ok();
        // The creator of a token may choose the accessor ID of an earlier one.
        let time = self.last_used.get(&token.accessor).copied().filter(|hour| *hour >= token.created.start_of_hour());
        LastUse {
            time: time.and_then(convert),
            counted_since: if self.counted_since > token.created { convert(self.counted_since) } else { None },
            incomplete: !self.gaps.is_empty(),
        }
    }
}

impl LastUse {
    /// Combines what two datacenters know.
    #[must_use]
    pub fn merge(self, other: Self) -> Self {
        Self {
            time: self.time.max(other.time),
            counted_since: self.counted_since.max(other.counted_since),
            incomplete: self.incomplete || other.incomplete,
        }
    }
}

impl fmt::Display for LastUse {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Some(time) = self.time else {
            if self.incomplete {
                return f.write_str("unknown");
            }
            return match self.counted_since {
                Some(since) => write!(f, "not since {}", format_time(since)),
                None => f.write_str("never"),
            };
        };
        let precedes_gap = self.counted_since.is_some_and(|since| since.duration_since(time).as_hours() >= 1);
        let doubt = if self.incomplete || precedes_gap { " or later" } else { "" };
        write!(f, "{}{doubt}", format_time(time))
    }
}

impl TokenUsageBody {
    /// Combines what the datacenter of `tokens` knows with what the `others` know, where only global tokens work.
    pub fn new<'a>(tokens: impl Iterator<Item = &'a AclToken>, own: SiteUsage, others: Vec<SiteUsage>) -> Self {
        let mut body = Self::default();
        for token in tokens {
            let mut last_use = own.last_use(token);
            if !token.is_local {
                last_use = others.iter().map(|site| site.last_use(token)).fold(last_use, LastUse::merge);
            }
            let origin = OriginBody::of(&token.known_origin());
            body.tokens.insert(token.accessor.to_string(), TokenUseBody { origin, last_use });
        }
        for site in std::iter::once(own).chain(others) {
            body.dependents.extend(site.dependents);
            body.unreported.extend(site.unreported);
            body.gaps.extend(site.gaps);
        }
        body
    }

    /// Adds the origin and the last use to a token.
    pub fn annotate(&self, token: &mut TokenEntry) {
        if let Some(TokenUseBody { origin, last_use }) = self.tokens.get(&token.accessor_id) {
            token.origin.clone_from(origin);
            token.last_use = Some(*last_use);
        }
    }
}

impl TokenEntry {
    /// Describes the last use for people, also if it is unknown.
    pub fn describe_last_use(&self) -> String {
        self.last_use.unwrap_or(LastUse { incomplete: true, ..LastUse::default() }).to_string()
    }
}

#[cfg(test)]
mod tests {
    use tribune_core::Timestamp as Millis;

    use super::*;
    use crate::acl::anonymous_token;

    const HOUR: u64 = 3_600_000;

    fn site(since: u64, used: Option<u64>) -> SiteUsage {
        let last_used = used.map(|hour| (tribune_core::acl::ANONYMOUS_TOKEN, Millis(hour * HOUR)));
        SiteUsage {
            counted_since: Millis(since * HOUR),
            last_used: last_used.into_iter().collect(),
            ..Default::default()
        }
    }

    #[test]
    fn only_a_complete_record_reports_never() {
        let down = || SiteUsage::unanswered("dc2 is unreachable".to_owned());
        for (is_local, own, other, expected) in [
            (false, site(1, None), site(1, None), "never"),
            (false, site(1, None), site(7, None), "not since 1970-01-01 07:00 UTC"),
            (false, site(1, None), down(), "unknown"),
            (true, site(1, None), down(), "never"),
            (false, site(1, Some(6)), site(1, Some(8)), "1970-01-01 08:00 UTC"),
            (false, site(1, Some(6)), down(), "1970-01-01 06:00 UTC or later"),
            (false, site(1, Some(6)), site(9, None), "1970-01-01 06:00 UTC or later"),
            (false, site(1, Some(4)), site(1, None), "never"),
        ] {
            let token = AclToken { is_local, ..anonymous_token(Millis(5 * HOUR + 1)) };
            let body = TokenUsageBody::new([&token].into_iter(), own, vec![other]);
            assert_eq!(body.tokens[token.accessor.as_str()].last_use.to_string(), expected);
        }
    }
}
