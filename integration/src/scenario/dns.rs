//! DNS steps. The answer is converted to JSON, so that it is matched like an HTTP response.
//!
//! ```text
//! DNS web.service.consul SRV
//! Transport: tcp
//! ----
//! NOERROR
//! {"Answer": ["@ 0 SRV 1 1 80 n1.node.dc1.consul."], "Additional": ["n1.node.dc1.consul. 0 A 10.0.0.1"]}
//! ```
//!
//! A question is sent over UDP with EDNS, unless `Transport` is `tcp` or `plain-udp`. `Client-Subnet: ADDRESS` adds
//! that EDNS option. The JSON has `Answer`, `Authority`, `Additional`, `Count` (of answers), `Truncated` and
//! `SubnetScope`. `@` stands for the name in the question.

use std::net::SocketAddr;

use anyhow::{Context, Result, bail};
use hickory_proto::op::Message;
use hickory_proto::rr::Record;
use hickory_proto::rr::rdata::opt::{EdnsCode, EdnsOption};
use serde_json::json;

use crate::dns::DnsProbe;
use crate::http::{Request, Response};

pub(super) const METHOD: &str = "DNS";
/// Response codes by their number.
const RESPONSE_CODES: [&str; 6] = ["NOERROR", "FORMERR", "SERVFAIL", "NXDOMAIN", "NOTIMP", "REFUSED"];
/// The labels after which a name can have a datacenter.
const KEYWORDS: [&str; 6] = ["service", "node", "query", "addr", "connect", "port"];

/// Returns the number of a response code.
pub(super) fn parse_response_code(name: &str) -> Option<u16> {
    RESPONSE_CODES.iter().position(|code| *code == name)?.try_into().ok()
}

/// Sends the question of a step. `datacenter` is inserted into a name that can have one and does not.
pub(super) fn send(request: &Request, server: SocketAddr, datacenter: Option<&str>) -> Result<Response> {
    let (name, record_type) = request.target.split_once(' ').context("a DNS step needs a name and a type")?;
    let name = qualified_name(name, datacenter);
    let record_type = record_type.parse()?;
    let option = request.headers.first().map(|(option, value)| (option.as_str(), value.as_str()));
    let probe = DnsProbe::new(server);
    let answer = match option {
        None => probe.query(&name, record_type),
        Some(("Transport", "tcp")) => probe.query_tcp(&name, record_type),
        Some(("Transport", "plain-udp")) => probe.query_without_edns(&name, record_type),
        Some(("Client-Subnet", address)) => probe.query_for_client(&name, record_type, address.parse()?),
        Some((option, value)) => bail!("unknown DNS option {option}: {value}"),
    };
    Ok(to_response(&answer?, &name))
}

fn qualified_name(name: &str, datacenter: Option<&str>) -> String {
    let is_local = |rest: &&str| rest.rsplit('.').next().is_some_and(|label| KEYWORDS.contains(&label));
    match name.strip_suffix(".consul").filter(is_local).zip(datacenter) {
        Some((rest, datacenter)) => format!("{rest}.{datacenter}.consul."),
        None => format!("{name}."),
    }
}

fn to_response(answer: &Message, question: &str) -> Response {
    let format_record = |record: &Record| {
        let owner = record.name.to_string();
        let owner = if owner.eq_ignore_ascii_case(question) { "@" } else { &owner };
        format!("{owner} {} {} {}", record.ttl, record.record_type(), record.data)
    };
    let section = |records: &[Record]| records.iter().map(format_record).collect::<Vec<_>>();
    let scope = match answer.edns.as_ref().and_then(|edns| edns.option(EdnsCode::Subnet)) {
        Some(EdnsOption::Subnet(subnet)) => Some(subnet.scope_prefix()),
        _ => None,
    };
    let body = json!({
        "Answer": section(&answer.answers), "Authority": section(&answer.authorities),
        "Additional": section(&answer.additionals), "Count": answer.answers.len(),
        "Truncated": answer.metadata.truncation, "SubnetScope": scope,
    });
    let headers = vec![("Content-Type".to_owned(), "application/json".to_owned())];
    Response { status: answer.metadata.response_code.into(), headers, body: body.to_string().into_bytes() }
}
