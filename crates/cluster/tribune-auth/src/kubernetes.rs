//! The few Kubernetes API calls that an agent makes: reviewing the token of a service account, and plain reads.

use std::time::Duration;

use reqwest::{Method, StatusCode};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use tokio::time::timeout;
use tribune_core::acl::{KubernetesCluster, POD_TOKEN_FILE, ServiceAccountClaims, TokenReviewConfig, TokenSecret};

use crate::guarded_request::{guarded_request, read_response};

const POD_CA_FILE: &str = "/var/run/secrets/kubernetes.io/serviceaccount/ca.crt";

/// The annotation of a service account that replaces its name in a login.
const SERVICE_NAME_ANNOTATION: &str = "consul.hashicorp.com/service-name";
/// The field of a review that names the node of the token's pod, since Kubernetes 1.30.
const NODE_NAME_EXTRA: &str = "authentication.kubernetes.io/node-name";
/// Timeout for the calls of one login, including their name lookups.
const REVIEW_TIMEOUT: Duration = Duration::from_secs(10).saturating_add(tribune_core::NAME_LOOKUP_TIMEOUT);
/// Maximum size of a response during a login, in bytes. Annotations are limited to half of this.
const REVIEW_BYTES_MAX: usize = 512 << 10;
/// Maximum size of a token that is sent for review, in bytes. A real one has about a kilobyte.
const TOKEN_BYTES_MAX: usize = 16 << 10;

/// The reason a token was not accepted.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum TokenReviewError {
    /// The token is not that of an existing service account, or is meant for another audience.
    #[error("{0}")]
    Rejected(&'static str),
    /// The cluster gave no verdict. The reason is meant for operators.
    #[error("{0}")]
    Unavailable(String),
}

/// Returns the cluster in which this process runs, with the pod's current token.
pub async fn pod_cluster() -> Result<KubernetesCluster, String> {
    let variable = |name| std::env::var(name).map_err(|_| format!("not running in a pod: {name} is not set"));
    let host = variable("KUBERNETES_SERVICE_HOST")?;
    let port = variable("KUBERNETES_SERVICE_PORT")?;
    let host = if host.contains(':') { format!("https://[{host}]:{port}") } else { format!("https://{host}:{port}") };
    let read = async |path| tokio::fs::read_to_string(path).await.map_err(|error| format!("{path}: {error}"));
    let token = TokenSecret::new(read(POD_TOKEN_FILE).await?.trim());
    Ok(KubernetesCluster { host, authorities: read(POD_CA_FILE).await?, token })
}

/// Reads the object at `path`, which may have a query. Returns `None` if it does not exist. The caller bounds the wait.
pub async fn get_object<T: DeserializeOwned>(
    cluster: &KubernetesCluster,
    path: &str,
    bytes_max: usize,
) -> Result<Option<T>, String> {
    call_api(cluster, path, None, bytes_max).await
}

/// Checks, without calling the cluster, that its address is allowed and that its certificates and token are usable.
pub async fn check_review_config(config: &TokenReviewConfig) -> Result<(), String> {
    let check = async {
        let cluster = review_cluster(config).await?;
        guarded_request(Method::GET, &api_url(&cluster, ""), &cluster.authorities).await.map(drop)
    };
    timeout(REVIEW_TIMEOUT, check).await.map_err(|_| "timed out resolving Config.Host".to_owned())?
}

/// Has the cluster review a token, and returns its service account.
pub async fn review_token(config: &TokenReviewConfig, token: &str) -> Result<ServiceAccountClaims, TokenReviewError> {
    use TokenReviewError::{Rejected, Unavailable};
    if token.len() > TOKEN_BYTES_MAX {
        return Err(Rejected("the bearer token is too long"));
    }

    let review = async {
        let cluster = review_cluster(config).await.map_err(Unavailable)?;
        let spec = json!({"token": token, "audiences": config.audiences});
        let body = json!({"apiVersion": "authentication.k8s.io/v1", "kind": "TokenReview", "spec": spec});
        let path = "/apis/authentication.k8s.io/v1/tokenreviews";
        let review = call_api(&cluster, path, Some(&body), REVIEW_BYTES_MAX).await.map_err(Unavailable)?;
        let review: Value = review.ok_or_else(|| Unavailable(format!("{path} was not found")))?;
        let mut claims = read_review(&review["status"], &config.audiences).map_err(Rejected)?;
        // The API server caches reviews, so only this read shows at once that an account was deleted.
        let path = format!("/api/v1/namespaces/{}/serviceaccounts/{}", claims.namespace, claims.name);
        let account: Option<Value> = get_object(&cluster, &path, REVIEW_BYTES_MAX).await.map_err(Unavailable)?;
        let account = account.filter(|account| account["metadata"]["uid"] == claims.uid);
        let account = account.ok_or(Rejected("the service account no longer exists"))?;
        if let Some(name) = account["metadata"]["annotations"][SERVICE_NAME_ANNOTATION].as_str() {
            name.clone_into(&mut claims.name);
        }
        Ok(claims)
    };

    let too_late = |_| Unavailable(format!("no response within {} seconds", REVIEW_TIMEOUT.as_secs()));
    timeout(REVIEW_TIMEOUT, review).await.map_err(too_late)?
}

