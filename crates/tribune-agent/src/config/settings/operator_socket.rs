//! The keys of the socket on which root needs no token.

use std::path::PathBuf;

use tribune_core::acl::TokenSecret;

use super::Settings;
use super::acl::read_token;
use crate::config::Config;

/// The settings of `operator_socket`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OperatorSocketSettings {
    /// The path as it was written. See [`Settings::operator_socket_path`].
    pub path: PathBuf,
    /// The token of its callers, on a host that is not enrolled.
    pub token: Option<TokenSecret>,
}

impl Settings {
    /// Returns the path of the operator socket, or `None` if there is none.
    pub fn operator_socket_path(&self) -> Option<PathBuf> {
        let socket = self.network.operator_socket.as_ref()?;
        Some(self.data_dir.clone().unwrap_or_default().join(&socket.path))
    }
}

pub(super) fn resolve_operator_socket(config: &mut Config) -> Option<OperatorSocketSettings> {
    let description = "Unix socket on which root and the agent's user need no token; absolute, or within `data_dir`";
    let path = config.get("operator_socket.path", String::new(), description);
    let description = "token of the operator socket's callers, on a host that `init` or `join` has not set up";
    let token = read_token(config, "operator_socket.token", description);
    (!path.is_empty()).then(|| OperatorSocketSettings { path: path.into(), token })
}
