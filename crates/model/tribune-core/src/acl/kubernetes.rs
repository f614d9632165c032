//! The configuration of a `kubernetes` auth method.

use super::object::TokenSecret;

/// The token of a pod's service account. The kubelet replaces it before it expires.
pub const POD_TOKEN_FILE: &str = "/var/run/secrets/kubernetes.io/serviceaccount/token";

/// A Kubernetes API server, and the credentials with which it is called.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KubernetesCluster {
    /// The URL of the API server.
    pub host: String,
    /// PEM-encoded CA certificates for it.
    pub authorities: String,
    /// The token of a service account.
    pub token: TokenSecret,
}

/// How a `kubernetes` auth method has tokens reviewed.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct TokenReviewConfig {
    /// The cluster, or `None` for the one in which the server runs.
    pub cluster: Option<KubernetesCluster>,
    /// A token must be valid for one of these. If there are none, it must be valid for the API server.
    pub audiences: Vec<String>,
}
