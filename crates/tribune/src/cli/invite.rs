//! `tribune invite`: creates, lists and revokes invitations. `tribune join` redeems them.

use std::process::ExitCode;

use anyhow::{bail, ensure};
use serde_json::json;
use tribune_client::acl::OriginBody;
use tribune_client::invitation::{self, EnrolledHostBody, InvitationBody, InvitationRequestBody};
use tribune_core::acl::InvitationStatus;

use super::connection::ConnectionArguments;
use super::output::{CommandResult, OutputFormat, format_table, row};

/// Prints an invitation with which a server, a client or a datacenter joins.
///
/// The invitation is one line that contains a secret, and it is shown only once.
#[derive(Debug, clap::Args)]
#[command(args_conflicts_with_subcommands = true)]
pub(super) struct InviteArguments {
    #[command(subcommand)]
    command: Option<InviteCommand>,
    /// Invites servers to this datacenter. They receive the private key of its CA.
    #[arg(long)]
    server: bool,
    /// Invites client agents to this datacenter.
    #[arg(long)]
    client: bool,
    /// Invites a datacenter with this name to the federation. Run this in the primary datacenter.
    #[arg(long, value_name = "NAME")]
    datacenter: Option<String>,
    /// Restricts the invited datacenter, so that it can read only the services that are exported to it.
    #[arg(long)]
    restricted: bool,
    /// Lets the new host replace the host with this node name, which loses its token and its service instances. End the
    /// name with `*` to match a prefix.
    #[arg(long, value_name = "NODE")]
    replace: Option<String>,
    /// Number of hosts that may use the invitation. An invitation for a datacenter always has one use.
    #[arg(long, value_name = "NUMBER", default_value_t = 1)]
    uses: u32,
    /// Time after which the invitation expires, from 1s to 8760h.
    #[arg(long, value_name = "DURATION", default_value = "24h", value_parser = super::flag::parse_duration_with_days)]
    ttl: tribune_api::GoDuration,
    /// Address at which the new host reaches the servers, instead of those that they advertise. May be repeated.
    #[arg(long, value_name = "HOST:PORT")]
    address: Vec<String>,
    #[command(flatten)]
    format: OutputFormat,
    #[command(flatten)]
    connection: ConnectionArguments,
}

#[derive(Debug, clap::Subcommand)]
enum InviteCommand {
    /// Lists the invitations of this datacenter, without their secrets.
    List(InviteListArguments),
    /// Lists the hosts that `init` or `join` has set up, with their node names and the invitations that they have used.
    Hosts(InviteListArguments),
    /// Revokes an invitation. The hosts that have already used it stay members.
    Revoke(InviteRevokeArguments),
}

#[derive(Debug, clap::Args)]
struct InviteListArguments {
    #[command(flatten)]
    format: OutputFormat,
    #[command(flatten)]
    connection: ConnectionArguments,
}

#[derive(Debug, clap::Args)]
struct InviteRevokeArguments {
    /// ID of the invitation.
    #[arg(value_name = "ID")]
    id: String,
    #[command(flatten)]
    format: OutputFormat,
    #[command(flatten)]
    connection: ConnectionArguments,
}

pub(super) fn run(arguments: &InviteArguments) -> CommandResult {
    match &arguments.command {
        None => create(arguments),
        Some(InviteCommand::List(arguments)) => list(arguments),
        Some(InviteCommand::Hosts(arguments)) => list_hosts(arguments),
        Some(InviteCommand::Revoke(arguments)) => revoke(arguments),
    }
}

fn create(arguments: &InviteArguments) -> CommandResult {
    let request = arguments.to_request()?;
    let connection = &arguments.connection;
    let created =
        connection.send("Error creating invitation", async |client| client.create_invitation(&request).await)?;
    let mut result = serde_json::to_value(&created)?;
    result["Changed"] = true.into();
    arguments.format.write(&result, |_| format!("{}\n", created.code))?;
    // Only an agent in front of Consul has this route, and the invitation is valid whatever the answer.
    let is_migrating = connection.query("", tribune_client::takeover::route()).is_ok_and(|route| !route.finished);
    eprint!("{}", next_steps(&created, if is_migrating { " -from-consul" } else { "" }));
    Ok(ExitCode::SUCCESS)
}

fn list(arguments: &InviteListArguments) -> CommandResult {
    let connection = &arguments.connection;
    let invitations = connection.query("Error listing invitations", invitation::list())?;
    if invitations.is_empty() && !arguments.format.is_json() {
        eprintln!("No invitations found. To create one: tribune invite -client");
        return Ok(ExitCode::SUCCESS);
    }
    arguments.format.print(&invitations, |invitations| format_invitations(invitations))
}

fn list_hosts(arguments: &InviteListArguments) -> CommandResult {
    let hosts = arguments.connection.query("Error listing hosts", invitation::hosts())?;
    arguments.format.print(&hosts, |hosts| format_hosts(hosts))
}

