//! `tribune join`: sets this host up from an invitation, or joins a running agent to other members.

mod address;

use std::io::{BufRead as _, IsTerminal as _, Read as _};
use std::path::{Path, PathBuf};
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail, ensure};
use tribune_agent::config::INVITATION_VARIABLE;
use tribune_agent::setup::{HostOutcome, HostSetup, InstalledHost, RunningInviter};
use tribune_api::invitation::InvitationCode;
use tribune_client::{agent, federation};
use tribune_core::acl::InvitedRole;
use tribune_os::SECRET_FILE_BYTES_MAX;

use super::connection::{ConnectionArguments, block_on};
use super::from_consul::HostWithConsul;
use super::host_setup::{HostArguments, SetupClaim};
use super::output::CommandResult;

/// How long a link that has failed a request may take to count as down. Its check is one round trip.
const LINK_CHECK_TIMEOUT: Duration = Duration::from_secs(3);
const LINK_CHECK_PAUSE: Duration = Duration::from_millis(100);

/// Sets up this host from an invitation, or joins a running agent to other members by their addresses.
///
/// With an invitation from `tribune invite`, writes the configuration and starts the packaged service. It is safe to
/// repeat, also with a new invitation: a host that is still a member in that role stays unchanged. With -wan, the host
/// becomes the first server of the invited datacenter.
#[derive(Debug, clap::Args)]
pub(super) struct JoinArguments {
    /// Joins the federation of datacenters.
    #[arg(long)]
    wan: bool,
    /// File with the invitation, or - for standard input. Defaults to the invitation in TRIBUNE_INVITATION.
    #[arg(long, value_name = "FILE", conflicts_with = "addresses")]
    invite_file: Option<PathBuf>,
    /// Moves a client agent that has joined before to a datacenter with another CA, such as a rebuilt one. With -wan,
    /// replaces the primary datacenter with that of the invitation even if it is running.
    #[arg(long, conflicts_with = "addresses")]
    force: bool,
    #[command(flatten)]
    host: HostArguments,
    /// Addresses of members: host or host:port.
    #[arg(value_name = "ADDRESS")]
    addresses: Vec<String>,
    #[command(flatten)]
    connection: ConnectionArguments,
}

pub(super) fn run(arguments: &JoinArguments) -> CommandResult {
    if !arguments.addresses.is_empty() {
        ensure!(arguments.host == HostArguments::default(), "The flags that set up a host need -invite-file.");
        return address::run(&arguments.addresses, arguments.wan, &arguments.connection);
    }
    let text = match (&arguments.invite_file, std::env::var(INVITATION_VARIABLE)) {
        (Some(file), _) => read_invitation(file).with_context(|| format!("cannot read {}", file.display()))?,
        (None, Ok(text)) if !text.is_empty() => text,
        (None, _) => bail!("At least one address to join must be specified, or an invitation with -invite-file."),
    };
    join_by_invitation(arguments, &InvitationCode::parse(&text)?)
}

