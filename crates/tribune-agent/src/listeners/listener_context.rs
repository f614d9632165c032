//! The inputs that a server's RPC listener and WAN listener have in common. Each has its own socket and TLS setup.

use std::sync::Arc;

use tribune_nacos::NacosServer;
use tribune_rpc_server::RpcService;
use tribune_takeover::TakeoverCoordinator;

use super::http_frontend::HttpFrontend;
use crate::config::settings::Settings;

/// The settings and request handlers of a listener for calls from other nodes.
#[derive(Clone)]
pub(crate) struct NodeListenerContext<'a> {
    pub(crate) settings: &'a Settings,
    /// Serves forwarded HTTP API requests.
    pub(crate) frontend: HttpFrontend,
    pub(crate) rpc_service: RpcService,
    /// Applies the Nacos requests that this datacenter's servers forward.
    pub(crate) nacos: Option<Arc<NacosServer>>,
    /// Coordinates a migration from Consul.
    pub(crate) takeover: Arc<TakeoverCoordinator>,
}