async fn review_cluster(config: &TokenReviewConfig) -> Result<KubernetesCluster, String> {
    match &config.cluster {
        Some(cluster) => Ok(cluster.clone()),
        None => pod_cluster().await.map_err(|reason| format!("Config.Host is required: {reason}")),
    }
}

/// Returns the service account in the status of a TokenReview.
fn read_review(status: &Value, audiences: &[String]) -> Result<ServiceAccountClaims, &'static str> {
    if status["authenticated"] != true {
        return Err("Kubernetes rejected the bearer token");
    }
    // An authenticator that knows nothing of audiences returns none.
    let mut confirmed = status["audiences"].as_array().into_iter().flatten();
    if !audiences.is_empty() && !confirmed.any(|confirmed| audiences.iter().any(|expected| confirmed == expected)) {
        return Err("the bearer token was issued for another audience");
    }

    let is_name = |name: &str| name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-.".contains(&byte));
    let user = status["user"]["username"].as_str().and_then(|user| user.strip_prefix("system:serviceaccount:"));
    let account = user.and_then(|user| user.split_once(':')).filter(|(space, name)| is_name(space) && is_name(name));
    let (namespace, name) = account.ok_or("the bearer token does not belong to a service account")?;
    let uid = status["user"]["uid"].as_str().unwrap_or_default().to_owned();
    Ok(ServiceAccountClaims {
        namespace: namespace.to_owned(),
        name: name.to_owned(),
        object_name: name.to_owned(),
        uid,
        node_name: status["user"]["extra"][NODE_NAME_EXTRA][0].as_str().unwrap_or_default().to_owned(),
    })
}

/// Consul accepts a host without a scheme.
fn api_url(cluster: &KubernetesCluster, path: &str) -> String {
    let scheme = if cluster.host.contains("://") { "" } else { "https://" };
    format!("{scheme}{}{path}", cluster.host.trim_end_matches('/'))
}

/// Sends a POST if there is a body, and otherwise a GET.
async fn call_api<T: DeserializeOwned>(
    cluster: &KubernetesCluster,
    path: &str,
    body: Option<&Value>,
    bytes_max: usize,
) -> Result<Option<T>, String> {
    let url = api_url(cluster, path);
    let method = if body.is_some() { Method::POST } else { Method::GET };
    let request = guarded_request(method, &url, &cluster.authorities).await?.bearer_auth(cluster.token.expose_secret());
    match read_response(body.into_iter().fold(request, |request, body| request.json(body)), bytes_max).await? {
        (StatusCode::NOT_FOUND, _) => Ok(None),
        (status, body) if status.is_success() => {
            serde_json::from_slice(&body).map_err(|error| format!("{url}: {error}"))
        }
        (status, body) => {
            let failure: Value = serde_json::from_slice(&body).unwrap_or_default();
            Err(format!("{url} responded with {status}: {}", failure["message"].as_str().unwrap_or_default()))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_review_must_confirm_a_service_account_and_the_audience() {
        let read = |is_valid: bool, user: &str, confirmed: &[&str], expected: &[&str]| {
            let status = json!({"authenticated": is_valid, "user": {"username": user}, "audiences": confirmed});
            let expected: Vec<String> = expected.iter().map(ToString::to_string).collect();
            read_review(&status, &expected).map(|it| format!("{}/{}", it.namespace, it.name)).ok()
        };
        let account = "system:serviceaccount:shop:web";
        assert_eq!(read(true, account, &["api"], &[]).unwrap(), "shop/web");
        assert_eq!(read(true, account, &["b"], &["a", "b"]).unwrap(), "shop/web");
        assert_eq!(read(false, account, &[], &[]), None);
        assert_eq!(read(true, account, &[], &["a"]), None);
        assert_eq!(read(true, "admin", &[], &[]), None);
        assert_eq!(read(true, "system:serviceaccount:shop:../secrets/x", &[], &[]), None);
    }

    #[test]
    fn a_review_names_the_node_of_a_pod() {
        let mut status = json!({"authenticated": true, "user": {"username": "system:serviceaccount:shop:web"}});
        assert_eq!(read_review(&status, &[]).unwrap().node_name, "");
        status["user"]["extra"] = json!({"authentication.kubernetes.io/node-name": ["a.internal"]});
        assert_eq!(read_review(&status, &[]).unwrap().node_name, "a.internal");
    }
}
