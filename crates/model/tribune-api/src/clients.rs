//! Body of `/v1/tribune/clients`: the clients that query each service.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

use serde::{Deserialize, Serialize};

/// Maximum number of services reported, most queried first.
const SERVICES_MAX: usize = 1000;

/// Maximum length of a program name, in bytes. It fits `datacenter NAME` with the longest name.
pub const PROGRAM_BYTES_MAX: usize = 80;

/// The `User-Agent` of Tribune's commands, which look at services without using them.
pub const COMMAND_PROGRAM: &str = "tribune-cli";

/// The `User-Agent` of `tribune watch` and of configured watches, which run the user's programs and so are callers.
pub const WATCH_PROGRAM: &str = "tribune-watch";

/// The `User-Agent` of the web UI.
const UI_PROGRAM: &str = "tribune-ui";

/// Recent service queries to the servers of a datacenter.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ClientsBody {
    /// Servers that did not report their queries, with the reason.
    pub unanswered: Vec<String>,
    /// The services, most queried first.
    pub services: Vec<RequestedServiceBody>,
}

/// A service that clients query.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct RequestedServiceBody {
    /// Service name in lowercase.
    pub service: String,
    /// Requests and DNS queries per second, as a decaying average over the last 30 seconds.
    pub per_second: f64,
    /// Number of blocking queries in progress.
    pub waiting: u32,
    /// The clients; present only if the request named a single service.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub clients: Vec<ServiceClientBody>,
}

/// A program on a host that queries a service.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ServiceClientBody {
    /// Address of the client, or of the client agent that queries on its behalf.
    pub address: String,
    /// The first word of the client's `User-Agent`, `DNS`, `Nacos`, or `datacenter NAME`.
    pub program: String,
    /// See [`RequestedServiceBody::per_second`].
    pub per_second: f64,
    /// Number of the client's blocking queries in progress.
    pub waiting: u32,
    /// Time of the last query, in RFC 3339 format.
    pub last_asked: String,
}

impl ClientsBody {
    /// Merges the queries reported by another server.
    pub fn add(&mut self, services: Vec<RequestedServiceBody>) {
        let known = std::mem::take(&mut self.services).into_iter();
        let mut all: BTreeMap<String, RequestedServiceBody> = known.map(|it| (it.service.clone(), it)).collect();
        for other in services {
            match all.entry(other.service.clone()) {
                Entry::Occupied(mut known) => known.get_mut().add(other),
                Entry::Vacant(entry) => drop(entry.insert(other)),
            }
        }
        self.services = all.into_values().collect();
        self.services.sort_by(|a, b| b.per_second.total_cmp(&a.per_second).then(b.waiting.cmp(&a.waiting)));
        self.services.truncate(SERVICES_MAX);
    }
}

impl RequestedServiceBody {
    fn add(&mut self, other: Self) {
        self.per_second += other.per_second;
        self.waiting += other.waiting;
        for client in other.clients {
            let is_same =
                |known: &&mut ServiceClientBody| known.address == client.address && known.program == client.program;
            let Some(known) = self.clients.iter_mut().find(is_same) else {
                self.clients.push(client);
                continue;
            };
            known.per_second += client.per_second;
            known.waiting += client.waiting;
            // Timestamps with the same format and zone sort lexicographically.
            known.last_asked = std::mem::take(&mut known.last_asked).max(client.last_asked);
        }
        self.clients.sort_by_key(|client| Reverse((client.waiting, client.last_asked.clone())));
    }
}

/// Returns the program name for a `User-Agent`, or `None` for the web UI: looking at a service is no use of it.
pub fn program_of_user_agent(user_agent: Option<&str>) -> Option<&str> {
    let program = user_agent.and_then(|text| text.split(' ').next()).unwrap_or_default();
    (program != UI_PROGRAM).then(|| &program[..program.floor_char_boundary(PROGRAM_BYTES_MAX)])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clients_are_merged_across_servers() {
        let client = |address: &str, waiting, last: &str| ServiceClientBody {
            address: address.to_owned(),
            waiting,
            last_asked: last.to_owned(),
            per_second: 0.5,
            ..ServiceClientBody::default()
        };

        let report =
            |clients| RequestedServiceBody { service: "web".to_owned(), clients, ..RequestedServiceBody::default() };
        let mut body = ClientsBody::default();
        body.add(vec![report(vec![client("10.0.0.1", 1, "2026-01-01T00:00:05Z")])]);

        let others = vec![client("10.0.0.2", 3, "2026-01-01T00:00:01Z"), client("10.0.0.1", 1, "2026-01-01T00:00:02Z")];
        body.add(vec![report(others)]);
        let shown: Vec<_> =
            body.services[0].clients.iter().map(|it| (&*it.address, it.waiting, it.per_second)).collect();
        assert_eq!(shown, [("10.0.0.2", 3, 0.5), ("10.0.0.1", 2, 1.0)]);
        assert_eq!(body.services[0].clients[1].last_asked, "2026-01-01T00:00:05Z");
    }
}
