//! The configuration of each agent. It uses only Consul's keys, so that it can serve as an example.

use std::path::Path;

use serde_json::{Value, json};

use super::plan::{DATACENTERS, DemoPlan, PlannedInstance, PlannedNode};

/// Returns the configuration of `node`, with its data and certificate in `dir`.
pub(super) fn for_node(plan: &DemoPlan, node: &PlannedNode, dir: &Path) -> Value {
    let peers = plan.servers(node.datacenter).filter(|peer| peer.name != node.name);
    let peers: Vec<String> = peers.map(|peer| format!("{}:{}", peer.address, plan.serf_lan_port)).collect();
    let others = plan.nodes.iter().filter(|other| other.datacenter != node.datacenter);
    let others: Vec<String> = others.map(|other| format!("{}:{}", other.wan_address, plan.serf_wan_port)).collect();
    json!({
        "node_name": node.name,
        "datacenter": node.datacenter,
        "server": true,
        "bootstrap_expect": plan.servers(node.datacenter).count(),
        "data_dir": dir.join(&node.name).join("data"),
        "bind_addr": node.address.to_string(),
        "serf_wan": node.address.to_string(),
        "advertise_addr_wan": node.wan_address.to_string(),
        "client_addr": node.http.ip().to_string(),
        "ports": {
            "http": node.http.port(),
            "dns": node.dns.port(),
            "server": plan.server_port,
            "serf_lan": plan.serf_lan_port,
            "serf_wan": plan.serf_wan_port,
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
        "performance": { "raft_multiplier": 1 },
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

fn service_definition(instance: &PlannedInstance) -> Value {
    json!({
        "name": instance.service,
        "id": instance.id,
        "address": instance.address.ip().to_string(),
        "port": instance.address.port(),
        "tags": ["demo"],
        "check": {
            "name": "answers HTTP",
            "http": format!("http://{}/", instance.address),
            "interval": "1s",
            "timeout": "1s",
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
        assert_eq!(first["retry_join"], json!(["127.0.1.2:8301", "127.0.1.3:8301"]));
        assert_eq!(first["retry_join_wan"], json!(["127.0.12.1:8302"]));
        assert_eq!(first["config_entries"]["bootstrap"][0]["Members"], json!([{"Peer": "dc2"}]));
        let alone = configuration("dc2-1");
        assert_eq!(alone["bootstrap_expect"], 1);
        assert_eq!(alone["retry_join"], json!([]));
        assert_eq!(alone["retry_join_wan"], json!(["127.0.11.1:8302", "127.0.11.2:8302", "127.0.11.3:8302"]));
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
        assert_eq!(settings.network.wan.unwrap().port(), 8302);
        assert_eq!(settings.network.advertise_wan.to_string(), "127.0.12.1");
    }
}
