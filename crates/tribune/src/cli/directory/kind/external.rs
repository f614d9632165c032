//! Services without an agent, as the body of `PUT /v1/catalog/register`.
//!
//! A file defines a node and at most one instance, named `ID on NODE`. Their checks belong to them, but not the status
//! of those: a file's `Status` is only that of a new check. Nodes that are not marked as external are never changed.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::ensure;
use futures::future::{try_join, try_join_all};
use serde_json::{Value, json};
use tribune_client::Error;
use tribune_client::catalog::{self, NodeBody, NodeService, NodeServices, RegistrationBody};
use tribune_client::health::{self, HealthCheck};
use tribune_client::txn::{OPERATIONS_MAX, TxnOperation};
use tribune_core::check::{EXTERNAL_NODE_KEY, ReservedCheck};
use tribune_core::membership::AGENT_META_KEY;
use tribune_core::{CheckDefinition, CheckKind, Command};

use super::{DecodedObject, explain_decoding, take_field};
use crate::cli::directory::object::{
    ObjectContent, ObjectId, ObjectKind, ObjectObstacle, ObjectSelection, SiteObject, SiteObjects,
};
use crate::cli::directory::site::{ApiSite, SiteReach};

const NAME_SEPARATOR: &str = " on ";

pub(super) fn decode(document: Value) -> anyhow::Result<Vec<DecodedObject>> {
    let mut body = RegistrationBody::from_body(document.to_string().as_bytes()).map_err(explain_decoding)?;
    ensure!(body.datacenter.is_empty(), "remove Datacenter: the folder's name decides that");
    ensure!(!body.node_meta.contains_key(AGENT_META_KEY), "NodeMeta cannot have {AGENT_META_KEY}");
    let mark = body.node_meta.entry(EXTERNAL_NODE_KEY.to_owned()).or_insert_with(|| "true".to_owned());
    ensure!(mark == "true", "{EXTERNAL_NODE_KEY} in NodeMeta must be \"true\"");
    Command::try_from(body.clone())?;

    let mut ids = BTreeSet::new();
    for check in &mut body.checks {
        if check.check_id.is_empty() {
            check.check_id.clone_from(&check.name);
        }
        tribune_api::convert::require_single_target(&check.definition)?;
        ensure!(ReservedCheck::of(&check.check_id).is_none(), "the check ID {} is reserved", check.check_id);
        ensure!(ids.insert(check.check_id.to_lowercase()), "two checks have the ID {}", check.check_id);
    }
    ensure!(ids.len() < OPERATIONS_MAX / 2, "a file can have at most {} checks", OPERATIONS_MAX / 2 - 1);
    split_registration(body)
}

/// Returns the node and the instance of a registration, each with its checks.
fn split_registration(mut body: RegistrationBody) -> anyhow::Result<Vec<DecodedObject>> {
    let (of_node, of_instance): (Vec<_>, Vec<_>) =
        std::mem::take(&mut body.checks).into_iter().partition(|check| check.service_id.is_empty());
    let service = body.service.take().map(with_defaults);
    let id = service.as_ref().map_or("", |service| &service.id);
    for check in &of_instance {
        ensure!(
            check.service_id.eq_ignore_ascii_case(id),
            "the ServiceID of check {} is not the ID of this Service",
            check.check_id
        );
    }

    let mut objects = Vec::new();
    if body.skip_node_update {
        ensure!(of_node.is_empty() && service.is_some(), "with SkipNodeUpdate, define only a Service and its checks");
    } else {
        objects.push(DecodedObject::new(ObjectKind::Node, &body.node, node_content(&body, &of_node)));
    }
    if let Some(service) = &service {
        let content = instance_content(&body.node, service, &of_instance);
        objects.push(DecodedObject { id: instance_id(&service.id, &body.node), content });
    }
    Ok(objects)
}

