//! A client of one agent's HTTP API, DNS server and CLI, with the checks that several tests share.

use std::net::SocketAddr;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use hickory_proto::op::{Message, ResponseCode};
use hickory_proto::rr::rdata::SRV;
use hickory_proto::rr::rdata::opt::{EdnsCode, EdnsOption};
use hickory_proto::rr::{RData, RecordType};
use serde_json::{Value, json};

use crate::{DnsProbe, Program, Request, Response, TestCluster};

/// The header that lists unreachable datacenters.
pub const UNREACHABLE: &str = "x-tribune-unreachable";
/// The error for a datacenter that is known but unreachable.
pub const NO_SERVER: &str = "Remote DC has no server currently reachable";
/// The rules of a token that can discover all services.
pub const READ_ALL: &str = r#"service_prefix "" { policy = "read" } node_prefix "" { policy = "read" }"#;
/// The query parameters of a default, a stale and a cached read.
pub const READ_MODES: [&str; 3] = ["", "&stale", "&cached"];

/// The EDNS option and the codes of Extended DNS Errors (RFC 8914).
const EXTENDED_ERROR: u16 = 15;
const STALE_ANSWER: u16 = 3;
const NO_REACHABLE_AUTHORITY: u16 = 22;
/// The exit code of `tribune status` when it finds a problem.
const EXIT_UNHEALTHY: i32 = 2;

/// The addresses of an agent, which stay valid across restarts, and the token to send.
#[derive(Debug, Clone)]
pub struct Agent {
    /// The address of the HTTP API.
    pub http: SocketAddr,
    name: String,
    dns: DnsProbe,
    token: Option<String>,
}

/// An ACL token.
pub struct Token {
    /// The secret ID.
    pub secret: String,
    /// The accessor ID.
    pub accessor: String,
    /// The path at which it is read and deleted.
    pub path: String,
}

impl Token {
    /// Returns the token in the response to its creation.
    pub fn created(token: &Value) -> Result<Self> {
        let field = |name: &str| token[name].as_str().with_context(|| format!("no {name} in {token}"));
        let accessor = field("AccessorID")?.to_owned();
        Ok(Self { secret: field("SecretID")?.to_owned(), path: format!("/v1/acl/token/{accessor}"), accessor })
    }
}

impl Agent {
    /// Returns a client of the node with this number, which sends no token.
    pub fn new(cluster: &TestCluster, number: usize) -> Self {
        let dns = DnsProbe::new(cluster.node(number).dns());
        Self { http: cluster.http(number), name: cluster.name(number), dns, token: None }
    }

    /// Returns a client of an agent that is not part of a test cluster.
    pub fn at(name: &str, http: SocketAddr, dns: SocketAddr, token: Option<String>) -> Self {
        Self { http, name: name.to_owned(), dns: DnsProbe::new(dns), token }
    }

    /// Returns a client that sends this token over HTTP instead of relying on the agent's default token.
    pub fn using(&self, token: &Token) -> Self {
        self.with_secret(&token.secret)
    }

    /// Like `using`, for a token of which only the secret is known.
    pub fn with_secret(&self, secret: &str) -> Self {
        Self { token: Some(secret.to_owned()), ..self.clone() }
    }

    /// Sends a request with a JSON body, or with none for null.
    pub fn send(&self, method: &str, target: &str, body: &Value) -> Result<Response> {
        let mut request = Request::new(method, target);
        if !body.is_null() {
            request = request.body(body.to_string());
        }
        if let Some(token) = &self.token {
            request = request.header("X-Consul-Token", token);
        }
        request.send(self.http).with_context(|| format!("{}: {method} {target}", self.name))
    }

    /// Sends a request that must return 200.
    pub fn ok(&self, method: &str, target: &str, body: &Value) -> Result<Response> {
        let response = self.send(method, target, body)?;
        ensure!(response.status == 200, "{}: {method} {target}: {} {}", self.name, response.status, response.text());
        Ok(response)
    }

    /// Sends a GET that must return 200.
    pub fn get(&self, target: &str) -> Result<Response> {
        self.ok("GET", target, &Value::Null)
    }

    /// Checks that a request without a body fails with this status and text.
    pub fn fails(&self, method: &str, target: &str, status: u16, text: &str) -> Result<()> {
        let response = self.send(method, target, &Value::Null)?;
        let found = response.status;
        let body = response.text();
        ensure!(found == status && body.contains(text), "{}: {method} {target}: {found} {body}", self.name);
        Ok(())
    }

    /// Checks that a health read or a prepared query returns the nodes with these addresses, in this order.
    pub fn finds(&self, target: &str, expected: &[&str]) -> Result<Response> {
        let response = self.get(target)?;
        let found = node_addresses(&response)?;
        ensure!(found == expected, "{}: {target} returned {found:?} instead of {expected:?}", self.name);
        Ok(response)
    }

