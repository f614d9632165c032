//! `provider=k8s`: the running pods of the cluster that this agent runs in.

use std::net::{IpAddr, SocketAddr};

use serde_json::Value;
use tribune_auth::kubernetes::{get_object, pod_cluster};

use crate::ADDRESSES_MAX;
use crate::arguments::JoinStringPairs;

/// The annotation of a pod that holds its gossip port, as a number or as the name of a container port.
const PORT_ANNOTATION: &str = "consul.hashicorp.com/auto-join-port";
/// Pods per request, and the maximum size of a response in bytes. A pod has about ten kilobytes.
const PAGE_PODS: &str = "100";
const PAGE_BYTES_MAX: usize = 16 << 20;

pub(crate) struct KubernetesPods {
    namespace: String,
    label_selector: String,
    field_selector: String,
    uses_host_network: bool,
}

impl KubernetesPods {
    pub(crate) fn parse(arguments: &mut JoinStringPairs) -> Result<Self, String> {
        let keys = ["kubeconfig", "namespace", "label_selector", "field_selector", "host_network"];
        let values = keys.map(|key| arguments.take(key));
        if values[0].is_some() {
            let flag = |(key, value): (&str, &Option<String>)| {
                let flag = format!("-{}={}", key.replace('_', "-"), value.as_ref()?);
                Some(if flag.contains([' ', '"']) { format!("{flag:?}") } else { flag })
            };
            let flags = keys.into_iter().zip(&values).filter_map(flag).collect::<Vec<_>>().join(" ");
            return Err(format!(
                "provider=k8s works only in a pod; use this instead: exec=tribune-kubernetes discover {flags}"
            ));
        }

        let [_, namespace, label_selector, field_selector, host_network] = values;
        let namespace = namespace.unwrap_or_else(|| "default".to_owned());
        if !namespace.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-') {
            return Err(format!("{namespace:?} is not a valid namespace"));
        }

        let uses_host_network = host_network.map_or(Ok(false), |text| text.to_lowercase().parse());
        Ok(Self {
            namespace,
            label_selector: label_selector.unwrap_or_default(),
            field_selector: field_selector.unwrap_or_default(),
            uses_host_network: uses_host_network.or(Err("host_network must be true or false"))?,
        })
    }

    pub(crate) async fn discover(&self) -> Result<Vec<String>, String> {
        let cluster = pod_cluster().await?;
        let mut addresses = Vec::new();
        let mut next = String::new();
        loop {
            let query = form_urlencoded::Serializer::new(String::new())
                .extend_pairs([("labelSelector", &self.label_selector), ("fieldSelector", &self.field_selector)])
                .extend_pairs([("limit", PAGE_PODS), ("continue", &next)])
                .finish();
            let path = format!("/api/v1/namespaces/{}/pods?{query}", self.namespace);
            let page: Value = get_object(&cluster, &path, PAGE_BYTES_MAX).await?.unwrap_or_default();
            let pods = page["items"].as_array().into_iter().flatten();
            addresses.extend(pods.filter_map(|pod| pod_address(pod, self.uses_host_network)));
            next = page["metadata"]["continue"].as_str().unwrap_or_default().to_owned();
            if next.is_empty() || addresses.len() >= ADDRESSES_MAX {
                return Ok(addresses);
            }
        }
    }
}

/// Returns the join address of a pod, given as JSON, or `None` if it is not running or its port is invalid. Readiness
/// is ignored, because servers become ready only after they have found each other.
pub fn pod_address(pod: &Value, uses_host_network: bool) -> Option<String> {
    let (ip_key, port_key) = if uses_host_network { ("hostIP", "hostPort") } else { ("podIP", "containerPort") };
    let status = Some(&pod["status"]).filter(|status| status["phase"] == "Running")?;
    let ip: IpAddr = status[ip_key].as_str()?.parse().ok()?;
    let Some(annotated) = pod["metadata"]["annotations"][PORT_ANNOTATION].as_str() else { return Some(ip.to_string()) };
    let containers = pod["spec"]["containers"].as_array().into_iter().flatten();
    let mut ports = containers.flat_map(|container| container["ports"].as_array().into_iter().flatten());
    let port = match ports.find(|port| port["name"] == annotated) {
        Some(port) => port[port_key].as_u64().or(port["containerPort"].as_u64())?.try_into().ok()?,
        None => annotated.parse().ok()?,
    };
    Some(SocketAddr::new(ip, port).to_string())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_running_pod_is_joined_at_its_annotated_port() {
        let address = |phase: &str, port: Option<&str>, on_host| {
            let pod = json!({
                "metadata": {"annotations": {PORT_ANNOTATION: port}},
                "spec": {"containers": [{}, {"ports": [{"name": "serf", "containerPort": 8301, "hostPort": 9301}]}]},
                "status": {"phase": phase, "podIP": "fd00::1", "hostIP": "10.0.0.1"},
            });
            pod_address(&pod, on_host)
        };
        assert_eq!(address("Running", None, false).unwrap(), "fd00::1");
        assert_eq!(address("Running", Some("serf"), false).unwrap(), "[fd00::1]:8301");
        assert_eq!(address("Running", Some("serf"), true).unwrap(), "10.0.0.1:9301");
        assert_eq!(address("Running", Some("7"), true).unwrap(), "10.0.0.1:7");
        assert_eq!([address("Pending", None, false), address("Running", Some("other"), false)], [None, None]);
    }
}