/// Fills in what the server would.
fn with_defaults(mut service: NodeService) -> NodeService {
    if service.id.is_empty() {
        service.id.clone_from(&service.service);
    }
    if (service.weights.passing, service.weights.warning) == (0, 0) {
        service.weights = Default::default();
    }
    let default = service.ports.iter().position(|port| port.default).unwrap_or(0);
    if let Some(port) = service.ports.get_mut(default) {
        port.default = true;
        service.port = port.port;
    }
    service
}

fn instance_id(id: &str, node: &str) -> ObjectId {
    ObjectId::new(ObjectKind::External, format!("{id}{NAME_SEPARATOR}{node}"))
}

/// Returns the instance's ID and the node in the name of an instance.
pub(super) fn split_name(name: &str) -> (&str, &str) {
    name.rsplit_once(NAME_SEPARATOR).unwrap_or(("", name))
}

fn node_content(node: &RegistrationBody, checks: &[HealthCheck]) -> ObjectContent {
    let mut body = json!(RegistrationBody { id: node.id.to_lowercase(), ..node.clone() });
    body["Checks"] = canonical_checks(checks);
    ObjectContent::of_body(&body)
}

fn instance_content(node: &str, service: &NodeService, checks: &[HealthCheck]) -> ObjectContent {
    let mut fields = json!(service);
    fields["Connect"] = json!({"Native": service.connect_native});
    if service.weights == Default::default() {
        take_field(&mut fields, "Weights");
    }
    if service.kind.is_empty() {
        take_field(&mut fields, "Proxy");
    }
    ObjectContent::of_body(&json!({"Node": node, "Service": fields, "Checks": canonical_checks(checks)}))
}

fn canonical_checks(checks: &[HealthCheck]) -> Value {
    let mut checks = checks.to_vec();
    checks.sort_by_key(|check| check.check_id.to_lowercase());
    for check in &mut checks {
        check.node.clear();
        check.output.clear();
        if check.definition.kind().is_some_and(|kind| kind.as_str() == check.kind) {
            check.kind.clear();
        }
    }
    json!(checks)
}

/// Adds the checks of a second definition of a node to the first. Returns `false` if the two contradict each other.
pub(in crate::cli::directory) fn merge_node(first: &mut ObjectContent, second: &ObjectContent) -> bool {
    let mut checks = BTreeMap::new();
    for check in first.list("Checks").iter().chain(second.list("Checks")) {
        let id = check["CheckID"].as_str().unwrap_or_default().to_lowercase();
        if checks.insert(id, check.clone()).is_some_and(|earlier| earlier != *check) {
            return false;
        }
    }
    let checks = Value::from_iter(checks.into_values());
    let with_checks = |content: &ObjectContent| {
        let mut fields = content.fields.clone();
        fields["Checks"] = checks.clone();
        ObjectContent::of_body(&fields)
    };
    *first = with_checks(first);
    *first == with_checks(second)
}

pub(super) fn make_comparable(content: &mut ObjectContent) {
    for check in content.fields.get_mut("Checks").and_then(Value::as_array_mut).into_iter().flatten() {
        take_field(check, "Status");
    }
    let node = content.text("/Node").to_lowercase();
    content.fields["Node"] = node.into();
}

/// Reads the selected nodes with all that is on them. [`ObjectSelection::All`] stands for the nodes without an agent.
pub(super) async fn read(site: &ApiSite, selection: &ObjectSelection) -> Result<SiteObjects, Error> {
    let mut stored = SiteObjects::new();
    let mut names: BTreeSet<String> = selection.names(ObjectKind::Node).into_iter().map(str::to_owned).collect();
    names.extend(selection.names(ObjectKind::External).iter().map(|name| split_name(name).1.to_owned()));
    if matches!(selection, ObjectSelection::All) {
        for node in site.read(catalog::nodes()).await?.value {
            match obstacle_of(&node) {
                None => drop(names.insert(node.node)),
                Some(ObjectObstacle::Agent) => {}
                obstacle => {
                    let id = ObjectId::new(ObjectKind::Node, node.node);
                    stored.insert(id, SiteObject { obstacle, ..SiteObject::default() });
                }
            }
        }
    }

    let nodes = try_join_all(names.iter().map(|name| read_node(site, name)));
    let (nodes, leases) = try_join(nodes, site.read(catalog::leases())).await?;
    for (name, mut objects) in names.iter().zip(nodes) {
        if leases.value.iter().any(|lease| lease.node.eq_ignore_ascii_case(name)) {
            objects.values_mut().for_each(|object| object.obstacle = Some(ObjectObstacle::Lease));
        }
        stored.extend(objects);
    }
    Ok(stored)
}