fn revoke(arguments: &InviteRevokeArguments) -> CommandResult {
    let id = &arguments.id;
    // Not even a part of an invitation may reach a URL or an error message.
    ensure!(tribune_core::acl::AclId::new(id).is_ok(), "Specify the ID of the invitation: see tribune invite list");
    let connection = &arguments.connection;
    let mut was_revoked = false;
    if arguments.format.is_json() {
        let invitations = connection.query("Error listing invitations", invitation::list())?;
        was_revoked = invitations.iter().any(|it| it.id == *id && it.status == InvitationStatus::Revoked.as_str());
    }
    connection.send("Error revoking invitation", async |client| client.revoke_invitation(id).await)?;
    let result = json!({"Changed": !was_revoked, "ID": id});
    arguments
        .format
        .print(&result, |_| format!("Revoked invitation {id}. The hosts that have already used it stay members.\n"))
}

impl InviteArguments {
    fn to_request(&self) -> anyhow::Result<InvitationRequestBody> {
        let role = match (self.server, self.client, self.datacenter.is_some()) {
            (true, false, false) => "server",
            (false, true, false) => "client",
            (false, false, true) => "datacenter",
            _ => {
                bail!("Specify exactly one of -server, -client and -datacenter=NAME, or a command: list, hosts, revoke")
            }
        };
        ensure!(!self.restricted || self.datacenter.is_some(), "-restricted can only be used with -datacenter");
        Ok(InvitationRequestBody {
            role: role.to_owned(),
            datacenter: self.datacenter.clone().unwrap_or_default(),
            restricted: self.restricted,
            replace: self.replace.clone().unwrap_or_default(),
            max_uses: Some(self.uses),
            ttl: Some(self.ttl.to_string()),
            addresses: self.address.clone(),
        })
    }
}

/// Says where to redeem a new invitation, and how. `flags` are added to the command.
fn next_steps(created: &InvitationBody, flags: &str) -> String {
    let InvitationBody { id, role, datacenter, max_uses, expiration_time, .. } = created;
    let host = match (datacenter.is_empty(), *max_uses) {
        (false, _) => format!("the first server of {datacenter}"),
        (true, 1) => format!("the new {role}"),
        (true, uses) => format!("each of up to {uses} new {role}s"),
    };
    let wan = if datacenter.is_empty() { "" } else { " -wan" };
    format!(
        "The invitation is a secret, is shown only once, and expires at {expiration_time}.\n\
         Save it to a file on {host}, and run there as root:\n  \
         tribune join{wan}{flags} -invite-file=FILE\n\
         To revoke it: tribune invite revoke {id}\n"
    )
}

fn format_hosts(hosts: &[EnrolledHostBody]) -> String {
    let rows = hosts.iter().map(|host| {
        let role = if host.server { "server" } else { "client" };
        let status = if host.absent { "absent" } else { "present" };
        row([host.node.as_str(), role, status, &host.address, &host.create_time, &host.invitation])
    });
    format_table(&["Node", "Role", "Status", "Address", "Enrolled", "Invitation"], rows)
}

fn format_invitations(invitations: &[InvitationBody]) -> String {
    let rows = invitations.iter().map(|invitation| {
        let restricted = if invitation.restricted { "restricted " } else { "" };
        let replacing = if invitation.replace.is_empty() { "" } else { "replacing " };
        let role =
            format!("{restricted}{} {}{replacing}{}", invitation.role, invitation.datacenter, invitation.replace);
        let uses = format!("{}/{}", invitation.uses, invitation.max_uses);
        let InvitationBody { id, status, expiration_time, last_user, .. } = invitation;
        let maker = OriginBody::describe(invitation.origin.as_ref());
        row([id.as_str(), role.trim_end(), status, &uses, expiration_time, last_user, &maker])
    });
    format_table(&["ID", "Role", "Status", "Uses", "Expires", "Last used by", "Made by"], rows)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn example(role: &str, datacenter: &str, max_uses: u32) -> InvitationBody {
        InvitationBody {
            id: "id".to_owned(),
            role: role.to_owned(),
            datacenter: datacenter.to_owned(),
            status: "open".to_owned(),
            max_uses,
            expiration_time: "2026-01-01T00:00:00Z".to_owned(),
            ..InvitationBody::default()
        }
    }

    #[test]
    fn the_advice_names_the_host_and_its_command() {
        for (created, host, command) in [
            (example("client", "", 1), "the new client", "join"),
            (example("server", "", 2), "each of up to 2 new servers", "join"),
            (example("datacenter", "dc2", 1), "the first server of dc2", "join -wan"),
        ] {
            let expected = format!("on {host}, and run there as root:\n  tribune {command} -invite-file=FILE\n");
            assert!(next_steps(&created, "").contains(&expected), "{}", next_steps(&created, ""));
        }
    }

    #[test]
    fn invitations_are_listed_in_aligned_columns() {
        let used = InvitationBody { uses: 1, last_user: "web-1".to_owned(), ..example("client", "", 10) };
        let origin = Some(OriginBody { maker: "ci".to_owned(), ..OriginBody::default() });
        let restricted = InvitationBody { restricted: true, origin, ..example("datacenter", "dc2", 1) };
        let expected = "\
ID  Role                       Status  Uses  Expires               Last used by  Made by
id  client                     open    1/10  2026-01-01T00:00:00Z  web-1         unknown
id  restricted datacenter dc2  open    0/1   2026-01-01T00:00:00Z  -             ci
";
        assert_eq!(format_invitations(&[used, restricted]), expected);
    }
}
