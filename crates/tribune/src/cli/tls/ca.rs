//! `tribune tls ca create`: makes the CA of a federation.

use std::path::Path;

use anyhow::{anyhow, bail};
use tribune_agent::settings::naming;
use tribune_net::ca::{self, CaRequest};

use super::files::KeyPairFiles;
use crate::cli::output::{CommandResult, succeed_with};

/// Makes the CA.
#[derive(Debug, clap::Subcommand)]
pub(in crate::cli) enum TlsCaCommand {
    Create(CaCreateArguments),
}

/// Makes a CA in the current folder: `<domain>-agent-ca.pem`, which every node gets, and `<domain>-agent-ca-key.pem`,
/// which stays where certificates are made.
#[derive(Debug, clap::Args)]
pub(in crate::cli) struct CaCreateArguments {
    /// For how many days it is valid.
    #[arg(long, default_value_t = 1825)]
    days: u32,
    /// The domain of the names it certifies; the agent's `domain`.
    #[arg(long, default_value = "consul")]
    domain: String,
    /// Restricts it to names in its domain and to localhost: certificates for other names are not accepted.
    #[arg(long)]
    name_constraint: bool,
    /// One more domain it may certify, with -name-constraint; may be given several times.
    #[arg(long, value_name = "DOMAIN")]
    additional_name_constraint: Vec<String>,
    /// Common name of the CA.
    #[arg(long)]
    common_name: Option<String>,
    /// Identifier of the cluster, which becomes a SPIFFE name of the CA.
    #[arg(long, value_name = "ID")]
    cluster_id: Option<String>,
}

pub(super) fn create(arguments: &CaCreateArguments) -> CommandResult {
    if !arguments.name_constraint && !arguments.additional_name_constraint.is_empty() {
        bail!("-additional-name-constraint only has a meaning with -name-constraint: give both or neither");
    }
    let domain = naming::parse_domain(&arguments.domain).map_err(|why| anyhow!("-domain {why}"))?;
    let pair = KeyPairFiles::for_ca(&domain);
    for taken in [&pair.certificate, &pair.key] {
        if Path::new(taken).exists() {
            bail!(
                "{taken} already exists. A new CA would not be trusted by nodes that have the old one: move both files \
                 away first if that is meant"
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
