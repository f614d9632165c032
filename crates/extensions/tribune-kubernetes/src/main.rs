//! `tribune-kubernetes`: the parts of Tribune that need a Kubernetes client. It is a separate binary, so that the agent
//! does not grow by that client.

mod cluster;
mod discover;
mod init;
mod init_agent;
mod sync;

use std::ffi::OsString;
use std::process::ExitCode;

use clap::Parser as _;

/// Runs Tribune on Kubernetes.
#[derive(clap::Parser)]
#[command(name = "tribune-kubernetes", version)]
struct KubernetesCommandLine {
    /// Minimum level of log messages: trace, debug, info, warn or error.
    #[arg(long, global = true, value_name = "LEVEL", default_value = "info")]
    log_level: tracing::Level,
    #[command(subcommand)]
    command: KubernetesCommand,
}

#[derive(clap::Subcommand)]
enum KubernetesCommand {
    Init(Box<init::InitArguments>),
    InitAgent(init_agent::InitAgentArguments),
    Sync(Box<sync::SyncArguments>),
    Discover(discover::DiscoverArguments),
}

#[tokio::main(worker_threads = 2)]
async fn main() -> ExitCode {
    // Errors quote the arguments, and the name of a Secret is sent to the API server.
    if std::env::args_os().any(|word| tribune_core::contains_invitation(word.as_encoded_bytes())) {
        eprintln!("Error: an argument contains an invitation: store it in a Secret, and pass the name of that Secret");
        return ExitCode::FAILURE;
    }
    let arguments = KubernetesCommandLine::parse_from(std::env::args_os().map(with_two_dashes));
    tracing_subscriber::fmt().with_max_level(arguments.log_level).with_writer(std::io::stderr).with_ansi(false).init();
    tribune_trust_store::install_crypto_provider();
    let outcome = match arguments.command {
        KubernetesCommand::Init(arguments) => Box::pin(init::run(&arguments)).await,
        KubernetesCommand::InitAgent(arguments) => init_agent::run(&arguments),
        KubernetesCommand::Sync(arguments) => Box::pin(sync::run(&arguments)).await,
        KubernetesCommand::Discover(arguments) => Box::pin(discover::run(&arguments)).await,
    };
    outcome
        .inspect_err(|error| eprintln!("Error: {}", tribune_core::escape_controls(&format!("{error:#}"))))
        .map_or(ExitCode::FAILURE, |()| ExitCode::SUCCESS)
}

/// Accepts flags with one dash, as the `tribune` binary does.
fn with_two_dashes(word: OsString) -> OsString {
    match word.to_str() {
        Some(flag) if flag.len() > 2 && flag.starts_with('-') && !flag.starts_with("--") => format!("-{flag}").into(),
        _ => word,
    }
}
