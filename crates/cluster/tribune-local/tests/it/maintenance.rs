//! Tests for the adoption of maintenance requests from the catalog.

use std::sync::Arc;

use tribune_core::acl::TokenSecret;
use tribune_core::check::MaintenanceRequest;
use tribune_core::reconcile::registration_command;
use tribune_core::{Authority, Check, ServiceInstance, ServiceName, SyncTarget};
use tribune_local::{Config, StoreLocation};

use crate::datacenter::{Datacenter, node};
use crate::tokens::{proposals, start};
use crate::{instance, memory, service};

const WEB_CHECK: &str = "_service_maintenance:Web";

/// Records a request as a server does.
fn request(catalog: &Datacenter, service: Option<&str>, enable: bool) {
    let request = MaintenanceRequest::new(service.map(instance).as_ref(), enable, "upgrade").unwrap();
    catalog.apply(registration_command(&node(), true, None, vec![request.to_marked_check()]));
}

fn stored(catalog: &Datacenter, id: &str) -> Option<Check> {
    let state = catalog.newest();
    Some(state.view(&Authority::Unrestricted).node(node().name.as_str())?.check(id)?.check.value.clone())
}

#[tokio::test]
async fn an_adopted_request_is_saved_and_synced_with_the_token_of_its_owner() {
    let catalog = Datacenter::new();
    let directory = tempfile::tempdir().unwrap();
    let config = || Config::new(node(), StoreLocation::Directory(directory.path().to_owned()));
    let (agent, running) = start(config(), &catalog).await;
    agent.with_token(Some(TokenSecret::new("web"))).register_service(service("Web"), vec![], false).await.unwrap();
    proposals(&catalog);
    [None, Some("Web"), Some("written")].into_iter().for_each(|service| request(&catalog, service, true));
    agent.sync_now().await.unwrap();

    let mut written = proposals(&catalog);
    written.sort();
    let expected =
        ["agent: +_node_maintenance", "file: +_service_maintenance:written", "web: +_service_maintenance:Web"];
    assert_eq!(written, expected);

    let plain = MaintenanceRequest::new(Some(&instance("Web")), true, "upgrade").unwrap().to_plain_check();
    assert_eq!(stored(&catalog, WEB_CHECK), Some(plain));
    running.stop().await;

    // After a leave, the instance returns together with its check, so it never gets traffic.
    let catalog = Datacenter::new();
    let (agent, running) = start(config(), &catalog).await;
    catalog.eventually("the node is drained", |it| it.status("_node_maintenance").is_some()).await;
    let written = proposals(&catalog);
    assert!(written.contains(&format!("web: +Web +{WEB_CHECK}")), "{written:?}");
    assert!(written.contains(&"agent: +_node_maintenance".to_owned()), "{written:?}");
    request(&catalog, Some("Web"), false);
    agent.sync_now().await.unwrap();
    assert_eq!(proposals(&catalog), ["web: -_service_maintenance:web"]);
    assert!(agent.snapshot().check(WEB_CHECK).is_none() && stored(&catalog, WEB_CHECK).is_none());
    running.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_request_for_another_service_with_the_same_instance_id_is_reverted() {
    let catalog = Datacenter::new();
    let (agent, running) = start(memory(), &catalog).await;
    agent.register_service(service("Web"), vec![], false).await.unwrap();
    let impostor = ServiceInstance { name: ServiceName::new("other").unwrap(), ..service("Web") };
    catalog.apply(registration_command(&node(), true, Some(impostor), Vec::new()));
    request(&catalog, Some("Web"), true);
    agent.sync_now().await.unwrap();
    assert!(agent.snapshot().check(WEB_CHECK).is_none() && stored(&catalog, WEB_CHECK).is_none());
    running.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_request_in_a_provisional_catalog_is_neither_adopted_nor_reverted() {
    let catalog = Datacenter::new();
    let provisional = Datacenter::new();
    let (agent, running) = start(memory(), &catalog).await;
    request(&provisional, None, true);
    let target: Arc<dyn SyncTarget> = Arc::new(provisional.clone() as Arc<dyn tribune_core::Catalog>);
    agent.set_provisional_targets([(1, target)].into());
    provisional.eventually("the first round has started", |it| it.has_service("written")).await;
    agent.register_service(service("later"), vec![], false).await.unwrap();
    provisional.eventually("the first round has ended", |it| it.has_service("later")).await;
    assert!(agent.snapshot().check("_node_maintenance").is_none());
    assert!(stored(&provisional, "_node_maintenance").is_some());
    running.stop().await;
}
