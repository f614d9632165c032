//! One test per Service type and group of annotations.

use std::sync::Arc;

use serde_json::{Value, from_value, json};

use super::*;
use crate::sync::annotations::is_selected;
use crate::sync::arguments::parse_flags;

fn pod(name: &str, address: &str, is_ready: bool) -> Value {
    let target = json!({"kind": "Pod", "name": name, "uid": name});
    json!({"addresses": [address], "conditions": {"ready": is_ready}, "nodeName": "n1", "zone": "a", "targetRef": target})
}

fn slice(family: &str, endpoints: &[Value]) -> Value {
    let ports = json!([{"name": "grpc", "port": 9090}, {"name": "http", "port": 8080}]);
    json!({"metadata": {}, "addressType": family, "endpoints": endpoints, "ports": ports})
}

fn objects(mut spec: Value, annotations: &[(&str, &str)], slices: &[Value]) -> ServiceObjects {
    spec["ports"] = json!([{"name": "http", "port": 80, "nodePort": 30080}, {"name": "grpc", "port": 90}]);
    spec["selector"] = json!({"app": "web"});
    let annotations = annotations.iter().map(|(key, value)| (format!("consul.hashicorp.com/service-{key}"), value));
    let metadata = json!({"name": "web", "namespace": "shop", "annotations": BTreeMap::from_iter(annotations)});
    let status = json!({"loadBalancer": {"ingress": [{"hostname": "lb.example"}]}});
    let service = Arc::new(from_value(json!({"metadata": metadata, "spec": spec, "status": status})).unwrap());
    ServiceObjects { service, slices: slices.iter().map(|it| Arc::new(from_value(it.clone()).unwrap())).collect() }
}

/// Maps a ClusterIP Service with one pod per readiness.
pub(in crate::sync) fn desired(annotations: &[(&str, &str)], pods: &[bool]) -> DesiredService {
    let pods = pods.iter().enumerate().map(|(at, is_ready)| pod(&format!("p{at}"), &format!("10.0.0.{at}"), *is_ready));
    let objects = objects(json!({}), annotations, &[slice("IPv4", &pods.collect::<Vec<_>>())]);
    DesiredService::new(&objects, &NodeAddresses::new(), &parse_flags("--service-name-namespace=shop").rules)
}

fn map(spec: Value, flags: &str, slices: &[Value]) -> Vec<DesiredInstance> {
    let addresses =
        json!([{"type": "InternalIP", "address": "10.1.0.1"}, {"type": "ExternalIP", "address": "1.1.1.1"}]);
    let nodes = [("n1".to_owned(), from_value(addresses).unwrap())].into();
    DesiredService::new(&objects(spec, &[], slices), &nodes, &parse_flags(flags).rules).instances.unwrap()
}

#[test]
fn each_type_of_service_has_its_own_addresses() {
    let slices = [slice("IPv4", &[pod("a", "10.0.0.1", false), pod("b", "10.0.0.2", true)])];
    let pods = "10.0.0.1:8080 NotReady, 10.0.0.2:8080 Ready";
    for (spec, flags, expected) in [
        (json!({}), "", pods),
        (json!({}), "--cluster-ip-services=false", ""),
        (json!({"externalIPs": ["2.2.2.2"]}), "", "2.2.2.2:80 Ready"),
        (json!({"type": "NodePort"}), "", "1.1.1.1:30080 Ready"),
        (json!({"type": "NodePort"}), "--node-port-address=InternalOnly", "10.1.0.1:30080 Ready"),
        (json!({"type": "LoadBalancer"}), "", "lb.example:80 Ready"),
        (json!({"type": "LoadBalancer"}), "--load-balancer-endpoints", pods),
        (json!({"type": "ExternalName", "externalName": "db.example"}), "", "db.example:80 Ready"),
    ] {
        let line = |it: &DesiredInstance| format!("{}:{} {:?}", it.record.address, it.record.port, it.readiness);
        assert_eq!(
            map(spec.clone(), flags, &slices).iter().map(line).collect::<Vec<_>>().join(", "),
            expected,
            "{spec}"
        );
    }
    assert_eq!(map(json!({"type": "LoadBalancer"}), "", &[])[0].readiness, BackendReadiness::NotReady);
}

