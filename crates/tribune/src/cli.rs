//! The command tree and its dispatch. Each command has its own file under `cli/`.
//!
//! Flags follow Consul's syntax: `go_flags` normalizes them for clap, and `help` prints them with a single dash.

mod connection;
mod conversion;
mod datacenter_names;
mod directory;
mod entrypoint;
mod flag;
mod from_consul;
mod go_flags;
mod help;
mod misplaced_invitation;
mod output;
mod saved_state;
mod transfer_progress;
mod unknown;

mod acl;
mod agent;
mod alerts;
mod apply;
mod backup;
mod callers;
mod catalog;
mod completion;
mod config;
mod debug;
mod demo;
mod event;
mod expel;
mod export;
mod federation;
mod force_leave;
mod health;
mod history;
mod host_setup;
mod incomplete;
mod info;
mod init;
mod invite;
mod join;
mod keygen;
mod keyring;
mod kv;
mod leave;
mod lock;
mod login;
mod logout;
mod maint;
mod man;
mod members;
mod monitor;
mod operator;
mod own_datacenter;
mod peering;
mod program;
mod query;
mod reload;
mod reset;
mod rtt;
mod services;
mod session;
mod snapshot;
mod status;
mod takeover;
mod tls;
mod traffic;
mod troubleshoot;
mod validate;
mod version;
mod watch;
mod xds;

use std::ffi::OsString;
use std::process::ExitCode;

use clap::{CommandFactory, FromArgMatches, Parser, Subcommand};
use tribune_core::hide_invitations;

use connection::{ConnectionArguments, ScopeArguments};
use go_flags::Invocation;
use output::CommandResult;

/// A Consul-compatible service registry: catalog, health checks, HTTP API and DNS.
#[derive(Debug, Parser)]
#[command(name = "tribune", disable_help_subcommand = true, arg_required_else_help = true)]
struct CommandLine {
    #[command(subcommand)]
    command: TribuneCommand,
}

/// The commands of `tribune`.
#[derive(Debug, Subcommand)]
enum TribuneCommand {
    #[command(subcommand)]
    Acl(acl::AclCommand),
    Agent(agent::AgentArguments),
    #[command(subcommand)]
    Alerts(alerts::AlertsCommand),
    Apply(apply::ApplyArguments),
    #[command(subcommand)]
    Backup(backup::BackupCommand),
    Callers(callers::CallersArguments),
    #[command(subcommand)]
    Catalog(catalog::CatalogCommand),
    Completion(completion::CompletionArguments),
    #[command(subcommand)]
    Config(config::ConfigCommand),
    Debug(debug::DebugArguments),
    Demo(demo::DemoArguments),
    Event(event::EventArguments),
    Expel(expel::ExpelArguments),
    Export(export::ExportArguments),
    Federation(federation::FederationArguments),
    ForceLeave(force_leave::ForceLeaveArguments),
    Health(health::HealthArguments),
    History(history::HistoryArguments),
    Info(info::InfoArguments),
    Init(init::InitDatacenterArguments),
    Invite(invite::InviteArguments),
    Join(join::JoinArguments),
    /// Generates a random 32-byte gossip key for the `encrypt` setting.
    Keygen,
    Keyring(keyring::KeyringArguments),
    #[command(subcommand)]
    Kv(kv::KvCommand),
    /// Gracefully removes the agent from its datacenter and shuts it down.
    Leave(ConnectionArguments),
    Lock(lock::LockArguments),
    Login(login::LoginArguments),
    /// Ends the remembered login, or destroys the given token, which must have been created by `tribune login`.
    Logout(ScopeArguments),
    Maint(maint::MaintArguments),
    Man(man::ManArguments),
    Members(members::MembersArguments),
    Monitor(monitor::MonitorArguments),
    #[command(subcommand)]
    Operator(operator::OperatorCommand),
    #[command(subcommand)]
    Peering(peering::PeeringCommand),
    #[command(subcommand)]
    Query(query::QuerySubcommand),
    Reload(reload::ReloadArguments),
    Reset(reset::ResetArguments),
    Rtt(rtt::RttArguments),
    #[command(subcommand)]
    Services(services::ServicesCommand),
    #[command(subcommand)]
    Session(session::SessionSubcommand),
    #[command(subcommand)]
    Snapshot(snapshot::SnapshotCommand),
    Status(status::StatusArguments),
    #[command(subcommand)]
    Takeover(takeover::TakeoverCommand),
    #[command(subcommand)]
    Tls(tls::TlsCommand),
    Traffic(traffic::TrafficArguments),
    #[command(subcommand)]
    Troubleshoot(troubleshoot::TroubleshootCommand),
    Validate(validate::ValidateArguments),
    Version(version::VersionArguments),
    Watch(watch::WatchArguments),
    #[command(subcommand)]
    Xds(xds::XdsCommand),
}