fn join_by_invitation(arguments: &JoinArguments, code: &InvitationCode) -> CommandResult {
    let role = &code.role;
    match (matches!(role, InvitedRole::Datacenter { .. }), arguments.wan) {
        (true, false) => bail!("this invitation is for a {role}: add -wan to make this host its first server"),
        (false, true) => bail!("this invitation is for a {role} of datacenter {}: omit -wan", code.datacenter),
        _ => {}
    }

    let consul = if arguments.host.consul.from_consul { Some(HostWithConsul::find_invited(code)?) } else { None };
    let mut setup = arguments.host.to_setup()?;
    let was_running = InstalledHost::find(&setup).ok().flatten().is_some_and(|host| host.is_running());
    let outcome;
    match &consul {
        Some(host) => (setup, outcome) = host.enroll(&arguments.host, |setup| redeem(arguments, setup, code))?,
        None => outcome = redeem(arguments, &mut setup, code)?,
    }
    let node = &outcome.settings.identity.name;
    let describe = |verb: &str| match role {
        InvitedRole::Datacenter { name, .. } => format!("Datacenter {name} {verb} {}.\n", code.datacenter),
        InvitedRole::Client | InvitedRole::Server => {
            format!("{node} {verb} datacenter {} as a {role}.\n", code.datacenter)
        }
    };
    let verified = describe(if outcome.is_new { "has joined" } else { "has already joined" });
    let unverified = describe(if outcome.is_new { "is set up to join" } else { "is already set up to join" });
    let inviter = arguments.wan.then_some(&code.datacenter);
    let claim = SetupClaim { verified: &verified, unverified: &unverified, inviter };
    let exit_code = match &consul {
        Some(host) => arguments.host.finish_from_consul(host, &setup, &outcome, claim)?,
        None => arguments.host.finish(&setup, &outcome, claim, outcome.has_management_token)?,
    };

    // An agent that was stopped finds out only now that the primary is running, and then ignores the invitation.
    let has_started_existing = outcome.is_new && !outcome.has_management_token && !was_running;
    if arguments.wan && has_started_existing && !arguments.force {
        ask_running_server(&mut setup, &arguments.connection, code);
        setup.require_same_inviter(code, &outcome.settings)?;
    }
    Ok(exit_code)
}

fn redeem(arguments: &JoinArguments, setup: &mut HostSetup, code: &InvitationCode) -> anyhow::Result<HostOutcome> {
    if arguments.wan {
        ask_running_server(setup, &arguments.connection, code);
    }
    eprintln!("Joining with the invitation of datacenter {}...", code.datacenter);
    block_on(Box::pin(setup.join(code, arguments.force)))
}

/// Asks this host's agent for what is in its Raft log and not in the configuration, such as a new primary.
fn ask_running_server(setup: &mut HostSetup, connection: &ConnectionArguments, code: &InvitationCode) {
    let Some(host) = InstalledHost::find(setup).ok().flatten().filter(InstalledHost::is_running) else { return };
    let connection = connection.with_operator_socket(host.settings.operator_socket_path());
    let Ok(own) = connection.query("Error querying agent", agent::info()) else { return };
    if !host.has_node_id(&own.config.node_id) {
        return;
    }
    setup.follows_other_primary = own.config.primary_datacenter != host.settings.datacenter.as_str();

    let deadline = Instant::now() + LINK_CHECK_TIMEOUT;
    loop {
        // This comes first, because its failure makes the server check its link.
        let roots = connection
            .query("Error querying the primary", federation::ca_roots().datacenter(code.datacenter.as_str()).stale());
        let Ok(status) = connection.query("Error querying agent", federation::status()) else { return };
        let inviter = status.datacenters.iter().find(|datacenter| datacenter.name == code.datacenter.as_str());
        let Some(inviter) = inviter.filter(|it| !it.is_cut_off() && !it.removed) else { return };
        // Just after a removal or a cut, the link still looks connected until that check has ended.
        if roots.is_err() && Instant::now() < deadline {
            sleep(LINK_CHECK_PAUSE);
            continue;
        }

        // A relay hides that one of the two rejects the CA of the other.
        setup.is_linked_to_inviter = inviter.relay.is_none();
        let roots = roots.into_iter().flat_map(|reported| reported.roots).map(|root| root.root_cert).collect();
        setup.running_inviter = Some(RunningInviter { roots });
        return;
    }
}

fn read_invitation(file: &Path) -> std::io::Result<String> {
    let stdin = std::io::stdin();
    if file != Path::new("-") || !stdin.is_terminal() {
        return tribune_os::read_text(&tribune_os::open_input(file)?, SECRET_FILE_BYTES_MAX);
    }

    // A wrapped invitation has several lines, and the shell would run those that are left unread.
    eprint!("Paste the invitation (an empty line ends it): ");
    let mut text = String::new();
    for line in stdin.lock().take(SECRET_FILE_BYTES_MAX).lines() {
        let line = line?;
        text += &format!("{line}\n");
        if line.trim().is_empty() || InvitationCode::parse(&text).is_ok() {
            break;
        }
    }
    Ok(text)
}
