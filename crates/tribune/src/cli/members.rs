//! `tribune members`: lists the members of a gossip pool.

use std::process::ExitCode;

use anyhow::Context;
use regex::Regex;
use tribune_agent::membership::{ALONE_TAG, REFUSED_TAG};
use tribune_client::agent::{self, MemberBody};
use tribune_gossip::MemberStatus;

use super::connection::ConnectionArguments;
use super::output::{CommandResult, OutputFormat, align_columns, row, succeed_with, succeed_with_json};

/// Exit code if no member matches.
const NO_MATCH: u8 = 2;

/// Lists the members of a datacenter.
#[derive(Debug, clap::Args)]
pub(super) struct MembersArguments {
    /// Shows all tags.
    #[arg(long)]
    detailed: bool,
    /// Lists only members whose status matches this regular expression.
    #[arg(long, default_value = ".*", value_name = "REGEX")]
    status: String,
    /// Lists only members that match this filter expression.
    #[arg(long, value_name = "EXPRESSION")]
    filter: Option<String>,
    /// Network segment. Only the default segment exists.
    #[arg(long, hide = true, value_parser = parse_segment)]
    segment: Option<()>,
    /// Lists the servers of all datacenters instead.
    #[arg(long)]
    wan: bool,
    #[command(flatten)]
    format: OutputFormat,
    #[command(flatten)]
    connection: ConnectionArguments,
}

fn parse_segment(name: &str) -> Result<(), String> {
    match name {
        "" | "_all" => Ok(()),
        _ => Err("network segments are not supported: omit this flag".to_owned()),
    }
}

pub(super) fn run(arguments: &MembersArguments) -> CommandResult {
    let status = Regex::new(&arguments.status).context("Failed to compile status regexp")?;
    let mut query = if arguments.wan { agent::members().wan() } else { agent::members() };
    if let Some(expression) = &arguments.filter {
        query = query.filter(expression);
    }
    let mut members = arguments.connection.query("Error retrieving members", query)?;
    if arguments.wan && arguments.filter.is_none() && members.iter().all(|member| member.tags.contains_key(ALONE_TAG)) {
        eprintln!(
            "This agent is not part of a federation: query a server (-http-addr=IP:8500) that has a certificate \
             (ca_file, cert_file, key_file)."
        );
    }

    if members.is_empty() {
        super::connection::suggest_sudo();
    }
    members.retain(|member| status.is_match(status_name(member)));
    if arguments.format.is_json() {
        return succeed_with_json(&members)
            .map(|code| if members.is_empty() { ExitCode::from(NO_MATCH) } else { code });
    }
    if members.is_empty() {
        return Ok(ExitCode::from(NO_MATCH));
    }
    let refusals = format_refusals(&members);
    succeed_with(format_members(members, arguments.detailed) + &refusals)
}

/// Describes each member that the queried agent cannot connect to.
fn format_refusals(members: &[MemberBody]) -> String {
    let refused = members.iter().map(|member| (&member.name, tag_value(member, REFUSED_TAG)));
    let refused = refused.filter(|(_, reason)| !reason.is_empty());
    refused.map(|(name, reason)| format!("\nThis agent has no connection to {name}: {reason}\n")).collect()
}

fn format_members(mut members: Vec<MemberBody>, detailed: bool) -> String {
    for member in &mut members {
        let segment = match (tag_value(member, "role"), tag_value(member, "segment")) {
            ("consul", _) => "<all>",
            (_, "") => "<default>",
            _ => continue,
        };
        member.tags.insert("segment".into(), segment.into());
    }

    members.sort_by(|a, b| (tag_value(a, "segment"), &a.name).cmp(&(tag_value(b, "segment"), &b.name)));
    let header = if detailed {
        row(["Node", "Address", "Status", "Tags"])
    } else {
        row(["Node", "Address", "Status", "Type", "Build", "Protocol", "DC", "Partition", "Segment"])
    };
    let rows = members.iter().map(if detailed { detailed_row } else { plain_row });
    align_columns(&std::iter::once(header).chain(rows).collect::<Vec<_>>())
}

fn plain_row(member: &MemberBody) -> Vec<String> {
    let kind = match tag_value(member, "role") {
        "node" => "client",
        "consul" => "server",
        _ => "unknown",
    };
    // Tribune members advertise their version, and Consul members their build.
    let build = match (tag_value(member, "tribune"), tag_value(member, "build")) {
        ("", "") => "< 0.3",
        ("", build) => build.split(':').next().unwrap_or(build),
        (tribune, _) => tribune,
    };
    row([
        &member.name,
        &format_address(member),
        status_name(member),
        kind,
        build,
        tag_value(member, "vsn"),
        tag_value(member, "dc"),
        "default",
        tag_value(member, "segment"),
    ])
}

fn detailed_row(member: &MemberBody) -> Vec<String> {
    let tags: Vec<String> = member.tags.iter().map(|(name, value)| format!("{name}={value}")).collect();
    row([&member.name, &format_address(member), status_name(member), &tags.join(",")])
}

fn tag_value<'a>(member: &'a MemberBody, name: &str) -> &'a str {
    member.tags.get(name).map_or("", String::as_str)
}

fn format_address(MemberBody { addr, port, .. }: &MemberBody) -> String {
    if addr.contains(':') { format!("[{addr}]:{port}") } else { format!("{addr}:{port}") }
}

fn status_name(member: &MemberBody) -> &'static str {
    MemberStatus::from_number(member.status).map_or("none", MemberStatus::as_str)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn member(name: &str, addr: &str, status: u8, tags: &[(&str, &str)]) -> MemberBody {
        let tags = tags.iter().map(|&(name, value)| (name.into(), value.into())).collect();
        MemberBody { name: name.into(), addr: addr.into(), port: 8301, status, tags, ..MemberBody::default() }
    }

    fn three() -> Vec<MemberBody> {
        vec![
            member("beta", "::1", 4, &[("role", "node"), ("build", "1.8.7:abc"), ("vsn", "2"), ("dc", "dc1")]),
            member("odd", "10.0.0.9", 0, &[]),
            member(
                "alpha",
                "127.0.0.1",
                1,
                &[
                    ("role", "consul"),
                    ("build", "1.8.7:"),
                    ("tribune", "0.1.0"),
                    ("vsn", "2"),
                    ("dc", "dc1"),
                    ("segment", ""),
                ],
            ),
        ]
    }

    #[test]
    fn servers_come_first() {
        let expected = "\
Node   Address         Status  Type     Build  Protocol  DC   Partition  Segment
alpha  127.0.0.1:8301  alive   server   0.1.0  2         dc1  default    <all>
beta   [::1]:8301      failed  client   1.8.7  2         dc1  default    <default>
odd    10.0.0.9:8301   none    unknown  < 0.3                 default    <default>
";
        assert_eq!(format_members(three(), false), expected);
    }

    #[test]
    fn refused_members_are_listed_with_the_reason() {
        assert_eq!(format_refusals(&three()), "");
        let refused = member("gamma", "10.0.0.1", 1, &[(REFUSED_TAG, "its certificate is not accepted")]);
        let expected = "\nThis agent has no connection to gamma: its certificate is not accepted\n";
        assert_eq!(format_refusals(&[refused]), expected);
    }

    #[test]
    fn details_are_sorted_tags() {
        let expected = "\
Node   Address         Status  Tags
alpha  127.0.0.1:8301  alive   build=1.8.7:,dc=dc1,role=consul,segment=<all>,tribune=0.1.0,vsn=2
";
        assert_eq!(format_members(three().split_off(2), true), expected);
    }
}
