//! Starts the gossip pool of a node from its settings. The modules are the services that use it on every agent.

pub(crate) mod coordinate_updater;
pub(crate) mod kept_address;
pub(crate) mod retry_join;
pub(crate) mod shortage;
pub(crate) mod sync_lag;
pub(crate) mod sync_requests;
pub(crate) mod user_events;

use std::path::PathBuf;
use std::sync::Arc;

use tribune_core::membership::SyncLag;
use tribune_gossip::{CLUSTER_TAG, Config, GossipPool, GossipTasks, GossipTiming};

use crate::data_dir::{self, DataDir, GOSSIP_DIR, KEYRING_FILE};
use crate::identity::gossip_keys::keyring_servers::TlsKeyringServers;
use crate::identity::security::NodeSecurity;
use crate::listeners::connection_limits::{GOSSIP_SIXTEENTHS, open_files_share};
use crate::listeners::sockets::GossipSockets;
use crate::membership;
use crate::start_context::StartContext;

pub(crate) async fn start_lan_pool(
    context: &StartContext<'_>,
    security: &NodeSecurity,
    (udp, tcp): GossipSockets,
) -> anyhow::Result<(GossipPool, GossipTasks)> {
    let StartContext { settings, id, advertised, data_dir, .. } = *context;
    let name = settings.identity.name.as_str();
    let mut config = Config::new(name, id, settings.datacenter.clone(), advertised.lan);
    config.tags = membership::gossip_tags(settings, id, advertised, security.uses_tls());
    config.tags.extend(security.certificate_end_tag(settings));
    config.tags.insert(SyncLag::TAG.to_owned(), SyncLag::Pending.as_str().to_owned());

    // Advertise the ID from the first message on, so that no node of another cluster joins while the log is being read.
    config.tags.extend(stored_cluster_id(context)?.map(|cluster| (CLUSTER_TAG.to_owned(), cluster)));
    config.allowed_networks = settings.network.lan_networks.clone();
    config.sweeps = settings.cluster.is_server();
    config.probes_max = open_files_share(GOSSIP_SIXTEENTHS);
    config.confirms_departures = settings.cluster.is_server();
    config.relays_probes = !settings.cluster.is_tie_breaker;
    config.role_tags = membership::ROLE_TAGS;
    if settings.cluster.is_server() {
        config.harmful_tags = membership::HARMFUL_TAGS;
    }
    if security.uses_tls() {
        let servers = TlsKeyringServers { datacenter: settings.datacenter.clone(), client: security.lan_client() };
        config.keyring_servers = Some(Arc::new(servers));
    }

    config.keyring = settings.cluster.gossip_key.clone();
    config.encryption_stage = settings.cluster.encryption_stage;
    if settings.cluster.persists_keyring {
        config.keyring_file = state_file_path(data_dir, KEYRING_FILE)?;
    }

    config.state_file = state_file_path(data_dir, "local.snapshot")?;
    config.rejoin_after_leave = settings.cluster.lan.rejoin_after_leave;
    config.reconnect_timeout = settings.cluster.reconnect_timeout;
    if settings.is_dev {
        config.timing = GossipTiming::local();
    }
    Ok(tribune_gossip::start_lan_pool(config, udp, tcp).await?)
}

/// Returns the cluster ID stored in a server's data directory.
fn stored_cluster_id(context: &StartContext<'_>) -> anyhow::Result<Option<String>> {
    if !context.settings.cluster.is_server() {
        return Ok(None);
    }
    let Some(data_dir) = context.data_dir else { return Ok(None) };
    Ok(tribune_raft::read_cluster_id(&data_dir.create_subdir(data_dir::RAFT_DIR)?))
}

fn state_file_path(data_dir: Option<&DataDir>, name: &str) -> anyhow::Result<Option<PathBuf>> {
    let dir = data_dir.map(|data_dir| data_dir.create_subdir(GOSSIP_DIR)).transpose()?;
    Ok(dir.map(|dir| dir.join(name)))
}
