//! `tribune federation`: shows the datacenters, and adds, removes, restricts, drains or promotes one.

mod primary;
pub(super) mod table;

use jiff::Timestamp;
use tribune_api::error::NO_PATH_TO_DATACENTER;
use tribune_client::federation::{self, AddDatacenterOutcomeBody, FederationBody};
use tribune_client::{Client, Error};

use super::connection::{ConnectionArguments, block_on};
use super::datacenter_names::warn_about_names;
use super::incomplete::end_incomplete;
use super::output::{CommandResult, OutputFormat, align_columns, request_failed, row, succeed_with, succeed_with_json};
use crate::columns::wrap_text;

/// The explanation for a 404 from the status endpoint.
pub(super) const STATUS_UNSUPPORTED: &str = "Consul does not report on datacenters; use tribune members -wan";
/// Width to which problems are wrapped, so that they fit 80 columns with their mark.
const PROBLEM_COLUMNS: usize = 78;

/// Shows the state of each datacenter and the problems of the federation, or changes its members.
#[derive(Debug, clap::Args)]
#[command(args_conflicts_with_subcommands = true)]
pub(super) struct FederationArguments {
    #[command(subcommand)]
    command: Option<FederationCommand>,
    #[command(flatten)]
    format: OutputFormat,
    #[command(flatten)]
    connection: ConnectionArguments,
}

#[derive(Debug, clap::Subcommand)]
enum FederationCommand {
    /// Adds a datacenter that uses the same external PKI. Any other is added with tribune invite.
    ///
    /// The datacenter may then replicate ACLs and, unless it is restricted, receive tokens. It may have been removed,
    /// or may not have joined yet. If it has joined and is not running, a rebuilt cluster may take over its name for
    /// one hour.
    ///
    /// With any CA, run this in a secondary with the name of the primary to accept a new cluster as that primary.
    Add(FederationAddArguments),
    /// Drains a datacenter for maintenance: failover and `_all` use it only if no other has a healthy instance.
    ///
    /// Names that include the datacenter keep working. It must be reachable, and the token needs operator:write there.
    Drain(FederationMemberArguments),
    /// Makes a datacenter the primary. This overrides primary_datacenter, and needs no restart.
    ///
    /// Run it in NAME first. That promotes NAME and, with a global token, makes every trusted datacenter follow. In any
    /// other datacenter it changes only that one, and a local management token is enough.
    Primary(primary::FederationPrimaryArguments),
    /// Removes a datacenter from all others, whether it is running or not. Its certificates are rejected until it is
    /// added again.
    Remove(FederationMemberArguments),
    /// Restricts datacenters in the whole federation, including those that join later. They can read only the services
    /// that are exported to them, and receive no tokens.
    Restrict(FederationPatternArguments),
    /// Ends the drain of a datacenter.
    Undrain(FederationMemberArguments),
    /// Lifts a restriction in the whole federation.
    Unrestrict(FederationPatternArguments),
}

#[derive(Debug, clap::Args)]
struct FederationPatternArguments {
    /// Name of a datacenter, in which an asterisk stands for any text.
    #[arg(value_name = "PATTERN")]
    pattern: String,
    #[command(flatten)]
    connection: ConnectionArguments,
}

#[derive(Debug, clap::Args)]
struct FederationMemberArguments {
    /// Name of the datacenter.
    #[arg(value_name = "NAME")]
    name: String,
    #[command(flatten)]
    connection: ConnectionArguments,
}

#[derive(Debug, clap::Args)]
struct FederationAddArguments {
    /// Deletes this datacenter's policies, roles and global tokens, and replicates those of NAME, its primary.
    ///
    /// This is needed if this datacenter used to run alone, or if the primary was rebuilt without its ACL data.
    #[arg(long)]
    replace_acls: bool,
    /// Stops sending ACLs and tokens to NAME instead, without removing it. It keeps the data already replicated.
    ///
    /// If it joined by invitation, its CA is no longer accepted either, and it needs a new invitation. If it has a
    /// replication token, delete that token instead.
    #[arg(long, conflicts_with = "replace_acls")]
    undo: bool,
    #[command(flatten)]
    member: FederationMemberArguments,
}

pub(super) fn run(arguments: &FederationArguments) -> CommandResult {
    match &arguments.command {
        None => show(arguments),
        Some(FederationCommand::Add(arguments)) if arguments.undo => undo_add(&arguments.member),
        Some(FederationCommand::Add(arguments)) => add(arguments),
        Some(FederationCommand::Drain(arguments)) => drain(arguments),
        Some(FederationCommand::Primary(arguments)) => primary::run(arguments),
        Some(FederationCommand::Remove(arguments)) => remove(arguments),
        Some(FederationCommand::Restrict(arguments)) => restrict(arguments),
        Some(FederationCommand::Undrain(arguments)) => undrain(arguments),
        Some(FederationCommand::Unrestrict(arguments)) => unrestrict(arguments),
    }
}

