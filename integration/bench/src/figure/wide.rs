//! Every feature through every interface that users call, in a large catalog with TLS and ACLs.
//!
//! `table` lists the cases. A case is a [`Probe`], which is a request and its right answer, and the places and methods
//! with which it is measured. Each such pair is a row. The code blocks, and enters the runtime only for loads.

mod catalog;
mod limit;
mod measurement;
mod session;
mod site;
mod table;

pub(crate) use self::limit::LimitServer;
pub(crate) use self::measurement::Measurement;
pub(crate) use self::site::WideSite;
use crate::record::Measure;
use crate::report::number;

/// The number of names that stay in every cache.
const FEW: usize = 10;
/// As many names as the catalog has.
const ALL: usize = usize::MAX;

/// The size of the data set.
#[derive(Debug, Clone, Copy, clap::Args)]
pub(crate) struct WideSize {
    /// Number of nodes, and of services, in the catalog of wide
    #[arg(long, default_value_t = 10_000, value_parser = clap::value_parser!(u32).range(200..=100_000))]
    names: u32,
    /// Number of keys in the tree that wide lists and deletes
    #[arg(long, default_value_t = 100_000, value_parser = clap::value_parser!(u32).range(1000..))]
    tree_keys: u32,
}

/// One line of the result.
pub(crate) struct WideRow {
    pub(crate) measure: Measure,
    probe: Probe,
    /// What Consul gets instead, if it has the feature.
    in_consul: Option<Probe>,
    place: Place,
    method: Method,
    /// Whether Knot or nginx also serves the answers.
    has_limit: bool,
}

/// A request and its right answer. Both texts may contain the placeholders of [`catalog::substitute`].
#[derive(Debug, Clone, Copy)]
struct Probe {
    interface: Interface,
    request: &'static str,
    /// The text that each record of the answer has once. DNS and xDS count their own records.
    record: &'static str,
    records: RecordCount,
}

/// A protocol, which determines the form of [`Probe::request`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Interface {
    /// A record type and a name without the domain. No records means that the name must not exist.
    DnsUdp,
    DnsTcp,
    /// A method, a target and a body, separated by spaces.
    Http,
    /// The same with the management token.
    Management,
    /// The same with the cookie of a login.
    Ui,
    /// The same at the port of Nacos.
    NacosHttp,
    /// A target that ends with `?` or `&`, which gets the index of the previous response.
    BlockingQuery,
    /// The fields of a `ServiceQueryRequest`.
    NacosQuery,
    /// The fields of a `SubscribeServiceRequest`. Each answer is a push.
    NacosSubscription,
    /// A name. Each answer is the first of a new stream.
    XdsRequest,
    /// A name. Each answer is the next of one stream.
    XdsSubscription,
    /// The arguments of the product's binary, which gets the management token.
    Command,
}

#[derive(Debug, Clone, Copy)]
enum RecordCount {
    Exactly(usize),
    AtLeast(usize),
    /// At least one for each name of the catalog.
    PerName,
}

/// The agent that gets the requests.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Place {
    Server,
    Agent,
}

/// How a row is measured. Changes are always written at the server.
#[derive(Debug, Clone, Copy)]
enum Method {
    /// The rate of many clients, which go through this many names in turn, after a first pass that fills caches.
    Rate(usize),
    /// The median time of one client, likewise but without that first pass.
    OneClient(usize),
    /// The median time from the acknowledgment of a change until an answer has it. The next change follows at once.
    JustChanged(Change),
    /// The same with a pause before each change.
    FirstChange(Change),
    /// The median time from sending a change until a waiting client has it.
    Pushed(Change),
    /// The longest time of another client's writes, while the request deletes the tree of keys. Measured once.
    HeldWrites,
}

/// A write that concerns the first of the names.
#[derive(Debug, Clone, Copy)]
enum Change {
    /// A new port, tag, metadata and check output for a passing instance.
    Instance,
    /// A new output for a critical check.
    FailingCheck,
    /// New metadata for a node.
    Node,
    /// A new value for this key.
    Value(&'static str),
    /// A new key next to the folders of the tree, in place of the previous one.
    NewKey,
}

impl WideSize {
    fn names(self) -> usize {
        self.names as usize
    }
}

impl WideRow {
    /// Returns all rows, in the order in which they must be measured.
    pub(crate) fn all(size: WideSize) -> Vec<Self> {
        let mut rows: Vec<Self> = Vec::new();
        for case in table::cases() {
            for (place, method) in case.rows {
                let method = method.within(size);
                let name = format!("{}, {}, {}", case.name, method.label(), place.label());
                // In a small catalog, several numbers of names become the same.
                if rows.iter().any(|row| row.measure.name == name) {
                    continue;
                }
                let is_rate = matches!(method, Method::Rate(_));
                let name = name.leak();
                rows.push(Self {
                    measure: if is_rate { Measure::higher(name, "requests/s") } else { Measure::lower(name, "ms") },
                    probe: case.probe,
                    in_consul: case.in_consul,
                    place,
                    method,
                    has_limit: case.has_limit && is_rate && place == Place::Server,
                });
            }
        }
        rows.sort_by_key(|row| row.method.position());
        rows
    }

    /// Returns how many of `rounds` this row can be measured in.
    pub(crate) fn rounds(&self, rounds: usize) -> usize {
        if matches!(self.method, Method::HeldWrites) { 1 } else { rounds }
    }
}

impl Method {
    fn within(self, size: WideSize) -> Self {
        match self {
            Self::Rate(names) => Self::Rate(names.min(size.names())),
            Self::OneClient(names) => Self::OneClient(names.min(size.names())),
            Self::JustChanged(_) | Self::FirstChange(_) | Self::Pushed(_) | Self::HeldWrites => self,
        }
    }

    /// Returns the place in the order of measurement. A rate leaves its names in the caches, where they cause work
    /// during later rows, and the deletion leaves no tree.
    fn position(self) -> usize {
        match self {
            Self::OneClient(_) | Self::JustChanged(_) | Self::FirstChange(_) | Self::Pushed(_) => 0,
            Self::Rate(names) => names,
            Self::HeldWrites => usize::MAX,
        }
    }

    /// Returns the number of different requests.
    fn names(self) -> usize {
        match self {
            Self::Rate(names) | Self::OneClient(names) => names,
            Self::JustChanged(_) | Self::FirstChange(_) | Self::Pushed(_) | Self::HeldWrites => 1,
        }
    }

    fn label(self) -> String {
        match self {
            Self::Rate(FEW) => format!("{FEW} names"),
            Self::Rate(names) => format!("{} names", number(names as f64)),
            Self::OneClient(FEW) => "one client".to_owned(),
            Self::OneClient(names) => format!("one client, {} names", number(names as f64)),
            Self::JustChanged(_) => "changes in a row".to_owned(),
            Self::FirstChange(_) => "change after a pause".to_owned(),
            Self::Pushed(_) => "change pushed".to_owned(),
            Self::HeldWrites => "longest other write".to_owned(),
        }
    }
}

impl Place {
    fn label(self) -> &'static str {
        match self {
            Self::Server => "server",
            Self::Agent => "agent",
        }
    }
}