#[test]
fn a_pod_is_one_instance_whatever_slices_and_families_it_is_in() {
    let v4 = slice("IPv4", &[pod("a", "10.0.0.1", true)]);
    let found = map(json!({}), "", &[slice("IPv6", &[pod("a", "fd00::1", true)]), v4.clone(), v4]);
    let [DesiredInstance { record, .. }] = &found[..] else { panic!("{} instances", found.len()) };
    assert_eq!((record.address.as_str(), record.id.len()), ("10.0.0.1", "web-shop-".len() + 12));
    assert_eq!(record.tagged_addresses["lan_ipv6"].address, "fd00::1");
    assert_eq!([&record.meta["external-k8s-ref-name"], &record.meta["port-grpc"]], ["a", "9090"]);
}

#[test]
fn annotations_set_the_name_port_tags_metadata_and_weight() {
    let given = [("name", "front"), ("port", "grpc"), ("tags", r"a, b\,c"), ("meta-team", "x"), ("weight", "7")];
    let record = desired(&given, &[true]).instances.unwrap().remove(0).record;
    assert_eq!((record.service.as_str(), record.port, record.weights.passing), ("front", 9090, 7));
    assert_eq!((record.tags.join("|"), record.meta["team"].as_str()), ("k8s|a|b,c".to_owned(), "x"));
    let port = |text| desired(&[("port", text)], &[true]).instances.unwrap()[0].record.port;
    assert_eq!(["9090", "90", "7000"].map(port), [9090, 9090, 7000]);
}

#[test]
fn only_a_listed_namespace_may_add_instances_to_another_service() {
    for (flags, name, is_allowed) in [
        ("", "billing", false),
        ("", "web-bank", false),
        ("", "front-shop", true),
        ("--prefix=k8s-", "front-shop", false),
        ("--namespace-suffix=false", "billing", false),
        ("--namespace-suffix=false", "web", true),
        ("--service-name-namespace=bank", "billing", false),
        ("--service-name-namespace=bank,shop", "billing", true),
        ("--service-name-namespace=*", "billing", true),
    ] {
        let objects = objects(json!({"externalIPs": ["2.2.2.2"]}), &[("name", name)], &[]);
        let desired = DesiredService::new(&objects, &NodeAddresses::new(), &parse_flags(flags).rules);
        assert_eq!(desired.instances.is_ok(), is_allowed, "{flags} {name}");
    }
}

#[test]
fn invalid_annotations_fail_the_service_but_keep_its_backends() {
    let long = "x".repeat(INSTANCE_BYTES_MAX);
    for given in
        [("port", "none"), ("weight", "0"), ("sync", "maybe"), ("meta-a.b", "x"), ("name", "consul"), ("tags", &long)]
    {
        let desired = desired(&[given], &[true]);
        assert!(desired.instances.is_err() && desired.backends.len() == 1, "{}", given.0);
    }
    let with_priority = |text| desired(&[("meta-tribune-priority", text)], &[true]).instances;
    assert!(with_priority("2").is_ok());
    assert!(with_priority("high").is_err_and(|reason| reason.contains("tribune-priority must be a whole number")));
}

#[test]
fn namespaces_and_the_sync_annotation_select_services() {
    let selected = |flags, given: &[_]| is_selected(&objects(json!({}), given, &[]).service, &parse_flags(flags).rules);
    assert!(selected("", &[]) && selected("--default-sync=false", &[("sync", "true")]));
    assert!(!selected("", &[("sync", "false")]) && !selected("--default-sync=false", &[]));
    assert!(!selected("--deny-namespace=a,shop", &[("sync", "true")]) && !selected("--allow-namespace=a", &[]));
}

#[test]
fn generated_instance_size_is_limited() {
    let tags = "a,".repeat(4_000);
    assert!(desired(&[("tags", &tags)], &[true]).instances.is_ok());
    assert!(desired(&[("tags", &tags)], &[true; 200]).instances.is_err_and(|reason| reason.contains("in total")));
    let with_ports = |count: usize| {
        let mut objects = objects(json!({"externalIPs": ["2.2.2.2"]}), &[], &[]);
        let ports =
            (1..=count).map(|number| from_value(json!({"name": format!("p{number}"), "port": number})).unwrap());
        Arc::make_mut(&mut objects.service).spec.as_mut().unwrap().ports = Some(ports.collect());
        DesiredService::new(&objects, &NodeAddresses::new(), &parse_flags("").rules).instances
    };
    assert_eq!(with_ports(PORTS_MAX).unwrap()[0].record.ports.len(), PORTS_MAX);
    assert!(with_ports(PORTS_MAX + 1).is_err());
}