/// Reads the status of the federation as the agent's datacenter sees it. Returns `None` if the server runs Consul.
pub(super) async fn query_federation(client: &Client) -> Result<Option<FederationBody>, Error> {
    match client.query(&federation::status()).await {
        Ok(response) => Ok(Some(response.value)),
        Err(Error::Refused { status: 404, .. }) => Ok(None),
        Err(error) => Err(error),
    }
}

fn show(arguments: &FederationArguments) -> CommandResult {
    const FAILURE: &str = "Error reading the federation";
    let client = arguments.connection.build_client()?;
    let body = block_on(async { query_federation(&client).await.map_err(|error| request_failed(FAILURE, &error)) })?;
    let Some(body) = body else { anyhow::bail!("{FAILURE}: {STATUS_UNSUPPORTED}") };
    if arguments.format.is_json() {
        return succeed_with_json(&body);
    }
    if body.datacenters.iter().any(|datacenter| datacenter.details.is_none()) {
        eprintln!("Some columns are hidden, because the token lacks operator:read.");
    }
    succeed_with(describe(&body, Timestamp::now()))
}

/// Renders the table, then the problems.
fn describe(body: &FederationBody, now: Timestamp) -> String {
    let mut rows = vec![row(table::HEADINGS)];
    rows.extend(body.datacenters.iter().map(|datacenter| table::cells(datacenter, now)));
    let problems =
        body.problems.iter().map(|it| format!("\n! {}\n", wrap_text(&it.to_string(), PROBLEM_COLUMNS).join("\n  ")));
    std::iter::once(align_columns(&rows)).chain(problems).collect()
}

fn add(arguments: &FederationAddArguments) -> CommandResult {
    let FederationMemberArguments { name, connection } = &arguments.member;
    let failure = format!("Failed to add datacenter {name}");
    let outcome =
        connection.send(&failure, async |client| client.add_to_federation(name, arguments.replace_acls).await)?;
    succeed_with(
        describe_name(name, &outcome, arguments.replace_acls) + &describe_acls(name, &outcome, arguments.replace_acls),
    )
}

/// Describes the effect of `add` on the datacenter's name.
fn describe_name(name: &str, outcome: &AddDatacenterOutcomeBody, replaces_acls: bool) -> String {
    if outcome.takeover_allowed {
        format!("{name} may connect, and for one hour a rebuilt cluster may take over the name.\n")
    } else if outcome.acls_shared || replaces_acls {
        format!("{name} may connect.\n")
    } else {
        // The command changed nothing, so the operator may have meant to replace the cluster.
        format!("{name} is already connected. If you meant to replace it, stop it and run this command again.\n")
    }
}

/// Describes the effect of `add` on ACLs.
fn describe_acls(name: &str, outcome: &AddDatacenterOutcomeBody, replaces_acls: bool) -> String {
    if outcome.acls_shared {
        format!("{name} is added: it may replicate ACLs and, unless it is restricted, receive tokens.\n")
    } else if outcome.primary.is_empty() {
        String::new()
    } else if replaces_acls {
        "Its policies and global tokens replace those in this datacenter.\n".to_owned()
    } else {
        "No ACL data was replaced. If replication needs that, tribune status shows the command.\n".to_owned()
    }
}

fn drain(FederationMemberArguments { name, connection }: &FederationMemberArguments) -> CommandResult {
    let failure = format!("Failed to drain datacenter {name}");
    let client = connection.build_client()?;
    block_on(async { client.drain_datacenter(name).await.map_err(|error| drain_failed(&failure, &error)) })?;
    succeed_with(format!(
        "Datacenter {name} is drained. Each other datacenter applies this as soon as the change reaches it; check with \
         tribune federation.\nTo undo this, run: tribune federation undrain {name}\n"
    ))
}

fn undrain(FederationMemberArguments { name, connection }: &FederationMemberArguments) -> CommandResult {
    let failure = format!("Failed to end the drain of datacenter {name}");
    let client = connection.build_client()?;
    block_on(async { client.undrain_datacenter(name).await.map_err(|error| drain_failed(&failure, &error)) })?;
    succeed_with(format!("Datacenter {name} is no longer drained.\n"))
}

/// Explains a failed change of a drain. It is sent with `?dc=`, which responds to an unknown name with Consul's 500.
fn drain_failed(failure: &str, error: &Error) -> anyhow::Error {
    if error.error_response().is_some_and(|(_, message)| message == NO_PATH_TO_DATACENTER) {
        return anyhow::anyhow!("{failure}: no datacenter has this name. To list the datacenters: tribune federation");
    }
    request_failed(failure, error)
}

