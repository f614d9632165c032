//! `tribune acl datacenter`: the datacenters that may replicate ACLs from the primary.

use tribune_client::acl::{self, AdmissionBody};

use crate::cli::connection::{ListingArguments, ScopeArguments};
use crate::cli::output::{CommandResult, print, succeed_with};

/// Manages which datacenters receive policies, roles and the hashes of global tokens.
#[derive(Debug, clap::Subcommand)]
pub(in crate::cli) enum AclDatacenterCommand {
    /// Admits datacenters by the names in their server certificates, so that they need no replication token.
    Admit(AclDatacenterArguments),
    /// Lists the admitted datacenters.
    List(ListingArguments),
    /// Stops ACL replication to datacenters that were admitted by name.
    ///
    /// They keep the data already replicated. For a datacenter with a replication token, delete that token instead.
    Withdraw(AclDatacenterArguments),
}

#[derive(Debug, clap::Args)]
pub(in crate::cli) struct AclDatacenterArguments {
    /// Names of the datacenters.
    #[arg(value_name = "NAME", required = true)]
    names: Vec<String>,
    #[command(flatten)]
    scope: ScopeArguments,
}

pub(super) fn run(command: &AclDatacenterCommand) -> CommandResult {
    match command {
        AclDatacenterCommand::Admit(AclDatacenterArguments { names, scope }) => {
            for name in names {
                let failure = format!("Failed to admit datacenter {name}");
                scope
                    .connection
                    .send(&failure, async |client| client.admit_datacenter(name, scope.datacenter()).await)?;
                print(format!("Datacenter {name} is admitted.\n"))?;
            }
            succeed_with("")
        }
        AclDatacenterCommand::Withdraw(AclDatacenterArguments { names, scope }) => {
            for name in names {
                let failure = format!("Failed to withdraw the admission of datacenter {name}");
                scope
                    .connection
                    .send(&failure, async |client| client.withdraw_admission(name, scope.datacenter()).await)?;
                print(format!("Datacenter {name} is no longer admitted.\n"))?;
            }
            succeed_with("")
        }
        AclDatacenterCommand::List(ListingArguments { format, scope }) => {
            let admissions = scope.query("Failed to list the admitted datacenters", acl::admissions())?;
            format.print(&admissions, |admissions| admissions.iter().map(describe).collect())
        }
    }
}

fn describe(AdmissionBody { datacenter, accessor_id }: &AdmissionBody) -> String {
    match accessor_id {
        Some(accessor) => format!("{datacenter}: by replication token {accessor}\n"),
        None => format!("{datacenter}: by name\n"),
    }
}