    /// Like `finds`, in each of the `READ_MODES`. The target must have a query string.
    pub fn finds_in_all_modes(&self, target: &str, expected: &[&str]) -> Result<()> {
        for mode in READ_MODES {
            self.finds(&format!("{target}{mode}"), expected)?;
        }
        Ok(())
    }

    /// Checks that a plain `?dc=` read succeeds.
    pub fn reaches(&self, datacenter: &str) -> Result<()> {
        self.get(&format!("/v1/catalog/services?dc={datacenter}")).map(drop)
    }

    /// Checks that the agent knows exactly these datacenters, given in alphabetical order.
    pub fn lists(&self, expected: &[&str]) -> Result<()> {
        let mut names: Vec<String> = serde_json::from_value(self.get("/v1/catalog/datacenters")?.json()?)?;
        names.sort();
        ensure!(names == expected, "{} lists {names:?} instead of {expected:?}", self.name);
        Ok(())
    }

    /// Returns a datacenter's row of the federation status.
    pub fn row(&self, datacenter: &str) -> Result<Value> {
        let status = self.get("/v1/tribune/datacenters")?.json()?;
        let row = status["Datacenters"].as_array().into_iter().flatten().find(|row| row["Name"] == datacenter);
        row.cloned().with_context(|| format!("{} has no row for {datacenter}: {status}", self.name))
    }

    /// Checks one field of a datacenter's row.
    pub fn shows(&self, datacenter: &str, field: &str, expected: &str) -> Result<()> {
        let row = self.row(datacenter)?;
        ensure!(row[field] == expected, "{}: {field} is not {expected:?} in {row}", self.name);
        Ok(())
    }

    /// Registers a passing instance on a node of its own.
    pub fn register(&self, service: &str, address: &str) -> Result<()> {
        self.set_health(service, address, "passing")
    }

    /// Registers an instance on a node of its own, with a check that has this status.
    pub fn set_health(&self, service: &str, address: &str, status: &str) -> Result<()> {
        let body = json!({
            "Node": node_name(service, address), "Address": address,
            "Service": {"ID": service, "Service": service, "Port": 80},
            "Check": {"CheckID": service, "Name": service, "ServiceID": service, "Status": status},
        });
        self.ok("PUT", "/v1/catalog/register", &body).map(drop)
    }

    /// Removes an instance with its node.
    pub fn deregister(&self, service: &str, address: &str) -> Result<()> {
        self.ok("PUT", "/v1/catalog/deregister", &json!({"Node": node_name(service, address)})).map(drop)
    }

    /// Creates a prepared query for the service of the same name.
    pub fn create_query(&self, service: &str, failover: &Value) -> Result<()> {
        let query = json!({"Name": service, "Service": {"Service": service, "Failover": failover}});
        self.ok("POST", "/v1/query", &query).map(drop)
    }

    /// Creates a policy and a global token that has it.
    pub fn create_token(&self, policy: &str, rules: &str) -> Result<Token> {
        self.ok("PUT", "/v1/acl/policy", &json!({"Name": policy, "Rules": rules}))?;
        Token::created(&self.ok("PUT", "/v1/acl/token", &json!({"Policies": [{"Name": policy}]}))?.json()?)
    }

    /// Checks that a token is valid.
    pub fn accepts(&self, token: &Token) -> Result<()> {
        self.using(token).get("/v1/acl/token/self").map(drop)
    }

    /// Checks that a token is unknown.
    pub fn rejects(&self, token: &Token) -> Result<()> {
        self.using(token).fails("GET", "/v1/acl/token/self", 403, "ACL not found")
    }

    /// Checks that a name below `consul.` resolves to these sorted addresses, without a mark.
    pub fn resolves(&self, name: &str, expected: &[&str]) -> Result<()> {
        self.check_dns(name, ResponseCode::NoError, None, expected)
    }

    /// Like `resolves`, for an answer that is marked as stale.
    pub fn resolves_stale(&self, name: &str, expected: &[&str]) -> Result<()> {
        self.check_dns(name, ResponseCode::NoError, Some(STALE_ANSWER), expected)
    }

    /// Checks for SERVFAIL with the error that blames an unreachable datacenter.
    pub fn cannot_resolve(&self, name: &str) -> Result<()> {
        self.check_dns(name, ResponseCode::ServFail, Some(NO_REACHABLE_AUTHORITY), &[])
    }

    /// Checks for these sorted addresses or SERVFAIL, whatever the marks.
    pub fn resolves_or_fails(&self, name: &str, expected: &[&str]) -> Result<()> {
        let response = self.query(name, RecordType::A)?;
        let code = response.metadata.response_code;
        let found = a_records(&response);
        ensure!(
            code == ResponseCode::ServFail || found == expected,
            "{}: {name} returned {code:?} {found:?}",
            self.name
        );
        Ok(())
    }

    /// Checks for NXDOMAIN.
    pub fn denies_name(&self, name: &str) -> Result<()> {
        self.check_dns(name, ResponseCode::NXDomain, None, &[])
    }