fn undo_add(FederationMemberArguments { name, connection }: &FederationMemberArguments) -> CommandResult {
    let failure = format!("Failed to stop sharing ACLs with datacenter {name}");
    connection.send(&failure, async |client| client.stop_sharing_acls(name).await)?;
    // The request succeeds for any name, so a typing mistake would leave the intended datacenter trusted.
    let known = connection.query("Error checking the name of the datacenter", federation::status())?.datacenters;
    if !known.iter().any(|datacenter| datacenter.name.eq_ignore_ascii_case(name)) {
        return end_incomplete(format!(
            "{name} may not replicate ACLs, but no datacenter of the federation has this name. To check it: tribune \
             federation"
        ));
    }
    succeed_with(format!(
        "Datacenter {name} no longer receives ACL changes or tokens, unless it has a replication token.\n"
    ))
}

fn remove(FederationMemberArguments { name, connection }: &FederationMemberArguments) -> CommandResult {
    let failure = format!("Failed to remove datacenter {name}");
    connection.send(&failure, async |client| client.remove_from_federation(name).await)?;
    succeed_with(format!(
        "Datacenter {name} is removed. To let it return, invite it again: tribune invite -datacenter={name}\nIf it shares \
         your CA instead, run: tribune federation add {name}\n"
    ))
}

fn restrict(FederationPatternArguments { pattern, connection }: &FederationPatternArguments) -> CommandResult {
    let failure = format!("Failed to restrict {pattern}");
    connection.send(&failure, async |client| client.restrict_datacenters(pattern).await)?;
    warn_about_names(connection, [pattern.as_str()]);
    succeed_with(format!(
        "Datacenters that match {pattern} are restricted. Each other datacenter applies this as soon as the change \
         reaches it; check with tribune federation.\n"
    ))
}

fn unrestrict(FederationPatternArguments { pattern, connection }: &FederationPatternArguments) -> CommandResult {
    let failure = format!("Failed to lift the restriction of {pattern}");
    connection.send(&failure, async |client| client.unrestrict_datacenters(pattern).await)?;
    succeed_with(format!("The restriction of {pattern} is lifted. Other patterns still apply.\n"))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn adding_a_datacenter_states_its_effect_on_acls() {
        let outcome = |acls_shared, primary: &str| AddDatacenterOutcomeBody {
            takeover_allowed: true,
            acls_shared,
            primary: primary.into(),
        };
        assert!(describe_acls("DC1", &outcome(false, "dc1"), false).starts_with("No ACL data was replaced"));
        assert!(describe_acls("dc3", &outcome(true, "dc1"), false).starts_with("dc3 is added"));
        assert_eq!(describe_acls("dc3", &outcome(false, ""), false), "");
    }

    #[test]
    fn replacing_a_cluster_is_explained_only_if_adding_changed_nothing() {
        let unchanged = AddDatacenterOutcomeBody::default();
        let added = AddDatacenterOutcomeBody { acls_shared: true, ..AddDatacenterOutcomeBody::default() };
        assert_eq!(describe_name("dc2", &added, false), "dc2 may connect.\n");
        assert_eq!(describe_name("dc1", &unchanged, true), "dc1 may connect.\n");
        assert!(describe_name("dc2", &unchanged, false).contains("If you meant to replace it"));
    }

    #[test]
    fn the_table_is_followed_by_the_problems() {
        let body = json!({"Problems": [{"Kind": "datacenter-unreachable", "Severity": "critical", "Subject": "edge",
            "What": "Datacenter edge is gone.", "Next": "Look for it."}], "Datacenters": [
            {"Name": "hub", "State": "direct", "Since": "2027-01-15T07:00:00Z", "Servers": 3, "ServersAlive": 2,
             "RoundTrip": 0.018, "Reason": "", "Primary": "hub", "Version": "0.1.0", "ClusterID": "x",
             "CertificateExpires": "2027-06-01T00:00:00Z", "CacheAge": 1.5, "Trust": "trusted", "Drained": true},
            {"Name": "edge", "State": "unreachable", "Since": "2027-01-15T07:59:50Z", "Servers": 1,
             "Reason": "timed out", "Primary": "", "Version": "", "ClusterID": "y", "Trust": "restricted"},
            {"Name": "old", "State": "removed", "Removed": true, "Servers": 0},
        ]});
        let expected = "\
Datacenter  State                     Since  Servers  RTT    Primary  Version  TLS until   Cache age  Reason
hub         direct (drained)          1 h    2 of 3   18 ms  hub      0.1.0    2027-06-01  1 s        -
edge        unreachable (restricted)  10 s   0 of 1   -      -        -        -           -          timed out
old         removed                   -      -        -      -        -        -           -          -

! Datacenter edge is gone. Look for it.
";
        let now = "2027-01-15T08:00:00Z".parse().unwrap();
        assert_eq!(describe(&serde_json::from_value(body).unwrap(), now), expected);
    }
}
