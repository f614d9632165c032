//! `tribune join ADDRESS`: joins a running agent to a gossip pool or to other datacenters, and names any missing step.

use anyhow::bail;
use tribune_api::diagnosis::ProblemKind;
use tribune_client::{Client, Error, operator};

use crate::cli::connection::{ConnectionArguments, block_on};
use crate::cli::federation::query_federation;
use crate::cli::incomplete::end_incomplete;
use crate::cli::output::{CommandResult, replace_controls, request_failed, succeed_with};

pub(super) fn run(addresses: &[String], is_wan: bool, connection: &ConnectionArguments) -> CommandResult {
    if addresses.is_empty() {
        bail!("At least one address to join must be specified.");
    }
    let client = connection.build_client()?;
    block_on(async {
        let mut joined = 0;
        for address in addresses {
            let Err(error) = client.join_pool(address, is_wan).await else {
                joined += 1;
                continue;
            };
            eprintln!("{}", request_failed(&format!("Error joining address '{address}'"), &error));
            if is_wan && let Some(advice) = advise_on_failure(&client, &error).await {
                eprintln!("{advice}");
            }
        }
        if joined == 0 {
            bail!("Failed to join any nodes.");
        }
        if is_wan && let Some(advice) = advise_on_admission(&client).await {
            eprintln!("{advice}");
        }
        // Another address may belong to another datacenter, or to the other side of a partition.
        if joined < addresses.len() {
            return end_incomplete(format!("Joined only {joined} of the {} addresses.", addresses.len()));
        }
        succeed_with(format!("Successfully joined cluster by contacting {joined} nodes.\n"))
    })
}

/// Returns the step that a denied WAN join lacks, if it is known. The agent itself explains a failed connection.
async fn advise_on_failure(client: &Client, error: &Error) -> Option<String> {
    let (403, _) = error.error_response()? else { return None };
    let primary = awaited_primary(client).await?;
    Some(format!(
        "This datacenter knows no tokens of {primary} until it has joined and been added. Set retry_join_wan on its \
         servers, or use the token in acl.tokens.agent_recovery, or run tribune join -wan in {primary} with the \
         address of this server. Then run tribune federation add NAME in {primary}."
    ))
}

/// Returns advice if a secondary may lack its admission after a WAN join. The join has succeeded in any case, so a
/// failed query is not an error.
async fn advise_on_admission(client: &Client) -> Option<String> {
    if let Some(primary) = awaited_primary(client).await {
        return Some(format!(
            "This datacenter has not replicated ACLs yet. Unless it has been added or has a replication token, run \
             tribune federation add NAME in {primary}."
        ));
    }
    let federation = query_federation(client).await.ok()??;
    let problem = federation.problems.iter().find(|problem| problem.kind == ProblemKind::DatacenterNotAdded)?;
    Some(replace_controls(&problem.to_string()))
}

/// Returns the primary datacenter, if the agent is in a secondary that has replicated nothing from it.
async fn awaited_primary(client: &Client) -> Option<String> {
    let status = client.query(&operator::acl_replication()).await.ok()?.value;
    (status.enabled && status.replicated_index == 0).then_some(status.source_datacenter)
}
