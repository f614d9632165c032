//! `tribune xds bootstrap`: prints the configuration with which a gRPC client or Envoy connects to the xDS port.

use std::path::PathBuf;

use anyhow::Context as _;
use serde_json::{Value, json};

use super::output::{CommandResult, succeed_with};

/// The name of the cluster through which Envoy reaches the agent.
const AGENT_CLUSTER: &str = "tribune.xds";

/// Configures gRPC clients and Envoy to discover services through xDS.
#[derive(Debug, clap::Subcommand)]
pub(super) enum XdsCommand {
    Bootstrap(XdsBootstrapArguments),
}

/// Prints the value for GRPC_XDS_BOOTSTRAP_CONFIG, or a bootstrap configuration for Envoy. It contains the token.
#[derive(Debug, clap::Args)]
pub(super) struct XdsBootstrapArguments {
    /// Address of the agent's xDS port.
    #[arg(long, value_name = "HOST:PORT", default_value = "127.0.0.1:8504")]
    xds_addr: String,
    /// Zone whose instances the client prefers. Defaults to the zone of the agent's node.
    #[arg(long, value_name = "NAME")]
    zone: Option<String>,
    /// Treats all zones of the local datacenter alike.
    #[arg(long, conflicts_with = "zone")]
    any_zone: bool,
    /// Name of the client in its own logs. Defaults to the hostname.
    #[arg(long, value_name = "NAME")]
    node_id: Option<String>,
    /// Token of the client. Defaults to the agent's DNS token.
    #[arg(long, env = "CONSUL_HTTP_TOKEN", hide_env_values = true)]
    token: Option<String>,
    /// File that contains the token.
    #[arg(long, env = "CONSUL_HTTP_TOKEN_FILE", value_name = "FILE")]
    token_file: Option<PathBuf>,
    /// CA certificate file. Makes the client use TLS, for `ports.xds_tls`. Java needs the CA in its trust store too,
    /// and Node.js cannot use that port.
    #[arg(long, value_name = "FILE")]
    ca_file: Option<PathBuf>,
    /// Prints the configuration for Envoy, to which you add your listeners.
    #[arg(long)]
    envoy: bool,
}

pub(super) fn run(XdsCommand::Bootstrap(arguments): &XdsCommand) -> CommandResult {
    let address = arguments.xds_addr.rsplit_once(':').and_then(|(host, port)| Some((host, port.parse().ok()?)));
    let (host, port) = address.context("-xds-addr must be HOST:PORT, such as 127.0.0.1:8504")?;
    let node = describe_node(arguments);
    let token = read_token(arguments)?;
    let ca_file = arguments.ca_file.as_ref().map(std::path::absolute).transpose()?.map(|path| json!(path));
    let bootstrap = if arguments.envoy {
        format!("{:#}", envoy_bootstrap(host.trim_matches(['[', ']']), port, node, token, ca_file))
    } else {
        grpc_bootstrap(&arguments.xds_addr, node, token, ca_file).to_string()
    };
    succeed_with(bootstrap)
}

fn read_token(arguments: &XdsBootstrapArguments) -> anyhow::Result<Option<String>> {
    match &arguments.token_file {
        Some(file) if !file.as_os_str().is_empty() => Ok(Some(super::flag::read_token_file(file)?)),
        _ => {
            let token = arguments.token.as_deref().map(super::flag::parse_trimmed).transpose()?;
            Ok(token.filter(|token| !token.is_empty()))
        }
    }
}

fn describe_node(arguments: &XdsBootstrapArguments) -> Value {
    let hostname = || nix::unistd::gethostname().unwrap_or_default().to_string_lossy().into_owned();
    let mut node = json!({"id": arguments.node_id.clone().unwrap_or_else(hostname)});
    if let Some(zone) = &arguments.zone {
        node["locality"]["zone"] = json!(zone);
    }
    if arguments.any_zone {
        node["metadata"]["zones"] = json!("any");
    }
    node
}

fn grpc_bootstrap(address: &str, mut node: Value, token: Option<String>, ca_file: Option<Value>) -> Value {
    if let Some(token) = token {
        node["metadata"]["token"] = json!(token);
    }
    if node.get("locality").is_none() {
        // Node.js rejects a node without this field.
        node["locality"] = json!({});
    }
    let credentials = match ca_file {
        Some(file) => json!({"type": "tls", "config": {"ca_certificate_file": file}}),
        None => json!({"type": "insecure"}),
    };
    let server = json!({"server_uri": address, "channel_creds": [credentials], "server_features": ["xds_v3"]});
    json!({"xds_servers": [server], "node": node})
}

fn envoy_bootstrap(host: &str, port: u16, mut node: Value, token: Option<String>, ca_file: Option<Value>) -> Value {
    node["cluster"] = json!("envoy");
    let endpoint = json!({"endpoint": {"address": {"socket_address": {"address": host, "port_value": port}}}});
    let mut cluster = json!({
        "name": AGENT_CLUSTER,
        "type": "STRICT_DNS",
        "load_assignment": {"cluster_name": AGENT_CLUSTER, "endpoints": [{"lb_endpoints": [endpoint]}]},
        "typed_extension_protocol_options": {"envoy.extensions.upstreams.http.v3.HttpProtocolOptions": {
            "@type": "type.googleapis.com/envoy.extensions.upstreams.http.v3.HttpProtocolOptions",
            "explicit_http_config": {"http2_protocol_options": {}},
        }},
    });
    if let Some(file) = ca_file {
        let kind = if host.parse::<std::net::IpAddr>().is_ok() { "IP_ADDRESS" } else { "DNS" };
        let names = json!([{"san_type": kind, "matcher": {"exact": host}}]);
        cluster["transport_socket"] = json!({"name": "tls", "typed_config": {
            "@type": "type.googleapis.com/envoy.extensions.transport_sockets.tls.v3.UpstreamTlsContext",
            "common_tls_context": {
                "alpn_protocols": ["h2"],
                "tls_params": {"tls_maximum_protocol_version": "TLSv1_3"},
                "validation_context": {"trusted_ca": {"filename": file}, "match_typed_subject_alt_names": names},
            },
        }});
    }

    let headers: Vec<_> = token.into_iter().map(|token| json!({"key": "x-consul-token", "value": token})).collect();
    let service = json!({"envoy_grpc": {"cluster_name": AGENT_CLUSTER}, "initial_metadata": headers});
    json!({
        "node": node,
        "dynamic_resources": {"ads_config": {"api_type": "GRPC", "grpc_services": [service]}, "cds_config": {"ads": {}}},
        "static_resources": {"clusters": [cluster]},
    })
}