impl TribuneCommand {
    fn run(self) -> CommandResult {
        match self {
            Self::Acl(command) => acl::run(&command),
            Self::Agent(arguments) => agent::run(arguments),
            Self::Alerts(command) => alerts::run(&command),
            Self::Apply(arguments) => apply::run(&arguments),
            Self::Backup(command) => backup::run(&command),
            Self::Callers(arguments) => callers::run(&arguments),
            Self::Catalog(command) => catalog::run(&command),
            Self::Completion(arguments) => completion::run(&arguments, build_command_tree()),
            Self::Config(command) => config::run(&command),
            Self::Debug(arguments) => debug::run(&arguments),
            Self::Demo(arguments) => demo::run(&arguments),
            Self::Event(arguments) => event::run(&arguments),
            Self::Expel(arguments) => expel::run(&arguments),
            Self::Export(arguments) => export::run(&arguments),
            Self::Federation(arguments) => federation::run(&arguments),
            Self::ForceLeave(arguments) => force_leave::run(&arguments),
            Self::Health(arguments) => health::run(&arguments),
            Self::History(arguments) => history::run(&arguments),
            Self::Info(arguments) => info::run(&arguments),
            Self::Init(arguments) => init::run(&arguments),
            Self::Invite(arguments) => invite::run(&arguments),
            Self::Join(arguments) => join::run(&arguments),
            Self::Keygen => keygen::run(),
            Self::Keyring(arguments) => keyring::run(&arguments),
            Self::Kv(command) => kv::run(&command),
            Self::Leave(connection) => leave::run(&connection),
            Self::Lock(arguments) => lock::run(&arguments),
            Self::Login(arguments) => login::run(&arguments),
            Self::Logout(scope) => logout::run(&scope),
            Self::Maint(arguments) => maint::run(&arguments),
            Self::Man(arguments) => man::run(&arguments, build_command_tree()),
            Self::Members(arguments) => members::run(&arguments),
            Self::Monitor(arguments) => monitor::run(&arguments),
            Self::Operator(command) => operator::run(&command),
            Self::Peering(command) => peering::run(&command),
            Self::Query(command) => query::run(&command),
            Self::Reload(arguments) => reload::run(&arguments),
            Self::Reset(arguments) => reset::run(&arguments),
            Self::Rtt(arguments) => rtt::run(&arguments),
            Self::Services(command) => services::run(&command),
            Self::Session(command) => session::run(&command),
            Self::Snapshot(command) => snapshot::run(&command),
            Self::Status(arguments) => status::run(&arguments),
            Self::Takeover(command) => takeover::run(&command),
            Self::Xds(command) => xds::run(&command),
            Self::Tls(command) => tls::run(&command),
            Self::Traffic(arguments) => traffic::run(&arguments),
            Self::Troubleshoot(command) => troubleshoot::run(&command),
            Self::Validate(arguments) => validate::run(&arguments),
            Self::Version(arguments) => version::run(&arguments),
            Self::Watch(arguments) => watch::run(&arguments),
        }
    }
}

