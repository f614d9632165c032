//! `tribune traffic`: divides the traffic of a service among its tags. A rule is a configuration entry of one
//! datacenter, so a command for several sends its requests to each.

mod advice;
mod change;
mod shares;
mod show;

use anyhow::bail;
use tribune_api::hcl::nearest_name;
use tribune_client::{ApiQuery, Client, catalog};
use tribune_core::federation::ALL_DATACENTERS;

use super::connection::{ConnectionArguments, block_on};
use super::incomplete::end_incomplete;
use super::output::{CommandResult, OutputFormat, request_failed};

/// Shows the wanted and the effective shares of traffic rules, or changes a rule. Showing works without a leader.
#[derive(Debug, clap::Args)]
#[command(args_conflicts_with_subcommands = true)]
pub(super) struct TrafficArguments {
    #[command(subcommand)]
    command: Option<TrafficCommand>,
    /// The service whose rule to show. Without one, all rules are shown.
    #[arg(value_name = "SERVICE")]
    service: Option<String>,
    /// Accepted only to explain the mistake.
    #[arg(hide = true)]
    surplus: Vec<String>,
    /// Lets any server respond, without trying the leader first.
    #[arg(long)]
    stale: bool,
    #[command(flatten)]
    format: OutputFormat,
    #[command(flatten)]
    scope: TrafficScope,
}

#[derive(Debug, clap::Subcommand)]
enum TrafficCommand {
    /// Divides the traffic of a service among its tags, and replaces its previous rule. It needs service:write.
    ///
    /// The healthy instances of a tag divide its share. A tag without one gives its share to the others. A share of 0
    /// makes a standby, and instances with none of the tags are the last resort. DNS, xDS and Nacos follow the rule, but
    /// Consul's HTTP API lists the instances as registered.
    Set(TrafficSetArguments),
    /// Removes the rule of a service, so that all its healthy instances get traffic again. It needs service:write.
    #[command(aliases = ["clear", "delete"])]
    Remove(TrafficRemoveArguments),
}

#[derive(Debug, clap::Args)]
struct TrafficSetArguments {
    /// The service.
    #[arg(value_name = "SERVICE")]
    service: String,
    /// A tag and its share, such as blue=90. Shares are whole numbers, of which only the ratio counts.
    #[arg(value_name = "TAG=SHARE")]
    shares: Vec<String>,
    #[command(flatten)]
    format: OutputFormat,
    #[command(flatten)]
    scope: TrafficScope,
}

#[derive(Debug, clap::Args)]
struct TrafficRemoveArguments {
    /// The service.
    #[arg(value_name = "SERVICE")]
    service: String,
    #[command(flatten)]
    scope: TrafficScope,
}

#[derive(Debug, clap::Args)]
#[command(next_help_heading = "HTTP API Options")]
struct TrafficScope {
    #[command(flatten)]
    connection: ConnectionArguments,
    /// Datacenters whose instances are steered: names separated by commas, or _all. Defaults to the agent's. The exit
    /// code is 2 if only some of them could be asked.
    #[arg(long)]
    datacenter: Option<String>,
}

/// A datacenter that a command applies to. Without a name, it is the agent's.
#[derive(Debug, Clone)]
struct TrafficSite(Option<String>);

/// What the datacenters have returned, and the errors of the others.
struct SiteOutcomes<'a, T> {
    done: Vec<(&'a TrafficSite, T)>,
    failures: Vec<anyhow::Error>,
}