fn obstacle_of(node: &NodeBody) -> Option<ObjectObstacle> {
    if node.meta.contains_key(AGENT_META_KEY) {
        return Some(ObjectObstacle::Agent);
    }
    let is_external = node.meta.get(EXTERNAL_NODE_KEY).is_some_and(|value| value == "true");
    if is_external { None } else { Some(ObjectObstacle::NotExternal) }
}

async fn read_node(site: &ApiSite, name: &str) -> Result<SiteObjects, Error> {
    let (response, checks) = try_join(site.read(catalog::node(name).raw()), site.read(health::node(name))).await?;
    let malformed =
        |error: serde_json::Error| Error::Malformed { address: site.name.clone(), reason: error.to_string() };
    let raw: Value = serde_json::from_str(response.value.get()).map_err(malformed)?;
    let found: Option<NodeServices> = serde_json::from_value(raw.clone()).map_err(malformed)?;
    let mut stored = SiteObjects::new();
    // The endpoint also finds a node by its ID.
    let Some(NodeServices { node, services }) = found.filter(|found| found.node.node.eq_ignore_ascii_case(name)) else {
        return Ok(stored);
    };

    let mut checks = checks.value;
    if site.reach != SiteReach::Local && obstacle_of(&node).is_none() {
        try_join_all(checks.iter_mut().filter(|check| lacks_target(check)).map(|check| read_target(site, check)))
            .await?;
    }

    let registration = RegistrationBody {
        id: node.id.clone(),
        node: node.node.clone(),
        address: node.address.clone(),
        tagged_addresses: node.tagged_addresses.clone(),
        node_meta: node.meta.clone(),
        locality: node.locality.clone(),
        ..RegistrationBody::default()
    };
    let mut object = with_checks(&node, "", &checks, |checks| node_content(&registration, checks));
    object.create_index = node.create_index;
    object.modify_index = node.modify_index;
    stored.insert(ObjectId::new(ObjectKind::Node, &node.node), object);

    for (key, mut service) in services {
        service.connect_native = raw["Services"][&key]["Connect"]["Native"] == true;
        let content = |checks: &[HealthCheck]| instance_content(&node.node, &service, checks);
        let mut object = with_checks(&node, &service.id, &checks, content);
        object.create_index = service.create_index;
        object.modify_index = service.modify_index;
        stored.insert(instance_id(&service.id, &node.node), object);
    }
    if response.is_filtered {
        // This stands for the hidden instances, so that the node does not count as empty.
        let content = ObjectContent::of_body(&json!({"Node": node.node}));
        let hidden = SiteObject { content, obstacle: Some(ObjectObstacle::Hidden), ..SiteObject::default() };
        stored.insert(instance_id("(hidden)", &node.node), hidden);
    }
    Ok(stored)
}

/// Fills in the request of a check, which the lists of another datacenter omit. Its credentials stay masked.
async fn read_target(site: &ApiSite, check: &mut HealthCheck) -> Result<(), Error> {
    if let Some(read) = site.send(|| site.client.read_check(&check.node, &check.check_id, site.datacenter())).await? {
        check.definition = read.definition;
    }
    Ok(())
}

/// Builds the node or, with a `service_id`, an instance from its checks. Maintenance is not one of those.
fn with_checks(
    node: &NodeBody,
    service_id: &str,
    all_checks: &[HealthCheck],
    build_content: impl FnOnce(&[HealthCheck]) -> ObjectContent,
) -> SiteObject {
    let mut checks = all_checks.to_vec();
    checks.retain(|it| it.service_id.eq_ignore_ascii_case(service_id) && ReservedCheck::of(&it.check_id).is_none());
    let mut defined = checks.clone();
    let mut obstacle = obstacle_of(node);
    for check in &mut defined {
        // A check that nothing probes would stay critical in another cluster without its status.
        if check.definition != CheckDefinition::default() {
            check.status.clear();
            if lacks_target(check) {
                obstacle = obstacle.or(Some(ObjectObstacle::Hidden));
            }
        }
    }
    SiteObject { content: build_content(&defined), checks, obstacle, ..SiteObject::default() }
}

