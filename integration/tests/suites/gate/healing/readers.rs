//! The ways in which applications look up a service, and the replies that they get. `oracle.rs` judges those.

use std::fmt;
use std::net::Ipv4Addr;
use std::time::{Instant, SystemTime, UNIX_EPOCH};

use Lookup::{Dns, Poll, Watch};
use anyhow::{Context as _, Result, ensure};
use hickory_proto::op::ResponseCode;
use hickory_proto::rr::RecordType;
use serde_json::Value;
use tribune_integration::agent::{Agent, UNREACHABLE, a_records, extended_error, index_of};

use super::workload::LOCAL_DB;

/// The lookups of `app` in its own datacenter.
pub(super) const LOCAL_LOOKUPS: [Lookup; 9] = [
    Dns("app.service"),
    Poll("/v1/health/service/app?passing"),
    Poll("/v1/health/service/app?passing&stale"),
    Poll("/v1/health/service/app?passing&cached"),
    Poll("/v1/health/service/app?passing&consistent"),
    Watch("/v1/health/service/app?passing"),
    Watch("/v1/health/service/app?passing&stale"),
    Watch("/v1/health/service/app?passing&cached"),
    Watch("/v1/catalog/service/app?dc=dc1"),
];

/// The lookups of `app` from another datacenter.
pub(super) const REMOTE_LOOKUPS: [Lookup; 5] = [
    Dns("app.service.dc1"),
    Poll("/v1/health/service/app?passing&dc=dc1&stale"),
    Poll("/v1/health/service/app?passing&dc=dc1&cached"),
    Watch("/v1/health/service/app?passing&dc=dc1"),
    Watch("/v1/health/service/app?passing&dc=dc1&stale"),
];

/// The lookups of `db` that fail over to dc2.
pub(super) const FAILOVER_LOOKUPS: [Lookup; 6] = [
    Dns("db.query"),
    Dns("db.service.both.sg"),
    Poll("/v1/query/db/execute"),
    Poll("/v1/query/db/execute?stale"),
    Watch("/v1/health/service/db?passing&sameness-group=both"),
    Watch("/v1/health/service/db?passing&sameness-group=both&stale"),
];

/// The lookups of `db` in the other sites, which prefer dc1.
pub(super) const PREFERRING_LOOKUPS: [Lookup; 3] =
    [Dns("db.service.home.sg"), Watch("/v1/health/service/db?passing&sameness-group=home&stale"), Watch(UNION)];

const UNION: &str = "/v1/health/service/db?passing&dc=_all&stale";

/// A request that an application repeats.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Lookup {
    Dns(&'static str),
    Poll(&'static str),
    /// A blocking query, which starts over without an index after an error.
    Watch(&'static str),
}

/// An application that repeats one lookup at the agent of one host.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Reader {
    pub(super) host: &'static str,
    pub(super) lookup: Lookup,
}

/// The outcome of one request.
#[derive(Clone)]
pub(super) struct Reply {
    pub(super) sent: Instant,
    pub(super) received: Instant,
    /// The index that the request waited on.
    known_index: Option<u64>,
    pub(super) answer: Result<Answer, String>,
}

/// The content of a reply that is not an error.
#[derive(Clone, Default)]
pub(super) struct Answer {
    pub(super) addresses: Vec<Ipv4Addr>,
    pub(super) index: Option<u64>,
    pub(super) is_provisional: bool,
    /// Whether it says that an unreachable datacenter could have changed it.
    pub(super) is_incomplete: bool,
    /// The headers, or the codes of DNS.
    pub(super) head: String,
}

impl Reader {
    /// Sends one request. Only a watcher uses the index.
    pub(super) fn read(self, agent: &Agent, index: Option<u64>) -> Reply {
        let known_index = if self.is_watcher() { index } else { None };
        let sent = Instant::now();
        let answer = match (self.lookup, known_index) {
            (Dns(name), _) => resolve(agent, name),
            // The wait is longer than any deadline, so that its end cannot stand in for a missed change.
            (Watch(target), Some(index)) => fetch(agent, &format!("{target}&index={index}&wait=50s")),
            (Poll(target) | Watch(target), _) => fetch(agent, target),
        };
        Reply { sent, received: Instant::now(), known_index, answer: answer.map_err(|error| format!("{error:#}")) }
    }

    pub(super) fn is_watcher(self) -> bool {
        matches!(self.lookup, Watch(_))
    }

    pub(super) fn fails_over(self) -> bool {
        FAILOVER_LOOKUPS.contains(&self.lookup) || PREFERRING_LOOKUPS.contains(&self.lookup)
    }

    /// Returns whether these addresses lead this reader to one instance of `db`. A union has the standby beside the primary.
    pub(super) fn is_led_to(self, address: Ipv4Addr, addresses: &[Ipv4Addr]) -> bool {
        if self.lookup == Watch(UNION) && address == LOCAL_DB {
            return addresses.contains(&address);
        }
        addresses == [address]
    }

    /// Returns whether a server without a leader answers this reader.
    pub(super) fn accepts_stale(self) -> bool {
        matches!(self.lookup, Dns(_)) || self.has_parameter("stale") || self.has_parameter("cached")
    }

    /// Returns whether its answers say that they are from a provisional catalog.
    pub(super) fn sees_provisional_mark(self) -> bool {
        !matches!(self.lookup, Dns(_)) && !REMOTE_LOOKUPS.contains(&self.lookup)
    }

    pub(super) fn has_parameter(self, name: &str) -> bool {
        let (Dns(text) | Poll(text) | Watch(text)) = self.lookup;
        text.split(['?', '&']).any(|parameter| parameter == name)
    }
}

impl fmt::Display for Reader {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{:?} at {}", self.lookup, self.host)
    }
}

