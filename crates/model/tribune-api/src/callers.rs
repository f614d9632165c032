//! Body of `/v1/tribune/callers`: the hosts that have looked up a service, and what that list rests on.

use std::cmp::Reverse;
use std::fmt;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tribune_core::Timestamp;
use tribune_core::federation::ALL_DATACENTERS;
use tribune_core::lookup::GROUP_SCOPE;

use crate::diagnosis::list_names;
use crate::timestamp::{format_rfc3339, parse_rfc3339};

/// How long a caller is kept after its last lookup: enough for a monthly job that runs some days late.
pub const CALLER_RETENTION: Duration = Duration::from_hours(35 * 24);

/// How long a client agent may keep a lookup before it reports it.
pub const CALLER_REPORT_DELAY: Duration = Duration::from_secs(6);

/// How late a datacenter may report that it has read a service from its cache.
const CACHE_REPORT_DELAY: Duration = Duration::from_mins(10);

/// The callers of a service.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct CallersBody {
    /// The service in lower case.
    pub service: String,
    /// Whether no datacenter has a gap.
    pub complete: bool,
    /// The time since which all datacenters that have responded have counted, in RFC 3339 format.
    pub counted_since: String,
    /// Lookups of so many seconds ago may not be listed yet.
    pub delay_seconds: u64,
    /// The callers, most recent first.
    pub callers: Vec<CallerBody>,
    /// The datacenters, the queried one first.
    pub datacenters: Vec<CountingDatacenterBody>,
}

/// A program on a host that has looked up the service.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct CallerBody {
    /// The name of the host. Empty if it is no node.
    pub node: String,
    /// Its address. Empty if that is unknown.
    pub address: String,
    /// The datacenter in which it has made the lookup.
    pub datacenter: String,
    /// `DNS`, `HTTP`, `xDS` or `Nacos`. Empty if that is unknown.
    pub protocol: String,
    /// The first word of the `User-Agent` of an HTTP request.
    pub program: String,
    /// The datacenter that it has named, `_all`, or `_group` for a sameness group. Empty for its own or a failover.
    pub asked_for: String,
    /// Whether it has used a prepared query.
    pub prepared_query: bool,
    /// The agent that has received the lookup. Empty if that is unknown.
    pub agent: String,
    /// The datacenter that has counted the lookup, if that is not the caller's own.
    pub counted_in: String,
    /// The time of its last lookup, in RFC 3339 format.
    pub last_lookup: String,
    /// The number of its blocking queries and subscriptions in progress.
    pub open: u32,
}

/// How far the list covers one datacenter.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct CountingDatacenterBody {
    /// Its name.
    pub name: String,
    /// The time since which it has counted, in RFC 3339 format. Empty if it has not responded.
    pub counted_since: String,
    /// Whether its catalog has the service now.
    pub has_service: bool,
    /// Why callers may be missing all the same.
    pub gaps: Vec<CallerGapBody>,
}

/// A reason that callers may be missing.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct CallerGapBody {
    /// The reason, for people.
    pub reason: String,
    /// The nodes that it concerns.
    pub nodes: Vec<String>,
    /// When it ended, in RFC 3339 format. Empty while it lasts.
    pub until: String,
}

impl CallersBody {
    /// Returns the part of a datacenter that has not said who its callers are.
    pub fn unanswered(datacenter: &str, reason: impl Into<String>) -> Self {
        let gaps = vec![CallerGapBody::ongoing(reason, Vec::new())];
        let datacenter = CountingDatacenterBody { name: datacenter.to_owned(), gaps, ..Default::default() };
        Self { datacenters: vec![datacenter], ..Self::default() }
    }

    /// Combines the parts of several datacenters. With `start`, it ignores what ended before that time, and a
    /// datacenter that has counted only since later has a gap.
    pub fn combine(service: &str, parts: Vec<Self>, start: Option<Timestamp>) -> Self {
        let mut all = Self { service: service.to_owned(), ..Self::default() };
        for part in parts {
            all.callers.extend(part.callers);
            all.datacenters.extend(part.datacenters);
        }
        let (direct, relayed): (Vec<_>, Vec<_>) =
            std::mem::take(&mut all.callers).into_iter().partition(|caller| caller.counted_in.is_empty());
        all.callers = direct;
        let unexplained: Vec<_> = relayed.into_iter().filter(|caller| !all.accounts_for(caller)).collect();
        all.callers.extend(unexplained);
        if let Some(start) = start {
            all.begin_at(start);
        }

        all.callers.sort_by_cached_key(|it| (Reverse((it.open > 0, time_of(&it.last_lookup))), it.node.clone()));
        all.complete = all.datacenters.iter().all(|datacenter| datacenter.gaps.is_empty());
        let since = all.datacenters.iter().filter_map(|datacenter| parse_rfc3339(&datacenter.counted_since)).max();
        all.counted_since = since.map(format_rfc3339).unwrap_or_default();
        all.delay_seconds = CALLER_REPORT_DELAY.as_secs();
        all
    }

