//! `tribune services register`: registers services from files or flags.

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::{Context, bail};
use tribune_client::Client;
use tribune_client::agent::{ServiceDefinition, TaggedAddress};

use super::{change_service, definitions, end_failed_change};
use crate::cli::connection::{ScopeArguments, block_on};
use crate::cli::output::{CommandResult, print, replace_controls};
use crate::cli::own_datacenter::require_own_datacenter;

/// Registers services with the local agent, from files (HCL or JSON, as in its configuration) or from flags.
#[derive(Debug, clap::Args)]
pub(in crate::cli) struct ServicesRegisterArguments {
    #[command(flatten)]
    service: ServiceFlags,
    /// Files with a `service` or `services`; - for standard input.
    #[arg(value_name = "FILE")]
    files: Vec<PathBuf>,
    #[command(flatten)]
    scope: ScopeArguments,
}

/// One service, described by flags.
#[derive(Debug, Default, PartialEq, clap::Args)]
struct ServiceFlags {
    /// ID of the service, unique on the node. Defaults to the name.
    #[arg(long)]
    id: Option<String>,
    /// Name of the service.
    #[arg(long)]
    name: Option<String>,
    /// Service mesh kind, such as mesh-gateway. Omit it for an ordinary service.
    #[arg(long)]
    kind: Option<String>,
    /// Address of the service. Defaults to the node's address.
    #[arg(long)]
    address: Option<String>,
    /// Port of the service.
    #[arg(long)]
    port: Option<u16>,
    /// Path of the Unix socket of the service.
    #[arg(long, value_name = "PATH")]
    socket: Option<String>,
    /// A tag. Can be repeated.
    #[arg(long)]
    tag: Vec<String>,
    /// A metadata pair. Can be repeated.
    #[arg(long, value_name = "KEY=VALUE", value_parser = crate::cli::flag::parse_pair)]
    meta: Vec<(String, String)>,
    /// A tagged address, such as wan=1.2.3.4:80. Can be repeated.
    #[arg(long, value_name = "KEY=ADDRESS:PORT", value_parser = crate::cli::flag::parse_pair)]
    tagged_address: Vec<(String, String)>,
}

pub(super) fn run(arguments: &ServicesRegisterArguments) -> CommandResult {
    let services = match (arguments.service != ServiceFlags::default(), arguments.files.is_empty()) {
        (false, true) => bail!("Service registration requires at least one argument or flags."),
        (true, false) => bail!("Service registration requires arguments or -id, not both."),
        (true, true) => vec![arguments.service.to_definition()?],
        (false, false) => definitions::read(&arguments.files)?,
    };
    require_own_datacenter(&arguments.scope)?;
    let config = arguments.scope.connection.build_config()?;
    block_on(async {
        let mut node = None;
        for service in &services {
            let failure = format!("Error registering service {:?}", service.name);
            let register = async |client: Client| client.register_service_and_get_node(service).await;
            match change_service(&config, service, register).await? {
                Ok(name) => node = name,
                Err(error) => return end_failed_change(&failure, &error, &service.name),
            }
            print(format!("Registered service: {}\n", service.name))?;
        }
        // Scripts parse the standard output, so that stays as in Consul.
        if let Some(node) = node {
            eprintln!("Registered on node {}.", replace_controls(&node));
        }
        Ok(ExitCode::SUCCESS)
    })
}

impl ServiceFlags {
    fn to_definition(&self) -> anyhow::Result<ServiceDefinition> {
        let addresses = self.tagged_address.iter();
        let addresses = addresses.map(|(purpose, text)| Ok((purpose.clone(), parse_tagged_address(text)?)));
        Ok(ServiceDefinition {
            id: self.id.clone().unwrap_or_default(),
            name: self.name.clone().unwrap_or_default(),
            kind: self.kind.clone().unwrap_or_default(),
            address: self.address.clone().unwrap_or_default(),
            port: self.port.unwrap_or(0),
            socket_path: self.socket.clone().unwrap_or_default(),
            tags: self.tag.clone(),
            meta: self.meta.iter().cloned().collect(),
            tagged_addresses: addresses.collect::<anyhow::Result<_>>()?,
            ..ServiceDefinition::default()
        })
    }
}

fn parse_tagged_address(text: &str) -> anyhow::Result<TaggedAddress> {
    let Some((address, port)) = text.rsplit_once(':') else {
        bail!("Invalid Tagged Address: address {text}: missing port in address");
    };
    let port = port.parse().with_context(|| format!("Invalid Tagged Address: address {text}: bad port"))?;
    Ok(TaggedAddress { address: address.trim_matches(['[', ']']).to_owned(), port })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flags_become_a_definition() {
        let pair = |key: &str, value: &str| (key.to_owned(), value.to_owned());
        let service = ServiceFlags {
            name: Some("web".into()),
            kind: Some("mesh-gateway".into()),
            port: Some(80),
            tag: vec!["a".into(), "b".into()],
            meta: vec![pair("k", "v")],
            tagged_address: vec![pair("wan", "[::1]:5")],
            ..ServiceFlags::default()
        };
        let definition = service.to_definition().unwrap();
        assert_eq!((definition.name.as_str(), definition.port, definition.tags.len()), ("web", 80, 2));
        assert_eq!(definition.kind, "mesh-gateway");

        let wan = &definition.tagged_addresses["wan"];
        assert_eq!((wan.address.as_str(), wan.port), ("::1", 5));
        assert!(service != ServiceFlags::default());
    }

    #[test]
    fn a_tagged_address_needs_a_port() {
        let error = parse_tagged_address("1.2.3.4").unwrap_err().to_string();
        assert_eq!(error, "Invalid Tagged Address: address 1.2.3.4: missing port in address");
    }
}
