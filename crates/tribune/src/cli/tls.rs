//! `tribune tls`: creates a CA and certificates for nodes and users.

mod ca;
mod cert;
mod files;
pub(super) mod rotation;

use super::output::CommandResult;

/// Creates a CA and certificates for nodes and users.
#[derive(Debug, clap::Subcommand)]
pub(super) enum TlsCommand {
    #[command(subcommand)]
    Ca(ca::TlsCaCommand),
    #[command(subcommand)]
    Cert(cert::TlsCertCommand),
}

pub(super) fn run(command: &TlsCommand) -> CommandResult {
    match command {
        TlsCommand::Ca(ca::TlsCaCommand::Create(arguments)) => ca::create(arguments),
        TlsCommand::Ca(ca::TlsCaCommand::Rotate(arguments)) => rotation::run(arguments),
        TlsCommand::Cert(cert::TlsCertCommand::Create(arguments)) => cert::create(arguments),
    }
}