    /// Returns whether the datacenter from which a lookup was passed on has counted it too, and knows the host better.
    fn accounts_for(&self, relayed: &CallerBody) -> bool {
        let last = time_of(&relayed.last_lookup);
        let is_same = |own: &CallerBody| {
            own.datacenter == relayed.datacenter
                && (relayed.agent.is_empty() || own.agent == relayed.agent)
                && own.prepared_query == relayed.prepared_query
                && time_of(&own.last_lookup).saturating_add(CACHE_REPORT_DELAY) >= last
        };
        // What remains of a datacenter that has counted everything are the refreshes of its caches. However, only the
        // datacenter that has a prepared query can tell its service.
        let has_counted = |origin: &CountingDatacenterBody| {
            origin.name == relayed.datacenter && origin.gaps.is_empty() && time_of(&origin.counted_since) <= last
        };
        self.callers.iter().any(is_same) || (!relayed.prepared_query && self.datacenters.iter().any(has_counted))
    }

    fn begin_at(&mut self, start: Timestamp) {
        // The times have whole seconds.
        let is_within = |time: &str| time_of(time).saturating_add(Duration::from_secs(1)) > start;
        self.callers.retain(|caller| caller.open > 0 || is_within(&caller.last_lookup));
        for datacenter in &mut self.datacenters {
            datacenter.gaps.retain(|gap| gap.until.is_empty() || is_within(&gap.until));
            if time_of(&datacenter.counted_since) > start {
                let reason = "has not counted for the whole period".to_owned();
                let until = datacenter.counted_since.clone();
                datacenter.gaps.push(CallerGapBody { reason, nodes: Vec::new(), until });
            }
        }
    }
}

impl CallerBody {
    /// Returns the protocol for people, such as `HTTP query (curl/8.5)`.
    pub fn describe_protocol(&self) -> String {
        let mut text = if self.protocol.is_empty() { "unknown".to_owned() } else { self.protocol.clone() };
        if self.prepared_query {
            text.push_str(" query");
        }
        if !self.program.is_empty() {
            text.push_str(&format!(" ({})", self.program));
        }
        text
    }

    /// Returns for people whose service the caller has asked for.
    pub fn describe_target(&self) -> String {
        match self.asked_for.as_str() {
            "" => format!("{} or failover", self.datacenter),
            ALL_DATACENTERS => "all datacenters".to_owned(),
            GROUP_SCOPE => "a sameness group".to_owned(),
            datacenter => datacenter.to_owned(),
        }
    }
}

impl CallerGapBody {
    /// Creates a gap that has not ended.
    pub fn ongoing(reason: impl Into<String>, nodes: Vec<String>) -> Self {
        Self { reason: reason.into(), nodes, until: String::new() }
    }
}

impl fmt::Display for CallerGapBody {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.reason)?;
        if !self.nodes.is_empty() {
            write!(f, ": {}", list_names(self.nodes.clone()))?;
        }
        if !self.until.is_empty() {
            write!(f, " (until {})", self.until)?;
        }
        Ok(())
    }
}

/// Returns the time in a field, or the earliest if it is empty.
fn time_of(text: &str) -> Timestamp {
    parse_rfc3339(text).unwrap_or(Timestamp(0))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn day(number: u64) -> Timestamp {
        Timestamp(number * 86_400_000)
    }

    fn part(name: &str, since: u64, callers: Vec<CallerBody>) -> CallersBody {
        let counted_since = format_rfc3339(day(since));
        let datacenters = vec![CountingDatacenterBody { name: name.to_owned(), counted_since, ..Default::default() }];
        CallersBody { callers, datacenters, ..CallersBody::default() }
    }

    fn caller(counted_in: &str, last: u64) -> CallerBody {
        let last_lookup = format_rfc3339(day(last));
        CallerBody { datacenter: "ams".into(), counted_in: counted_in.into(), last_lookup, ..CallerBody::default() }
    }

    #[test]
    fn a_relayed_lookup_is_listed_unless_its_own_datacenter_accounts_for_it() {
        let query = CallerBody { prepared_query: true, ..caller("fra", 5) };
        for (relayed, ams, expected) in [
            (caller("fra", 5), part("ams", 1, vec![caller("", 5)]), vec![""]),
            (caller("fra", 5), part("ams", 1, vec![]), vec![]),
            (caller("fra", 5), part("ams", 6, vec![]), vec!["fra"]),
            (caller("fra", 5), CallersBody::unanswered("ams", "unreachable"), vec!["fra"]),
            (query, part("ams", 1, vec![caller("", 4)]), vec!["fra", ""]),
        ] {
            let all = CallersBody::combine("web", vec![part("fra", 1, vec![relayed]), ams], None);
            assert_eq!(all.callers.iter().map(|it| it.counted_in.as_str()).collect::<Vec<_>>(), expected, "{all:?}");
        }
    }

    #[test]
    fn a_period_is_complete_only_if_every_datacenter_has_counted_all_of_it() {
        let mut ams = part("ams", 3, vec![caller("", 4)]);
        ams.datacenters[0].gaps.push(CallerGapBody { until: format_rfc3339(day(5)), ..CallerGapBody::default() });
        for (start, gaps, callers) in [(None, 1, 1), (Some(2), 2, 1), (Some(5), 1, 0), (Some(6), 0, 0)] {
            let all = CallersBody::combine("web", vec![part("fra", 1, vec![]), ams.clone()], start.map(day));
            assert_eq!((all.datacenters[1].gaps.len(), all.callers.len()), (gaps, callers), "{start:?}");
            assert_eq!((all.complete, all.counted_since), (gaps == 0, format_rfc3339(day(3))));
        }
        assert!(!CallersBody::combine("web", vec![CallersBody::unanswered("ams", "")], Some(day(9))).complete);
    }
}