pub(super) fn run(arguments: &TrafficArguments) -> CommandResult {
    let TrafficArguments { command, service, surplus, stale, format, scope } = arguments;
    match command {
        Some(TrafficCommand::Set(TrafficSetArguments { service, shares, format, scope })) => {
            let entry = shares::parse_rule(service, shares)?;
            scope.run(async |client, sites| change::set(client, sites, service, &entry, format).await)
        }
        Some(TrafficCommand::Remove(TrafficRemoveArguments { service, scope })) => {
            scope.run(async |client, sites| change::remove(client, sites, service).await)
        }
        None => match surplus.first() {
            Some(flag) if flag.starts_with('-') => bail!("{flag} must come before the service name"),
            Some(_) => bail!(
                "Too many arguments: specify one service, or none to show all rules.\n\
                 To change a rule: tribune traffic set [FLAGS] SERVICE TAG=SHARE..., or tribune traffic remove SERVICE"
            ),
            None => {
                scope.run(async |client, sites| show::show(client, sites, service.as_deref(), *stale, format).await)
            }
        },
    }
}

impl TrafficScope {
    fn run(&self, command: impl AsyncFnOnce(&Client, &[TrafficSite]) -> CommandResult) -> CommandResult {
        let client = self.connection.build_client()?;
        block_on(async { command(&client, &self.find_sites(&client).await?).await })
    }

    /// Checks all names first, so that a mistyped one does not leave a release switched in only some datacenters.
    async fn find_sites(&self, client: &Client) -> anyhow::Result<Vec<TrafficSite>> {
        let Some(names) = self.datacenter.as_deref().filter(|names| !names.is_empty()) else {
            return Ok(vec![TrafficSite(None)]);
        };
        let known = client.query(&catalog::datacenters()).await;
        let mut known = known.map_err(|error| request_failed("Error listing the datacenters", &error))?.value;
        known.sort();
        if !names.eq_ignore_ascii_case(ALL_DATACENTERS) {
            let names: Vec<String> = names.split(',').map(|name| name.trim().to_lowercase()).collect();
            if let Some(unknown) = names.iter().find(|name| !known.contains(name)) {
                match nearest_name(unknown, known.iter().map(String::as_str)) {
                    Some(nearest) => bail!("No such datacenter {unknown:?}. Did you mean {nearest}?"),
                    None => bail!("No such datacenter {unknown:?}. The datacenters are {}.", known.join(", ")),
                }
            }
            known.retain(|name| names.contains(name));
        }
        Ok(known.into_iter().map(|name| TrafficSite(Some(name))).collect())
    }
}

impl TrafficSite {
    fn name(&self) -> Option<&str> {
        self.0.as_deref()
    }

    fn direct<T>(&self, query: ApiQuery<T>) -> ApiQuery<T> {
        match self.name() {
            Some(name) => query.datacenter(name),
            None => query,
        }
    }

    /// Returns " in NAME", or nothing for the agent's datacenter.
    fn location(&self) -> String {
        self.name().map(|name| format!(" in {name}")).unwrap_or_default()
    }
}

impl<'a, T> SiteOutcomes<'a, T> {
    /// Sends the requests of all datacenters at once. `action` names them in errors. Fails if none has succeeded.
    async fn collect(
        sites: &'a [TrafficSite],
        action: &str,
        requests: impl AsyncFn(&TrafficSite) -> Result<T, tribune_client::Error>,
    ) -> anyhow::Result<Self> {
        let results = futures::future::join_all(sites.iter().map(|site| requests(site))).await;
        let mut outcomes = Self { done: Vec::new(), failures: Vec::new() };
        for (site, result) in sites.iter().zip(results) {
            match result {
                Ok(value) => outcomes.done.push((site, value)),
                Err(error) => {
                    outcomes.failures.push(request_failed(&format!("Error {action}{}", site.location()), &error))
                }
            }
        }
        if outcomes.done.is_empty()
            && let Some(last) = outcomes.failures.pop()
        {
            outcomes.failures.iter().for_each(|failure| eprintln!("{failure:#}"));
            return Err(last);
        }
        Ok(outcomes)
    }

    /// Ends the command. If a datacenter has failed, `consequence` follows the errors.
    fn finish(&self, consequence: &str) -> CommandResult {
        if self.failures.is_empty() {
            return Ok(std::process::ExitCode::SUCCESS);
        }
        self.failures.iter().for_each(|failure| eprintln!("{failure:#}"));
        end_incomplete(consequence)
    }
}
