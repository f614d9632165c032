//! The data set, its names and its changes.
//!
//! There are as many nodes as services. Service N has an instance on node N and on each of the next two. One more
//! service is critical on a hundred nodes, and a tree of keys has a hundred folders.

use std::net::SocketAddr;
use std::ops::Range;

use anyhow::Result;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use serde_json::{Value, json};

use super::{Change, WideSize};
use crate::dataset::{self, registration_on};
use crate::wire::{TOKEN, request};

/// Number of instances of each service, and so of each node.
pub(super) const INSTANCES: usize = 3;
/// Number of critical checks.
pub(super) const FAILING: usize = 100;
pub(super) const RACK_NODES: usize = 100;
pub(super) const FOLDERS: usize = 100;
/// Number of services in the other datacenter, unless the local one has fewer.
pub(super) const REMOTE_NAMES: usize = 1100;
/// The key in which Nacos finds the configuration `bench`.
pub(super) const NACOS_CONFIGURATION: &str = "nacos/public/DEFAULT_GROUP/bench";

const LOCAL_PREFIX: &str = "web-";
const REMOTE_PREFIX: &str = "web-remote-";
/// The port of the first instance of each service. The others have the next ones.
const FIRST_PORT: u16 = 8080;
/// The most operations that both products accept in a transaction.
const OPERATIONS_MAX: usize = 128;

/// The number of a change. An answer that has the change contains its text or its port.
#[derive(Debug, Clone, Copy)]
pub(super) struct Revision(pub(super) u32);

impl Revision {
    pub(super) fn text(self) -> String {
        format!("rev-{:07}", self.0)
    }

    pub(super) fn port(self) -> u16 {
        30_000 + (self.0 % 30_000) as u16
    }
}

impl Change {
    /// Returns the write that makes this change.
    pub(super) fn request(self, revision: Revision) -> Bytes {
        let text = revision.text();
        let mut body = match self {
            Self::Instance => {
                let mut instance = registration_on(0, &service(LOCAL_PREFIX, 0), 0, revision.port());
                instance["Service"]["Tags"] = json!(["primary", text]);
                instance["Service"]["Meta"]["revision"] = json!(text);
                instance
            }
            Self::FailingCheck => failing_instance(0),
            Self::Node => {
                let mut node = node(0);
                node["NodeMeta"] = json!({"rack": "0", "revision": text});
                return request("PUT", "/v1/catalog/register", &node.to_string());
            }
            Self::Value(key) => return request("PUT", &format!("/v1/kv/{key}"), &text),
            Self::NewKey => {
                let previous = json!({"KV": {"Verb": "delete-tree", "Key": "bench/tree/rev-"}});
                return transaction([previous, set_key(&format!("bench/tree/{text}"))]);
            }
        };
        body["Check"]["Output"] = json!(text);
        body["SkipNodeUpdate"] = json!(true);
        request("PUT", "/v1/catalog/register", &body.to_string())
    }
}

/// Replaces the placeholders in the text of a probe with the names that have this number.
pub(super) fn substitute(text: &str, number: usize, size: WideSize, session: &str) -> String {
    let value = |placeholder| match placeholder {
        "{number}" => number.to_string(),
        "{service}" => service(LOCAL_PREFIX, number),
        "{remote}" => service(REMOTE_PREFIX, number),
        "{node}" => node(number)["Node"].as_str().unwrap_or_default().to_owned(),
        "{reverse}" => {
            let node = node(number);
            let octets: Vec<_> = node["Address"].as_str().unwrap_or_default().rsplit('.').collect();
            format!("{}.in-addr.arpa.", octets.join("."))
        }
        "{key}" => key(number % size.tree_keys as usize),
        "{session}" => session.to_owned(),
        _ => TOKEN.to_owned(),
    };
    let mut text = text.to_owned();
    for placeholder in ["{number}", "{service}", "{remote}", "{node}", "{reverse}", "{key}", "{session}", "{token}"] {
        if text.contains(placeholder) {
            text = text.replace(placeholder, &value(placeholder));
        }
    }
    text
}

/// Writes the data of the local datacenter.
pub(super) async fn load_local(server: SocketAddr, size: WideSize) -> Result<()> {
    let names = size.names();
    load_services(server, LOCAL_PREFIX, names).await?;
    load(server, FAILING, move |number| set_instance(failing_instance(number * (names / FAILING)))).await?;
    load(server, size.tree_keys as usize, |number| [set_key(&key(number))]).await?;
    load(server, 1, |_| [set_key(NACOS_CONFIGURATION)]).await
}

/// Writes the data of the other datacenter.
pub(super) async fn load_remote(server: SocketAddr, size: WideSize) -> Result<()> {
    load_services(server, REMOTE_PREFIX, size.names().min(REMOTE_NAMES)).await
}

async fn load_services(server: SocketAddr, prefix: &'static str, names: usize) -> Result<()> {
    let set_node = |number| {
        let mut node = node(number);
        node["Meta"] = json!({"rack": (number / RACK_NODES).to_string()});
        [json!({"Node": {"Verb": "set", "Node": node}})]
    };
    load(server, names, set_node).await?;

    let instance = move |number: usize| {
        let position = number % INSTANCES;
        let node = (number / INSTANCES + position) % names;
        set_instance(registration_on(
            node,
            &service(prefix, number / INSTANCES),
            position,
            FIRST_PORT + position as u16,
        ))
    };
    load(server, names * INSTANCES, instance).await
}

/// Sends the operations for each number below `count`, in full transactions.
async fn load<const N: usize>(
    server: SocketAddr,
    count: usize,
    operations: impl Fn(usize) -> [Value; N] + Copy + Send + 'static,
) -> Result<()> {
    let step = OPERATIONS_MAX / N;
    let numbers = move |batch: usize| -> Range<usize> { batch * step..count.min((batch + 1) * step) };
    let write = move |batch| transaction(numbers(batch).flat_map(operations));
    dataset::send_all(server, 0..count.div_ceil(step), write).await.map(drop)
}

fn transaction(operations: impl IntoIterator<Item = Value>) -> Bytes {
    request("PUT", "/v1/txn", &Value::from_iter(operations).to_string())
}

/// Returns the operations that have the effect of a registration on an existing node.
fn set_instance(mut registration: Value) -> [Value; 2] {
    registration["Check"]["Node"] = registration["Node"].clone();
    // Consul authorizes the check by this name.
    registration["Check"]["ServiceName"] = registration["Service"]["Service"].clone();
    [
        json!({"Service": {"Verb": "set", "Node": registration["Node"], "Service": registration["Service"]}}),
        json!({"Check": {"Verb": "set", "Check": registration["Check"]}}),
    ]
}

fn set_key(key: &str) -> Value {
    json!({"KV": {"Verb": "set", "Key": key, "Value": STANDARD.encode(Revision(0).text())}})
}

fn failing_instance(node: usize) -> Value {
    let mut instance = registration_on(node, "web-failing", node, FIRST_PORT);
    instance["Service"]["Tags"] = json!([]);
    instance["Check"]["Status"] = json!("critical");
    instance["Check"]["Output"] = json!("connection refused");
    instance
}

/// Returns the name and the address of a node.
fn node(number: usize) -> Value {
    let registration = registration_on(number, "", 0, 0);
    json!({"Node": registration["Node"], "Address": registration["Address"]})
}

fn service(prefix: &str, number: usize) -> String {
    format!("{prefix}{number:05}")
}

fn key(number: usize) -> String {
    format!("bench/tree/{:03}/{number:06}", number % FOLDERS)
}