impl Reply {
    /// Returns the addresses, of which an error has none.
    pub(super) fn addresses(&self) -> &[Ipv4Addr] {
        self.answer.as_ref().map_or(&[], |answer| &answer.addresses)
    }

    pub(super) fn is_provisional(&self) -> bool {
        self.answer.as_ref().is_ok_and(|answer| answer.is_provisional)
    }
}

impl fmt::Display for Reply {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{} after {:.2?}", time_of_day(self.received), self.received - self.sent)?;
        if let Some(index) = self.known_index {
            write!(formatter, " on index {index}")?;
        }
        match &self.answer {
            Ok(answer) => write!(formatter, ": {:?} ({})", answer.addresses, answer.head),
            Err(error) => write!(formatter, ": {error}"),
        }
    }
}

/// Returns the time in UTC, to find the moment in the agents' logs.
pub(super) fn time_of_day(moment: Instant) -> String {
    let time = (SystemTime::now() - moment.elapsed()).duration_since(UNIX_EPOCH).unwrap();
    let seconds = time.as_secs();
    format!("{:02}:{:02}:{:02}.{:03}", seconds / 3600 % 24, seconds / 60 % 60, seconds % 60, time.subsec_millis())
}

fn resolve(agent: &Agent, name: &str) -> Result<Answer> {
    let response = agent.query(name, RecordType::A)?;
    let code = response.metadata.response_code;
    let head = format!("{code:?}, extended error {:?}", extended_error(&response));
    ensure!(matches!(code, ResponseCode::NoError | ResponseCode::NXDomain), "{head}");
    let addresses = a_records(&response).iter().map(|address| address.parse()).collect::<Result<_, _>>()?;
    Ok(Answer { addresses, head, ..Answer::default() })
}

fn fetch(agent: &Agent, target: &str) -> Result<Answer> {
    let response = agent.send("GET", target, &Value::Null)?;
    let mut head = response.status.to_string();
    for (name, value) in &response.headers {
        if name.starts_with(['x', 'X']) || name.eq_ignore_ascii_case("age") {
            head.push_str(&format!(", {name}: {value}"));
        }
    }
    ensure!(response.status == 200, "{} ({head})", response.text());

    let body = response.json()?;
    let mut addresses = Vec::new();
    for entry in body.get("Nodes").unwrap_or(&body).as_array().into_iter().flatten() {
        let address = entry.get("ServiceAddress").unwrap_or(&entry["Service"]["Address"]);
        addresses.push(address.as_str().context("an instance has no address")?.parse()?);
    }
    Ok(Answer {
        addresses,
        index: index_of(&response).ok(),
        is_provisional: response.header("x-tribune-provisional").is_some(),
        is_incomplete: response.header(UNREACHABLE).is_some(),
        head,
    })
}
