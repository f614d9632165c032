//! `tribune tls cert create`: issues a certificate signed by the CA.

use std::net::IpAddr;

use anyhow::{anyhow, bail};
use tribune_agent::config::settings::naming;
use tribune_net::ca::{self, CertificateHolder, CertificateRequest};

use super::files::KeyPairFiles;
use crate::cli::output::{CommandResult, succeed_with};

const SERVER_WARNING: &str = "==> WARNING: anyone with this certificate and its key can act as a server of the datacenter\n    and read and change all of its data. Copy them only to servers, and protect them like\n    the CA key.";

/// Creates certificates.
#[derive(Debug, clap::Subcommand)]
pub(in crate::cli) enum TlsCertCommand {
    Create(CertCreateArguments),
}

/// Creates a certificate and key in the current directory for a server, a client agent or a CLI user.
#[derive(Debug, clap::Args)]
pub(in crate::cli) struct CertCreateArguments {
    /// Creates a server certificate.
    #[arg(long)]
    server: bool,
    /// Creates a client agent certificate.
    #[arg(long)]
    client: bool,
    /// Creates a certificate for a CLI user.
    #[arg(long)]
    cli: bool,
    /// Name of the datacenter.
    #[arg(long, default_value = "dc1")]
    dc: String,
    /// Domain of the certified names. Must match the agent's `domain`.
    #[arg(long, default_value = "consul")]
    domain: String,
    /// Validity period in days.
    #[arg(long, default_value_t = 365)]
    days: u32,
    /// Node name of the server, to include in the certificate.
    #[arg(long)]
    node: Option<String>,
    /// CA certificate file. Defaults to `<domain>-agent-ca.pem`.
    #[arg(long, value_name = "FILE")]
    ca: Option<String>,
    /// CA key file. Defaults to `<domain>-agent-ca-key.pem`.
    #[arg(long, value_name = "FILE")]
    key: Option<String>,
    /// Additional DNS name. Can be repeated.
    #[arg(long, value_name = "NAME")]
    additional_dnsname: Vec<String>,
    /// Additional IP address. Can be repeated.
    #[arg(long, value_name = "ADDRESS")]
    additional_ipaddress: Vec<IpAddr>,
}

pub(super) fn create(arguments: &CertCreateArguments) -> CommandResult {
    let holder = match (arguments.server, arguments.client, arguments.cli) {
        (true, false, false) => CertificateHolder::Server,
        (false, true, false) => CertificateHolder::Client,
        (false, false, true) => CertificateHolder::Cli,
        _ => bail!("Please provide either -server, -client, or -cli"),
    };
    if arguments.node.is_some() && holder != CertificateHolder::Server {
        bail!("-node requires -server");
    }

    let domain = naming::parse_domain(&arguments.domain).map_err(|reason| anyhow!("-domain {reason}"))?;
    let datacenter = naming::parse_datacenter(&arguments.dc).map_err(|reason| anyhow!("-dc {reason}"))?;
    let of_domain = KeyPairFiles::for_ca(&domain);
    let ca = KeyPairFiles {
        certificate: arguments.ca.clone().unwrap_or(of_domain.certificate),
        key: arguments.key.clone().unwrap_or(of_domain.key),
    };
    let authority = ca.read()?;
    let pair = KeyPairFiles::first_free(&format!("{}-{}-{domain}", datacenter.as_str(), holder.as_str()))?;
    let pem = ca::issue_certificate(
        &authority,
        &CertificateRequest {
            days: arguments.days,
            node: arguments.node.clone(),
            dns_names: arguments.additional_dnsname.clone(),
            addresses: arguments.additional_ipaddress.clone(),
            ..CertificateRequest::new(holder, datacenter, &domain)
        },
    )?;

    if holder == CertificateHolder::Server {
        eprintln!("{SERVER_WARNING}");
    }
    pair.write(&pem)?;
    succeed_with(format!("==> Using {} and {}\n{}", ca.certificate, ca.key, pair.saved_message()))
}