    /// Returns the sorted addresses of a name, whatever the response code and marks.
    pub fn addresses(&self, name: &str) -> Result<Vec<String>> {
        Ok(a_records(&self.query(name, RecordType::A)?))
    }

    /// Returns the SRV records of a name.
    pub fn srv_records(&self, name: &str) -> Result<Vec<SRV>> {
        let records = self.query(name, RecordType::SRV)?.answers.into_iter();
        Ok(records.filter_map(|record| if let RData::SRV(srv) = record.data { Some(srv) } else { None }).collect())
    }

    /// Returns the response for a name below `consul.`.
    pub fn query(&self, name: &str, record_type: RecordType) -> Result<Message> {
        self.dns.query(&format!("{name}.consul."), record_type).with_context(|| format!("{}: {name}", self.name))
    }

    fn check_dns(&self, name: &str, code: ResponseCode, error: Option<u16>, addresses: &[&str]) -> Result<()> {
        let response = self.query(name, RecordType::A)?;
        let found = (response.metadata.response_code, extended_error(&response), a_records(&response));
        let expected = (code, error, addresses.iter().map(ToString::to_string).collect::<Vec<_>>());
        ensure!(found == expected, "{}: {name} returned {found:?} instead of {expected:?}", self.name);
        Ok(())
    }

    /// Runs the CLI with these space-separated arguments. Returns the exit code and the output without line breaks.
    pub fn try_run(&self, arguments: &str) -> Result<(Option<i32>, String)> {
        let mut command = Command::new(Program::Tribune.path()?);
        command.envs(self.token.iter().map(|token| ("CONSUL_HTTP_TOKEN", token)));
        let output = command.args(arguments.split(' ')).env("CONSUL_HTTP_ADDR", self.http.to_string()).output()?;
        let text = String::from_utf8([output.stdout, output.stderr].concat())?;
        Ok((output.status.code(), text.split_whitespace().collect::<Vec<_>>().join(" ")))
    }

    /// Runs a command that must succeed. `status` succeeds only if it finds no problem.
    pub fn run(&self, arguments: &str) -> Result<String> {
        let (code, text) = self.try_run(arguments)?;
        ensure!(code == Some(0), "{}: `tribune {arguments}` exited with {code:?}: {text}", self.name);
        Ok(text)
    }

    /// Runs `tribune federation primary`, which must leave a datacenter pending.
    pub fn promote_partly(&self, arguments: &str) -> Result<String> {
        let (code, text) = self.try_run(&format!("federation primary {arguments}"))?;
        ensure!(code == Some(2) && text.contains("pending"), "{}: exited with {code:?}: {text}", self.name);
        Ok(text)
    }

    /// Checks that `tribune status` finds a problem and prints all these texts.
    pub fn reports(&self, texts: &[&str]) -> Result<()> {
        let (code, text) = self.try_run("status")?;
        ensure!(code == Some(EXIT_UNHEALTHY), "{}: `tribune status` exited with {code:?}: {text}", self.name);
        contains(&text, texts)
    }
}

/// Checks that a text contains all these parts.
pub fn contains(text: &str, parts: &[&str]) -> Result<()> {
    for part in parts {
        ensure!(text.contains(part), "{part:?} is missing from: {text}");
    }
    Ok(())
}

/// Checks a header's value. `None` requires that the header is absent.
pub fn has_header(response: &Response, name: &str, expected: Option<&str>) -> Result<()> {
    ensure!(response.header(name) == expected, "{name} is not {expected:?} in {:?}", response.headers);
    Ok(())
}

/// Checks that a response is marked with its age.
pub fn has_age(response: &Response) -> Result<()> {
    ensure!(response.header("age").is_some(), "no Age in {:?}", response.headers);
    Ok(())
}

/// Returns the index of a response.
pub fn index_of(response: &Response) -> Result<u64> {
    Ok(response.header("x-consul-index").context("response has no index")?.parse()?)
}

/// Returns the node addresses in the response to a health read or a prepared query.
pub fn node_addresses(response: &Response) -> Result<Vec<String>> {
    let body = response.json()?;
    let entries = body.get("Nodes").unwrap_or(&body).as_array().into_iter().flatten();
    entries.map(|entry| Ok(entry["Node"]["Address"].as_str().context("node has no address")?.to_owned())).collect()
}

fn node_name(service: &str, address: &str) -> String {
    format!("{service}-{}", address.replace('.', "-"))
}

/// Returns the sorted addresses in a response.
pub fn a_records(response: &Message) -> Vec<String> {
    let records = response.answers.iter().filter(|record| matches!(record.data, RData::A(_)));
    let mut addresses: Vec<_> = records.map(|record| record.data.to_string()).collect();
    addresses.sort();
    addresses
}

/// Returns the code of a response's Extended DNS Error.
pub fn extended_error(response: &Message) -> Option<u16> {
    match response.edns.as_ref()?.option(EdnsCode::from(EXTENDED_ERROR))? {
        EdnsOption::Unknown(_, data) => data.first_chunk().copied().map(u16::from_be_bytes),
        _ => None,
    }
}