/// Returns whether the server has withheld a check's URL or command, as it does without `node:write`.
fn lacks_target(check: &HealthCheck) -> bool {
    let has_secret_target = [CheckKind::Http, CheckKind::Script].iter().any(|kind| kind.as_str() == check.kind);
    has_secret_target && check.definition.http.is_empty() && check.definition.script_args.is_empty()
}

/// Writes a node or an instance together with its checks, so that a new one is not in service without them.
pub(super) async fn write(site: &ApiSite, content: &ObjectContent, stored: Option<&SiteObject>) -> Result<(), Error> {
    let body =
        RegistrationBody::from_body(&content.to_body()).map_err(|error| Error::InvalidArgument(error.to_string()))?;
    let modify_index = stored.map_or(0, |stored| stored.modify_index);
    let mut operations = vec![match &body.service {
        Some(service) => TxnOperation::compare_and_set_service(&body.node, service, modify_index),
        None => TxnOperation::compare_and_set_node(&NodeBody {
            id: body.id,
            node: body.node.clone(),
            address: body.address,
            tagged_addresses: body.tagged_addresses,
            meta: body.node_meta,
            locality: body.locality,
            modify_index,
            ..NodeBody::default()
        }),
    }];

    let old_checks = stored.map_or(&[][..], |stored| &stored.checks);
    let is_same_address = stored.is_some_and(|stored| {
        let fields = ["/Address", "/Service/Address", "/Service/Port"];
        fields.iter().all(|field| stored.content.fields.pointer(field) == content.fields.pointer(field))
    });
    for old in old_checks {
        if !body.checks.iter().any(|check| check.check_id.eq_ignore_ascii_case(&old.check_id)) {
            operations.push(TxnOperation::delete_check(&body.node, &old.check_id));
        }
    }
    for check in body.checks {
        let old = old_checks.iter().find(|old| old.check_id.eq_ignore_ascii_case(&check.check_id));
        let check = with_health(HealthCheck { node: body.node.clone(), ..check }, old, is_same_address);
        operations.push(TxnOperation::set_check(&check));
    }
    site.transact(&operations).await
}

/// Gives a check its status. As with `catalog register`, an edit does not take a healthy instance out of service, and a
/// new address is probed first.
fn with_health(check: HealthCheck, old: Option<&HealthCheck>, is_same_address: bool) -> HealthCheck {
    match old {
        Some(old) if old.definition == check.definition => {
            HealthCheck { status: old.status.clone(), output: old.output.clone(), ..check }
        }
        Some(old) if is_same_address || old.definition.has_target_of(&check.definition) => {
            HealthCheck { status: old.status.clone(), ..check }
        }
        None if is_same_address && check.status.is_empty() => HealthCheck { status: "passing".to_owned(), ..check },
        Some(_) | None => check,
    }
}

pub(super) async fn delete(site: &ApiSite, kind: ObjectKind, stored: &SiteObject) -> Result<(), Error> {
    let node = stored.content.text("/Node");
    if kind == ObjectKind::External {
        let id = stored.content.text("/Service/ID");
        return site.transact(&[TxnOperation::compare_and_delete_service(node, id, stored.modify_index)]).await;
    }

    // A node's index does not cover its instances, and no request deletes only an empty node, so look once more.
    let now = site.read(catalog::node(node)).await?;
    if now.is_filtered || now.value.is_some_and(|found| !found.services.is_empty()) {
        return Err(Error::Refused { status: 409, message: "a service has been registered on it".to_owned() });
    }
    site.transact(&[TxnOperation::compare_and_delete_node(node, stored.modify_index)]).await
}