/// Runs the command in `argv`, whose first element is the binary name, and returns its exit code.
pub fn run(argv: impl IntoIterator<Item = OsString>) -> ExitCode {
    let tree = build_command_tree();
    let mut argv = argv.into_iter();
    let words = entrypoint::apply_entrypoint(&argv.next().unwrap_or_default(), argv.collect());
    let usage_exit_code = misuse_code(&words);
    if let Err(error) = misplaced_invitation::refuse_misplaced_invitation(&words) {
        eprintln!("{error}");
        return usage_exit_code;
    }
    let words = match go_flags::read(&tree, words) {
        Ok(Invocation::Run(words)) => words,
        Ok(Invocation::Help(path)) => return end_with(output::succeed_with(help::text(tree, &path))),
        Ok(Invocation::Version) => vec!["version".into()],
        Ok(Invocation::Unknown(name)) => {
            eprint!("{}", unknown::message(&tree, &name));
            return ExitCode::from(unknown::EXIT_CODE);
        }
        Err(wrong) => {
            eprintln!("{wrong}");
            return usage_exit_code;
        }
    };
    let words = std::iter::once("tribune".into()).chain(words);
    match tree.try_get_matches_from(words).and_then(|found| CommandLine::from_arg_matches(&found)) {
        Ok(arguments) => end_with(arguments.command.run()),
        Err(error) => {
            eprint!("{}", help::with_one_dash(&error.render().to_string()));
            usage_exit_code
        }
    }
}

/// Returns the exit code for a usage error. An agent's flags count as configuration.
fn misuse_code(words: &[OsString]) -> ExitCode {
    match words.first() {
        None => ExitCode::from(unknown::EXIT_CODE),
        Some(command) if command == "agent" => ExitCode::from(agent::EXIT_CONFIG),
        Some(_) => ExitCode::FAILURE,
    }
}

/// Returns a command's exit code, printing the error if it failed.
fn end_with(result: CommandResult) -> ExitCode {
    let exit_code = result.unwrap_or_else(|error| {
        // The error may quote a file or standard input.
        let text = format!("{error:#}");
        eprintln!("{}", hide_invitations(&text));
        // Some denials, such as that of a transaction, have another status and only Consul's fixed text.
        if error.is::<output::RequestDenied>() || text.contains("Permission denied:") {
            connection::suggest_credential();
        }
        ExitCode::FAILURE
    });
    if exit_code != ExitCode::SUCCESS {
        connection::explain_login();
    }
    exit_code
}

/// Builds the tree of all commands and flags.
fn build_command_tree() -> clap::Command {
    help::with_groups(help::with_examples(flag::with_go_rules(CommandLine::command())))
}

#[cfg(test)]
mod tests {
    use super::*;

    struct CommandListing {
        path: String,
        has_format: bool,
    }

    /// Returns every command whose help says that it lists or shows something.
    fn find_listings(command: &clap::Command, path: &str) -> Vec<CommandListing> {
        let about = command.get_about().map(ToString::to_string).unwrap_or_default();
        let flags = || command.get_arguments();
        let mut texts = command.get_about().into_iter().chain(flags().filter_map(clap::Arg::get_help));
        let lists = texts.any(|text| format!(" {text}").to_lowercase().contains(" lists "));
        let is_listing = (lists || about.starts_with("Shows ")) && !command.is_subcommand_required_set();
        let has_format = flags().any(|flag| flag.get_long() == Some("format"));
        let own = is_listing.then(|| CommandListing { path: path.to_owned(), has_format });
        let below = command.get_subcommands().flat_map(|it| find_listings(it, &format!("{path} {}", it.get_name())));
        own.into_iter().chain(below).collect()
    }

    #[test]
    fn every_listing_can_print_json() {
        let listings = find_listings(&build_command_tree(), "tribune");
        let without: Vec<_> = listings.iter().filter(|it| !it.has_format).map(|it| &it.path).collect();
        assert!(without.is_empty(), "{without:?}");
        assert!(listings.len() > 20, "only {} listings were found", listings.len());
    }
}
