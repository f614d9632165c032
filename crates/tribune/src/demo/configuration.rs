//! The configuration of each agent. It uses only Consul's keys, but the port in `advertise_addr_wan` is an
//! extension.
//!
//! The timeouts of elections and checks keep their defaults. With shorter ones, a busy machine deposes leaders and fails
//! instances that are running.

use std::path::Path;

use serde_json::{Value, json};

use super::plan::{DATACENTERS, DemoPlan, PlannedInstance, PlannedNode};

/// Returns the configuration of `node`, with its data and certificate in `dir`.
pub(super) fn for_node(plan: &DemoPlan, node: &PlannedNode, dir: &Path) -> Value {
    let peers = plan.servers(node.datacenter).filter(|peer| peer.name != node.name);
    let peers: Vec<String> = peers.map(|peer| peer.gossip.to_string()).collect();
    let others = plan.nodes.iter().filter(|other| other.datacenter != node.datacenter);
    let others: Vec<String> = others.map(|other| other.link.to_string()).collect();
    json!({
        "node_name": node.name,
        "datacenter": node.datacenter,
        "server": true,
        "bootstrap_expect": plan.servers(node.datacenter).count(),
        "data_dir": dir.join(&node.name).join("data"),
        "bind_addr": node.rpc.ip().to_string(),
        "advertise_addr_wan": node.link.to_string(),
        "client_addr": node.http.ip().to_string(),
        "ports": {
            "http": node.http.port(),
            "dns": node.dns.port(),
            "server": node.rpc.port(),
            "serf_lan": node.gossip.port(),
            "serf_wan": node.wan.port(),
        },
        "retry_join": peers,
        "retry_interval": "1s",
        "retry_join_wan": others,
        "retry_interval_wan": "1s",
        "encrypt": node.gossip_key,
        "ca_file": dir.join("ca.pem"),
        "cert_file": dir.join(format!("{}.pem", node.name)),
        "key_file": dir.join(format!("{}-key.pem", node.name)),
        "verify_incoming": true,
        "verify_outgoing": true,
        "verify_server_hostname": true,
        "ui_config": { "enabled": true },
        "config_entries": { "bootstrap": [failover_group(node.datacenter)] },
        "log_level": "info",
        "services": node.instances.iter().map(service_definition).collect::<Vec<_>>(),
    })
}

/// Returns a sameness group with which a plain DNS name falls back to the other datacenter.
fn failover_group(datacenter: &str) -> Value {
    let others = DATACENTERS.into_iter().filter(|other| *other != datacenter);
    json!({
        "Kind": "sameness-group",
        "Name": "demo",
        "DefaultForFailover": true,
        "IncludeLocal": true,
        "Members": others.map(|other| json!({ "Peer": other })).collect::<Vec<_>>(),
    })
}

/// Returns a definition without an address. Its SRV record then names the node and its datacenter, as in
/// `dc2-1.node.dc2.consul`, which says more than an address that all instances share.
fn service_definition(instance: &PlannedInstance) -> Value {
    json!({
        "name": instance.service,
        "id": instance.id,
        "port": instance.address.port(),
        "tags": ["demo"],
        "check": {
            "name": "answers HTTP",
            "http": format!("http://{}/", instance.address),
            "interval": "1s",
        },
    })
}

#[cfg(test)]
mod tests {
    use tribune_agent::config::settings::Settings;
    use tribune_agent::config::{ConfigSource, ConfigSources};
    use tribune_api::hcl::ConfigFormat;

    use super::*;
    use crate::demo::plan::tests::plan;

    fn configuration(name: &str) -> Value {
        let plan = plan(3);
        let node = plan.nodes.iter().find(|node| node.name == name).unwrap();
        for_node(&plan, node, Path::new("/demo"))
    }

    #[test]
    fn servers_name_their_peers_and_the_other_datacenter() {
        let first = configuration("dc1-1");
        assert_eq!(first["bootstrap_expect"], 3);
        assert_eq!(first["retry_join"], json!(["127.0.0.1:8360", "127.0.0.1:8370"]));
        assert_eq!(first["retry_join_wan"], json!(["127.0.0.1:9450"]));
        assert_eq!(first["config_entries"]["bootstrap"][0]["Members"], json!([{"Peer": "dc2"}]));
        let alone = configuration("dc2-1");
        assert_eq!(alone["bootstrap_expect"], 1);
        assert_eq!(alone["retry_join"], json!([]));
        assert_eq!(alone["retry_join_wan"], json!(["127.0.0.1:8450", "127.0.0.1:8460", "127.0.0.1:8470"]));
        assert_eq!(alone["services"].as_array().unwrap().len(), 4);
    }

    /// The configuration contains no unknown keys.
    #[test]
    fn generated_configuration_is_valid() {
        let files = vec![ConfigSource::Fragment(configuration("dc2-1").to_string())];
        let sources = ConfigSources { files, format: Some(ConfigFormat::Json), ..ConfigSources::default() };
        let (settings, warnings) = Settings::read_keys_only(&sources).unwrap();
        assert_eq!(warnings, []);
        assert_eq!(settings.identity.name.as_str(), "dc2-1");
        assert_eq!(settings.network.wan.unwrap().port(), 9400);
        assert_eq!(settings.network.advertise_wan_port, Some(9450));
    }
}
