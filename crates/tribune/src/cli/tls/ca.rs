//! `tribune tls ca create`: creates the CA of a federation.

use std::path::Path;

use anyhow::{anyhow, bail};
use tribune_agent::config::settings::naming;
use tribune_net::ca::{self, CaRequest};

use super::files::KeyPairFiles;
use super::rotation::CaRotateArguments;
use crate::cli::output::{CommandResult, succeed_with};

/// Creates a certificate authority, or rotates the built-in one.
#[derive(Debug, clap::Subcommand)]
pub(in crate::cli) enum TlsCaCommand {
    Create(CaCreateArguments),
    Rotate(Box<CaRotateArguments>),
}

/// Creates a CA in the current directory: `<domain>-agent-ca.pem`, which every node needs, and
/// `<domain>-agent-ca-key.pem`, which stays on the machine that issues certificates.
#[derive(Debug, clap::Args)]
pub(in crate::cli) struct CaCreateArguments {
    /// Validity period in days.
    #[arg(long, default_value_t = 1825)]
    days: u32,
    /// Domain of the certified names. Must match the agent's `domain`.
    #[arg(long, default_value = "consul")]
    domain: String,
    /// Restricts the CA to names in its domain and localhost. Certificates for other names are rejected.
    #[arg(long)]
    name_constraint: bool,
    /// Additional domain to allow with -name-constraint. Can be repeated.
    #[arg(long, value_name = "DOMAIN")]
    additional_name_constraint: Vec<String>,
    /// Common name of the CA.
    #[arg(long)]
    common_name: Option<String>,
    /// Cluster ID, added to the CA as a SPIFFE name.
    #[arg(long, value_name = "ID")]
    cluster_id: Option<String>,
}

pub(super) fn create(arguments: &CaCreateArguments) -> CommandResult {
    if !arguments.name_constraint && !arguments.additional_name_constraint.is_empty() {
        bail!("-additional-name-constraint requires -name-constraint");
    }
    let domain = naming::parse_domain(&arguments.domain).map_err(|reason| anyhow!("-domain {reason}"))?;
    let pair = KeyPairFiles::for_ca(&domain);
    for taken in [&pair.certificate, &pair.key] {
        if Path::new(taken).exists() {
            bail!(
                "{taken} already exists. Nodes that have the old CA would not trust a new one. To replace it, move \
                 both files away first"
            );
        }
    }

    let additional = arguments.additional_name_constraint.clone();
    let pem = ca::create_ca(&CaRequest {
        days: arguments.days,
        domain,
        common_name: arguments.common_name.clone(),
        cluster_id: arguments.cluster_id.clone(),
        name_constraints: arguments.name_constraint.then_some(additional),
    })?;
    pair.write(&pem)?;
    succeed_with(pair.saved_message())
}
