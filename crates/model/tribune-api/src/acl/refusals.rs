//! Body of `/v1/tribune/acl/refusals`: recent ACL denials, including those that another default policy would cause.

use std::cmp::Reverse;

use serde::{Deserialize, Serialize};
use tribune_core::acl::{ANONYMOUS_TOKEN, RefusalCount};
use tribune_core::state::AclTable;

use crate::timestamp::format_rfc3339;

/// Maximum number of denials reported, most recent first. The rest appear once these are fixed.
const REFUSALS_MAX: usize = 1000;

/// Maximum number of names reported per denial.
const NAMES_MAX: usize = 16;

/// The denials of the last hour.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct RefusalsBody {
    /// `allow` or `deny`.
    pub default_policy: String,
    /// Servers that did not report their denials, with the reason.
    pub unanswered: Vec<String>,
    /// The denials, most recent first.
    pub refusals: Vec<RefusalBody>,
}

/// A kind of permission that a token lacks.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct RefusalBody {
    /// Accessor ID of the token. Requests without a token count as the anonymous token.
    #[serde(rename = "AccessorID")]
    pub accessor_id: String,
    /// Description of the token.
    pub description: String,
    /// The resource, such as `key`.
    pub resource: String,
    /// `read`, `list` or `write`.
    pub access: String,
    /// A sample of the resource names. An empty name stands for a list of everything.
    pub names: Vec<String>,
    /// Number of denials.
    pub count: u64,
    /// Time of the most recent denial, in RFC 3339 format.
    pub last: String,
    /// Whether the request was allowed anyway because `default_policy` is `allow`.
    pub dry_run: bool,
}

impl RefusalBody {
    /// Builds the entry for a denial and looks up its token's description.
    pub fn new(refusal: RefusalCount, acl: &AclTable) -> Self {
        let accessor = refusal.accessor.unwrap_or(ANONYMOUS_TOKEN);
        Self {
            description: acl.token(&accessor).map(|token| token.description.clone()).unwrap_or_default(),
            accessor_id: accessor.to_string(),
            resource: refusal.resource.to_string(),
            access: refusal.access.as_str().to_owned(),
            names: refusal.names.iter().map(ToString::to_string).collect(),
            count: refusal.count,
            last: format_rfc3339(refusal.last),
            dry_run: refusal.is_dry_run,
        }
    }

    fn is_same(&self, other: &Self) -> bool {
        let key = |it: &Self| (it.accessor_id.clone(), it.resource.clone(), it.access.clone(), it.dry_run);
        key(self) == key(other)
    }
}

impl RefusalsBody {
    /// Merges the denials reported by another server.
    pub fn add(&mut self, refusals: Vec<RefusalBody>) {
        for other in refusals {
            let Some(known) = self.refusals.iter_mut().find(|known| known.is_same(&other)) else {
                self.refusals.push(other);
                continue;
            };
            known.count += other.count;
            // Timestamps with the same format and zone sort lexicographically.
            known.last = std::mem::take(&mut known.last).max(other.last);
            known.names.extend(other.names);
            known.names.sort_unstable();
            known.names.dedup();
            known.names.truncate(NAMES_MAX);
        }

        self.refusals.sort_by_key(|refusal| Reverse(refusal.last.clone()));
        self.refusals.truncate(REFUSALS_MAX);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn refusals_from_several_servers_are_merged() {
        let row = |name: &str, count, last: &str, dry_run| RefusalBody {
            resource: "key".to_owned(),
            names: vec![name.to_owned()],
            count,
            last: last.to_owned(),
            dry_run,
            ..RefusalBody::default()
        };
        let mut body = RefusalsBody::default();
        body.add(vec![row("b", 1, "2026-01-01T00:00:02Z", true), row("b", 5, "2026-01-01T00:00:09Z", false)]);
        body.add(vec![row("a", 2, "2026-01-01T00:00:01Z", true), row("b", 4, "2026-01-01T00:00:03Z", true)]);
        let merged = RefusalBody { names: vec!["a".into(), "b".into()], ..row("", 7, "2026-01-01T00:00:03Z", true) };
        assert_eq!(body.refusals, [row("b", 5, "2026-01-01T00:00:09Z", false), merged]);
    }
}
