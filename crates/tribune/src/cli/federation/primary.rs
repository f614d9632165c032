//! `tribune federation primary`: changes the primary of the agent's datacenter and, if that is the new primary, asks
//! the others to follow. Each of them authorizes its own request.

use std::process::ExitCode;

use futures::{StreamExt as _, stream};
use tribune_api::manual::manual_section;
use tribune_client::Client;
use tribune_client::federation::{self, DatacenterBody};

use super::FederationMemberArguments;
use crate::cli::connection::block_on;
use crate::cli::output::{CommandResult, error_text, format_table, print, request_failed, row};

/// Maximum number of datacenters that are asked at once. It is far below an agent's limit of connections per client.
const REQUESTS_MAX: usize = 16;
/// Maximum length of a reason in the table. Another datacenter chooses the text.
const REASON_CHARS_MAX: usize = 300;
/// The exit code if the promotion has succeeded, but a datacenter has yet to follow.
const EXIT_PENDING: u8 = 2;

#[derive(Debug, clap::Args)]
pub(super) struct FederationPrimaryArguments {
    /// Proceeds even if NAME has not replicated the latest ACL changes, or that cannot be checked. Deleted tokens may
    /// then work again.
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    member: FederationMemberArguments,
}

/// The result of asking one datacenter to follow.
struct FollowOutcome {
    datacenter: String,
    /// Why it is not known to follow. `None` if it does.
    failure: Option<String>,
    /// Whether it has refused the request, which shows that it is running.
    has_refused: bool,
}

impl FollowOutcome {
    /// Returns whether nothing remains to be done. A lost primary is the reason for a promotion, and cannot follow.
    fn is_settled(&self, former_primary: Option<&str>) -> bool {
        self.failure.is_none() || (former_primary == Some(self.datacenter.as_str()) && !self.has_refused)
    }
}

pub(super) fn run(arguments: &FederationPrimaryArguments) -> CommandResult {
    let primary = arguments.member.name.to_lowercase();
    let failure = format!("Failed to make {primary} the primary");
    let client = arguments.member.connection.build_client()?;
    let (report, is_complete) = block_on(async {
        // This comes first, because the token may not survive the change.
        let status = client.query(&federation::status()).await.map_err(|error| request_failed(&failure, &error))?;
        let datacenters = status.value.datacenters;
        client.set_primary(&primary, None, arguments.force).await.map_err(|error| request_failed(&failure, &error))?;
        if datacenters.iter().any(|datacenter| datacenter.is_local() && datacenter.name != primary) {
            return Ok((format!("This datacenter now follows the primary {primary}.\n"), true));
        }

        let others = datacenters.iter().filter(|other| !other.is_local() && !other.removed);
        let requests = others.map(|other| ask_to_follow(&client, other, &primary, arguments.force));
        let outcomes: Vec<FollowOutcome> = stream::iter(requests).buffered(REQUESTS_MAX).collect().await;
        let former_primary = find_former_primary(&datacenters, &primary);
        let is_complete = outcomes.iter().all(|outcome| outcome.is_settled(former_primary));
        let mut report = describe_promotion(&primary, &outcomes);
        let former = datacenters.iter().find(|datacenter| Some(datacenter.name.as_str()) == former_primary);
        if let Some(lost) = former.filter(|former| former.is_cut_off()) {
            report += &describe_cleanup(&primary, &lost.name);
        }
        Ok((report, is_complete))
    })?;
    print(format!("{report}Set primary_datacenter = \"{primary}\" in the configuration files at the next restart.\n"))?;
    Ok(if is_complete { ExitCode::SUCCESS } else { ExitCode::from(EXIT_PENDING) })
}

/// Returns the primary that `promoted` replaces.
fn find_former_primary<'a>(datacenters: &'a [DatacenterBody], promoted: &str) -> Option<&'a str> {
    let local = datacenters.iter().find(|datacenter| datacenter.is_local())?;
    let followed = local.details.as_ref()?.primary.as_str();
    if followed != promoted {
        return Some(followed);
    }
    // The command is being repeated. A lost primary was last seen following itself.
    let mut lost = datacenters.iter().filter(|other| other.is_cut_off());
    let former = lost.find(|other| other.details.as_ref().is_some_and(|details| details.primary == other.name))?;
    Some(former.name.as_str())
}

async fn ask_to_follow(client: &Client, other: &DatacenterBody, primary: &str, is_forced: bool) -> FollowOutcome {
    let mut has_refused = false;
    let failure = if other.is_cut_off() {
        Some(format!("it is {}", other.state))
    } else if let Some(trust) = other.limited_trust() {
        Some(format!("it is {trust}, and receives no tokens"))
    } else {
        let error = client.set_primary(primary, Some(other.name.as_str()), is_forced).await.err();
        has_refused = error.as_ref().is_some_and(|error| matches!(error.error_response(), Some((400..500, _))));
        error.map(|error| match error.error_response() {
            Some((403, _)) => "the token is not valid there, or lacks permission".to_owned(),
            _ => error_text(&error).chars().take(REASON_CHARS_MAX).collect(),
        })
    };
    // An operator may already have run the command there.
    let is_following = other.details.as_ref().is_some_and(|details| details.primary == primary) && !other.is_cut_off();
    let failure = if is_following { None } else { failure };
    FollowOutcome { datacenter: other.name.clone(), failure, has_refused }
}

fn describe_cleanup(primary: &str, lost: &str) -> String {
    format!(
        "If the global management token was lost with {lost}, run\n  \
         `sudo tribune acl token create -policy-name=global-management` on a server of {primary}.\n\
         If {lost} is gone for good, run\n  \
         `sudo tribune federation remove {lost}` on a server of {primary}.\n\
         With an external PKI, use your token in place of sudo. See {}.\n\n",
        manual_section("Loss of the primary")
    )
}

fn describe_promotion(primary: &str, outcomes: &[FollowOutcome]) -> String {
    let mut rows = vec![row([primary, "primary", ""])];
    for FollowOutcome { datacenter, failure, .. } in outcomes {
        rows.push(match failure {
            None => row([datacenter.as_str(), "follows", ""]),
            Some(reason) => row([datacenter.as_str(), "pending", reason.as_str()]),
        });
    }
    let table = format_table(&["Datacenter", "State", "Reason"], rows);
    let mut text = format!("Datacenter {primary} is now the primary.\n\n{table}\n");
    if outcomes.iter().any(|outcome| outcome.failure.is_some()) {
        text += &format!(
            "A pending datacenter gets no ACL changes from {primary}, not even revocations. Run this in each one, \
             as root on\na server or with its own management token:\n\n  tribune federation primary {primary}\n\n"
        );
    }
    text
}
