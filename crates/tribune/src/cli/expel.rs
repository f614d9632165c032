//! `tribune expel`: locks an enrolled host out. The servers do the work, so it can be interrupted and repeated.

mod key_rotation;

use tribune_client::agent;
use tribune_client::invitation::ExpulsionBody;

use super::backup::SAVE_ADVICE;
use super::connection::{ConnectionArguments, block_on};
use super::output::{CommandResult, print, request_failed, succeed_with};
use super::tls::rotation::wait_for_ca;

/// Locks out a host that joined with an invitation, and frees its name. A server is also removed from Raft, and the CA
/// is rotated. To see the progress, send the command to the agent of another host.
#[derive(Debug, clap::Args)]
pub(super) struct ExpelArguments {
    /// Name of the host.
    #[arg(value_name = "NODE")]
    node: String,
    /// Does not revoke the invitation that the host has used, or for a server, all open ones. Whoever has a copy can
    /// then enroll again.
    #[arg(long)]
    keep_invitation: bool,
    #[command(flatten)]
    connection: ConnectionArguments,
}

pub(super) fn run(arguments: &ExpelArguments) -> CommandResult {
    let client = arguments.connection.build_client()?;
    block_on(async {
        let own_name = client.query(&agent::info()).await.map(|info| info.value.config.node_name);
        let expelled = client.expel_host(&arguments.node, arguments.keep_invitation).await;
        let expulsion = expelled.map_err(|error| request_failed("Error expelling node", &error))?;
        print(describe_expulsion(&expulsion))?;
        if own_name.is_ok_and(|name| name.eq_ignore_ascii_case(&expulsion.node)) {
            print("This agent is the expelled one, so it cannot report the progress of the key rotation. Stop it.\n")?;
            print("To wait until its keys no longer work, repeat this command on another host.\n")?;
            return Ok(());
        }
        key_rotation::follow_key_rotation(&client).await?;
        if expulsion.server {
            if !arguments.keep_invitation {
                print("All invitations from before the expulsion are revoked, because a server can know them.\n")?;
            }
            print(wait_for_ca(&arguments.connection, 1).await?)?;
            print(
                "A server has all data of its datacenter. If the expelled server was compromised, replace all ACL \
                 tokens too, and then expel any host that they have invited, and run `sudo tribune tls ca rotate`.\n",
            )?;
            print(
                "The expelled server also knows the backup secret, so it could read the new CA key from any backup \
                 that it obtains. Before you save or copy another backup, run `sudo tribune backup secret -new` on a \
                 server.\n",
            )?;
        } else {
            print(format!("Restoring an earlier backup would undo this expulsion.\n{SAVE_ADVICE}\n"))?;
        }
        anyhow::Ok(())
    })?;
    succeed_with(
        "The ACL tokens of applications on that host are still valid. To find the ones to delete: tribune acl token \
         list\n",
    )
}

fn describe_expulsion(expulsion: &ExpulsionBody) -> String {
    let ExpulsionBody { node, invitation, other_hosts, .. } = expulsion;
    let mut lines = vec![format!("Expelled {node}: its token, its node and its instances are deleted.\n")];
    match expulsion.invitation_status.as_str() {
        "revoked" => lines.push(format!("Its invitation {invitation} is revoked, so new hosts need another one.\n")),
        "open" => {
            lines.push(format!("Its invitation is still open. To revoke it: tribune invite revoke {invitation}\n"))
        }
        _ => {}
    }
    if *other_hosts > 0 {
        lines.push(format!(
            "Other hosts that have used this invitation: {other_hosts}. They keep their access, so expel any that is \
             not yours: tribune invite hosts | grep {invitation}\n"
        ));
    }
    lines.concat()
}
