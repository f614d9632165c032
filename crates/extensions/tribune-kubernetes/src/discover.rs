//! `tribune-kubernetes discover`: prints the addresses of pods, for `exec=` in the `retry_join` of an agent outside the
//! cluster.

use std::path::PathBuf;

use anyhow::anyhow;
use clap::ArgAction::Set;
use k8s_openapi::api::core::v1::Pod;
use kube::Api;
use kube::api::ListParams;

use crate::cluster::{RESPONSE_TIMEOUT, connect_to_cluster, describe_error};

/// Prints the join address of each running pod, whether it is ready or not.
#[derive(clap::Args)]
pub(crate) struct DiscoverArguments {
    /// Kubeconfig file. Defaults to that of kubectl, or to the pod's service account.
    #[arg(long, value_name = "FILE")]
    kubeconfig: Option<PathBuf>,
    /// Namespace of the pods.
    #[arg(long, value_name = "NAME", default_value = "default")]
    namespace: String,
    /// Labels that the pods must have, such as app=tribune,component=server.
    #[arg(long, value_name = "SELECTOR")]
    label_selector: Option<String>,
    /// Fields that the pods must have.
    #[arg(long, value_name = "SELECTOR")]
    field_selector: Option<String>,
    /// Prints the address of each pod's host instead of its own.
    #[arg(long, action = Set, num_args = 0..=1, default_value = "false", default_missing_value = "true")]
    host_network: bool,
}

pub(crate) async fn run(arguments: &DiscoverArguments) -> anyhow::Result<()> {
    let pods: Api<Pod> = Api::namespaced(
        connect_to_cluster(arguments.kubeconfig.as_deref(), RESPONSE_TIMEOUT).await?,
        &arguments.namespace,
    );
    let label_selector = arguments.label_selector.clone();
    let field_selector = arguments.field_selector.clone();
    let pods = pods.list(&ListParams { label_selector, field_selector, ..ListParams::default() }).await;
    for pod in pods.map_err(|error| anyhow!("failed to list pods: {}", describe_error(&error)))? {
        if let Some(address) = tribune_auto_join::pod_address(&serde_json::to_value(pod)?, arguments.host_network) {
            println!("{address}");
        }
    }
    Ok(())
}
