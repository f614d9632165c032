//! Reads that involve other datacenters, on a server whose cache of them is a fake.

mod plans;

use std::sync::{Arc, Mutex};
use std::time::Duration;

use axum::body::Body;
use futures::future::BoxFuture;
use http::Request;
use serde_json::{Value, json};
use tokio::sync::watch;
use tribune_api::{EntrySettings, OriginAgent};
use tribune_core::acl::{DefaultPolicy, TokenSecret};
use tribune_core::config_entry::{ConfigChange, ConfigContent, ConfigEntry, SamenessGroup};
use tribune_core::federation::{
    ClusterId, CopyPosition, DatacenterEntry, FederationChange, RemoteCatalogs, RemoteServiceList, RemoteWatch,
    StaleCopyRead,
};
use tribune_core::state::{AccessScope, OutlineCounts};
use tribune_core::{
    Authority, CallError, Command, DatacenterName, FoldedName, FoundRecords, NodeName, ReadConsistency, SmallMap,
    Timestamp, Topic,
};

use crate::acl;
use crate::node::{TestNode, TestResponse};

/// The records of `dc2` and `dc3`. A datacenter without records is unreachable and not cached.
#[derive(Default)]
struct FakeCatalogs {
    /// The result of every read, if it is set.
    failure: Mutex<Option<CallError>>,
    records: Mutex<Vec<FoundRecords>>,
    generation: watch::Sender<u64>,
}

impl FakeCatalogs {
    /// Caches the current state of `source` as that of a datacenter. With an age, the datacenter is unreachable.
    fn store(&self, name: &str, source: &TestNode, age: Option<u64>) {
        let state = source.replica.state();
        let version = Some(state.index().0);
        let age = age.map(Duration::from_secs);
        let found = FoundRecords::new(DatacenterName::new(name).unwrap(), state, Authority::Anonymous);
        let mut records = self.records.lock().unwrap();
        records.retain(|other| other.datacenter != found.datacenter);
        records.push(FoundRecords { version, age, ..found });
        self.generation.send_modify(|generation| *generation += 1);
    }

    fn find(&self, datacenter: &DatacenterName) -> Result<FoundRecords, CallError> {
        let failure = self.failure.lock().unwrap().clone();
        if let Some(failure) = failure {
            return Err(failure);
        }
        if !self.nearest().contains(datacenter) {
            return Err(CallError::Refused("unknown".to_owned()));
        }
        let found = self.records.lock().unwrap().iter().find(|it| it.datacenter == *datacenter).cloned();
        found.ok_or_else(|| CallError::NotSent("down".to_owned()))
    }
}

impl RemoteCatalogs for FakeCatalogs {
    fn members(&self) -> Vec<DatacenterName> {
        self.nearest()
    }

    fn nearest(&self) -> Vec<DatacenterName> {
        ["dc2", "dc3"].map(|name| DatacenterName::new(name).unwrap()).to_vec()
    }

    fn cached_service(
        &self,
        name: &DatacenterName,
        _: &FoldedName,
        _: &Authority,
    ) -> Option<Result<FoundRecords, CallError>> {
        Some(self.find(name))
    }

    fn read_service<'a>(
        &'a self,
        name: &'a DatacenterName,
        _: &'a FoldedName,
        caller: &'a Authority,
    ) -> BoxFuture<'a, Result<FoundRecords, CallError>> {
        Box::pin(async move {
            let found = self.find(name)?;
            match caller.secret() {
                Some(secret) => resolve_at_source(found, secret),
                None => Ok(found),
            }
        })
    }

    fn list_services<'a>(
        &'a self,
        name: &'a DatacenterName,
        caller: &'a Authority,
    ) -> BoxFuture<'a, Result<RemoteServiceList, CallError>> {
        Box::pin(async move {
            let FoundRecords { state, age, .. } = self.find(name)?;
            let services = state.view(caller).services().map(|it| (it.name().clone(), it.tags().cloned().collect()));
            Ok(RemoteServiceList {
                services: services.collect(),
                index: state.index_of(&Topic::Services),
                age,
                is_filtered: false,
            })
        })
    }

    fn count_services<'a>(
        &'a self,
        datacenter: &'a DatacenterName,
        _: &'a Authority,
    ) -> BoxFuture<'a, Result<RemoteServiceList<OutlineCounts>, CallError>> {
        Box::pin(async move {
            let FoundRecords { state, age, .. } = self.find(datacenter)?;
            let outlines = state.summaries_after(tribune_core::Index(0), |_| true).unwrap().changed;
            let services = outlines.into_iter().map(|it| (it.name, it.counts)).collect();
            Ok(RemoteServiceList { services, index: state.index(), age, is_filtered: false })
        })
    }

    fn lacked_service(&self, _: &DatacenterName, _: &FoldedName, _: &Authority) -> bool {
        unreachable!("only DNS asks")
    }

    fn gap(&self, name: &DatacenterName, _: &Topic, _: &Authority) -> Duration {
        if self.find(name).is_ok() { Duration::ZERO } else { Duration::from_secs(60) }
    }

    fn read_stale_service<'a>(
        &'a self,
        name: &'a DatacenterName,
        service: &'a FoldedName,
        _: &'a Authority,
    ) -> BoxFuture<'a, Result<StaleCopyRead<FoundRecords>, CallError>> {
        Box::pin(async move {
            let value = self.find(name)?;
            let index = value.state.index_of(&Topic::Service(service.clone()));
            let is_absent = value.state.view(&value.authority).service(service.as_str()).is_none();
            let position =
                CopyPosition { index, age: value.age.unwrap_or_default(), is_absent, ..CopyPosition::default() };
            Ok(StaleCopyRead { value, position })
        })
    }

    fn read_stale_nodes<'a>(
        &'a self,
        datacenter: &'a DatacenterName,
        _: &'a Authority,
    ) -> BoxFuture<'a, Result<StaleCopyRead<FoundRecords>, CallError>> {
        Box::pin(async move {
            let value = self.find(datacenter)?;
            let index = value.state.index_of(&Topic::Nodes);
            let position = CopyPosition { index, age: value.age.unwrap_or_default(), ..CopyPosition::default() };
            Ok(StaleCopyRead { value, position })
        })
    }

    fn list_stale_services<'a>(
        &'a self,
        name: &'a DatacenterName,
        caller: &'a Authority,
    ) -> BoxFuture<'a, Result<StaleCopyRead<RemoteServiceList>, CallError>> {
        Box::pin(async move {
            let value = self.list_services(name, caller).await?;
            let position =
                CopyPosition { index: value.index, age: value.age.unwrap_or_default(), ..CopyPosition::default() };
            Ok(StaleCopyRead { value, position })
        })
    }

    fn generation(&self) -> u64 {
        *self.generation.borrow()
    }

    fn wait_for_change<'a>(&'a self, _: &'a RemoteWatch, seen: u64) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            self.generation.subscribe().wait_for(|generation| *generation > seen).await.unwrap();
        })
    }
}

/// Applies the rights that a token has in the datacenter of `found`, according to the ACLs in its state.
fn resolve_at_source(found: FoundRecords, secret: &TokenSecret) -> Result<FoundRecords, CallError> {
    let scope = AccessScope { datacenter: found.datacenter.clone(), default: DefaultPolicy::Deny };
    let token = found.state.authorize(secret, &scope, Timestamp(0));
    let token = token.ok_or_else(|| CallError::Denied("ACL not found".to_owned()))?;
    Ok(FoundRecords { authority: Authority::Token(Arc::new(token)), ..found })
}

/// Starts a server of `dc1`, and one of `dc2` with the instance `far`, which the former has cached. `dc3` is down.
async fn start(settings: EntrySettings) -> (TestNode, TestNode, Arc<FakeCatalogs>) {
    let far = TestNode::with(EntrySettings::default(), |config| config.name = DatacenterName::new("dc2").unwrap());
    let (node, far) = tokio::join!(TestNode::with(settings, |_| {}), far);
    let catalogs = Arc::new(FakeCatalogs::default());
    *node.others.catalogs.lock().unwrap() = Some(catalogs.clone());
    register(&far, "far", "passing").await;
    catalogs.store("dc2", &far, None);
    (node, far, catalogs)
}

/// Registers an instance of `web` that is tagged with the name of its node.
async fn register(node: &TestNode, name: &str, status: &str) {
    let body = json!({"Node": name, "Address": "10.0.0.1", "TaggedAddresses": {"wan": "198.51.100.1"},
                      "Service": {"Service": "web", "Tags": [name]},
                      "Check": {"Name": "c", "CheckID": "c", "Status": status, "ServiceID": "web"}});
    node.put_ok("/v1/catalog/register", &body.to_string()).await;
}

async fn write_group(node: &TestNode, includes_local: bool) {
    node.replica.read(ReadConsistency::Default).await.unwrap();
    let group = SamenessGroup { includes_local, members: vec!["dc2".into()], ..SamenessGroup::default() };
    let entry =
        ConfigEntry { name: "eu".into(), meta: SmallMap::default(), content: ConfigContent::SamenessGroup(group) };
    let command = Command::Config(Box::new(ConfigChange::Put { entry, expected: None }));
    node.replica.propose(&Authority::Unrestricted, command).await.unwrap();
}

/// Returns `node@datacenter` for each entry of a health response.
fn locations(entries: &Value) -> String {
    let location = |it: &Value| format!("{}@{}", it["Node"]["Node"], it["Node"]["Datacenter"]).replace('"', "");
    entries.as_array().unwrap().iter().map(location).collect::<Vec<_>>().join(" ")
}

/// Returns the values of `X-Cache`, `Age` and `X-Tribune-Unreachable`.
fn marks(response: &TestResponse) -> [&str; 3] {
    ["x-cache", "age", "x-tribune-unreachable"]
        .map(|name| response.headers.get(name).map_or("", |it| it.to_str().unwrap()))
}

/// Returns the response to a blocking query that is waiting when `change` runs.
async fn after_change(node: &TestNode, uri: &str, change: impl Future<Output = ()>) -> TestResponse {
    let index = node.get(uri).await.index();
    assert!(index < 1 << 53, "a double cannot hold the index {index} of {uri}");
    assert_eq!(node.get(&format!("{uri}&index={index}&wait=5ms")).await.index(), index, "{uri}");
    let blocking = format!("{uri}&index={index}&wait=60s");
    let (response, ()) = tokio::join!(node.get(&blocking), change);
    assert!(response.index() > index, "{uri}");
    response
}

#[tokio::test]
async fn a_cached_read_equals_the_response_of_its_datacenter() {
    let (node, far, catalogs) = start(EntrySettings::default()).await;
    register(&node, "near", "passing").await;
    register(&far, "ill", "critical").await;
    catalogs.store("dc2", &far, None);

    for uri in [
        "/v1/health/service/web?cached",
        "/v1/health/service/web?cached&passing&pretty",
        "/v1/catalog/service/web?cached&tag=ill",
        "/v1/catalog/service/web?cached&filter=Node==far",
        "/v1/catalog/services?cached",
    ] {
        let expected = far.get(uri).await;
        node.get(uri).await;
        for (parameter, expected_marks) in [("dc", ["MISS", "", ""]), ("datacenter", ["HIT", "0", ""])] {
            let response = node.get(&format!("{uri}&{parameter}=dc2")).await;
            assert_eq!(
                (response.status_and_text(), response.index()),
                (expected.status_and_text(), expected.index()),
                "{uri}"
            );
            assert_eq!(marks(&response), expected_marks, "{uri}");
        }
    }

    let change = async {
        register(&far, "ill", "passing").await;
        catalogs.store("dc2", &far, None);
    };
    let response = after_change(&node, "/v1/health/service/web?cached&passing&dc=dc2", change).await;
    assert_eq!(locations(&response.json()), "far@dc2 ill@dc2");
}

#[tokio::test]
async fn a_stale_read_is_marked_and_bounded_by_the_client() {
    let (node, far, catalogs) = start(EntrySettings::default()).await;
    catalogs.store("dc2", &far, Some(30));
    let uri = "/v1/health/service/web?cached&dc=";
    let response = node.get(&format!("{uri}dc2")).await;
    assert_eq!(marks(&response), ["HIT", "30", "dc2"]);
    assert_eq!(response.headers["x-consul-knownleader"], "false");

    for (control, status) in [
        ("max-age=60", 200),
        ("max-age=10", 500),
        ("max-age=60, must-revalidate", 500),
        ("max-age=10, stale-if-error=60", 200),
        ("stale-if-error=10", 500),
    ] {
        let response = node.request(Request::get(format!("{uri}dc2")).header("cache-control", control), "").await;
        assert_eq!(response.status, status, "{control}");
        if status == 500 {
            assert_eq!(response.status_and_text().1, "Remote DC has no server currently reachable");
        }
    }

    assert_eq!(node.get(&format!("{uri}dc9")).await.status_and_text(), (500, "No path to datacenter"));
}

#[tokio::test]
async fn the_union_covers_all_datacenters_and_names_the_missing() {
    let (node, far, catalogs) = start(EntrySettings { translates_addresses: true, ..EntrySettings::default() }).await;
    assert_eq!(node.get("/v1/catalog/datacenters").await.json(), json!(["dc1", "dc2", "dc3"]));
    let uri = "/v1/health/service/web?dc=_all";
    let response = after_change(&node, uri, register(&node, "near", "passing")).await;
    assert_eq!((locations(&response.json()).as_str(), marks(&response)), ("near@dc1 far@dc2", ["", "", "dc3"]));
    let catalog = node.get("/v1/catalog/service/web?dc=_all").await.json();
    assert_eq!([&catalog[0]["Address"], &catalog[1]["Address"]], ["10.0.0.1", "198.51.100.1"]);
    let response = after_change(&node, uri, async { catalogs.store("dc2", &far, Some(0)) }).await;
    assert_eq!((locations(&response.json()).as_str(), marks(&response)), ("near@dc1", ["", "", "dc2,dc3"]));
    let response = after_change(&node, uri, register(&node, "near", "critical")).await;
    assert_eq!((locations(&response.json()).as_str(), marks(&response)), ("near@dc1 far@dc2", ["", "1", "dc2,dc3"]));
    let services = node.get("/v1/catalog/services?dc=_all").await;
    assert_eq!((&services.json()["web"], marks(&services)), (&json!(["far", "near"]), ["", "1", "dc2,dc3"]));
    assert_eq!(node.get("/v1/catalog/services?dc=_all&node-meta=a:b").await.status, 400);
}

#[tokio::test]
async fn a_group_fails_over_to_the_first_healthy_match() {
    let (node, _far, _) = start(EntrySettings::default()).await;
    let uri = "/v1/health/service/web?sg=eu";
    assert_eq!(node.get(uri).await.status_and_text(), (400, "Sameness group \"eu\" does not exist in datacenter dc1"));
    write_group(&node, true).await;
    register(&node, "near", "critical").await;
    assert_eq!(locations(&node.get(uri).await.json()), "far@dc2");
    assert_eq!(locations(&node.get(&format!("{uri}&tag=near")).await.json()), "near@dc1");
    assert_eq!(locations(&after_change(&node, uri, register(&node, "near", "warning")).await.json()), "near@dc1");

    for parameter in ["passing", "tag=far", "filter=Node.Node==far"] {
        assert_eq!(locations(&node.get(&format!("{uri}&{parameter}")).await.json()), "far@dc2", "{parameter}");
    }
    assert_eq!(locations(&after_change(&node, uri, write_group(&node, false)).await.json()), "far@dc2");
    assert_eq!(node.get(&format!("{uri}&tag=near")).await.json(), json!([]));
    for refused in ["catalog/service/web?", "health/connect/web?", "health/service/web?dc=_all&"] {
        assert_eq!(node.get(&format!("/v1/{refused}sameness-group=eu")).await.status, 400, "{refused}");
    }
}

#[tokio::test]
async fn a_prepared_query_fails_over_to_cached_instances() {
    let (node, far, catalogs) = start(EntrySettings::default()).await;
    let failover = json!({"Datacenters": ["dc9", "dc3", "dc2"]});
    let query = json!({"Name": "q", "Service": {"Service": "web", "Failover": failover}});
    node.request(Request::post("/v1/query"), query.to_string()).await.json();

    let uri = "/v1/query/q/execute?limit=1";
    let outcome = |response: &TestResponse| {
        let body = response.json();
        json!([locations(&body["Nodes"]), body["Datacenter"], body["Failovers"]])
    };
    catalogs.store("dc2", &far, Some(30));
    let response = node.get(uri).await;
    assert_eq!((outcome(&response), marks(&response)), (json!(["far@dc2", "dc2", 2]), ["", "30", "dc9,dc3,dc2"]));

    let change = async {
        register(&far, "far", "critical").await;
        catalogs.store("dc2", &far, None);
    };
    let response = after_change(&node, uri, change).await;
    assert_eq!((outcome(&response), marks(&response)), (json!(["", "dc1", 2]), ["", "", "dc9,dc3"]));
    let response = after_change(&node, uri, register(&node, "a", "passing")).await;
    assert_eq!(outcome(&response), json!(["a@dc1", "dc1", 0]));

    // The shuffle does not count as a change.
    register(&node, "b", "passing").await;
    let index = node.get(uri).await.index();
    for _ in 0..8 {
        assert_eq!(node.get(&format!("{uri}&index={index}&wait=1ms")).await.index(), index);
    }
}

#[tokio::test]
async fn a_drained_datacenter_ranks_between_the_reachable_and_the_unreachable() {
    let (node, far, catalogs) = start(EntrySettings::default()).await;
    write_group(&node, true).await;
    register(&node, "near", "passing").await;
    let set_drain = async |method: &str| {
        let request = Request::builder().method(method).uri("/v1/tribune/datacenters/dc1/drain");
        assert_eq!(node.request(request, "").await.status_and_text(), (200, "true"));
    };
    let find = async |query: &str| locations(&node.get(&format!("/v1/health/service/web?{query}")).await.json());

    for (scope, usual) in [("sg=eu", "near@dc1"), ("dc=_all", "near@dc1 far@dc2")] {
        let uri = format!("/v1/health/service/web?{scope}");
        assert_eq!(locations(&after_change(&node, &uri, set_drain("PUT")).await.json()), "far@dc2");
        assert_eq!(find("dc=dc1").await, "near@dc1");
        assert_eq!(find("dc=_all&fallbacks").await, "far@dc2 near@dc1");
        assert_eq!(find(&format!("{scope}&tag=near")).await, "near@dc1");
        assert_eq!(node.get("/v1/catalog/service/web?dc=_all&filter=Node==near").await.json()[0]["Node"], "near");

        catalogs.store("dc2", &far, Some(30));
        assert_eq!(find(scope).await, "near@dc1");
        catalogs.store("dc2", &far, None);
        assert_eq!(locations(&after_change(&node, &uri, set_drain("DELETE")).await.json()), usual);
    }
}

#[tokio::test]
async fn a_drained_datacenter_does_not_count_among_the_nearest() {
    let (node, far, catalogs) = start(EntrySettings::default()).await;
    catalogs.store("dc3", &far, None);
    let query = json!({"Name": "q", "Service": {"Service": "web", "Failover": {"NearestN": 1}}});
    node.request(Request::post("/v1/query"), query.to_string()).await.json();
    let drain = async {
        let change = FederationChange::Drain { datacenter: DatacenterName::new("dc2").unwrap(), is_drained: true };
        node.replica.propose(&Authority::Unrestricted, Command::from(change)).await.unwrap();
    };
    let uri = "/v1/query/q/execute?limit=1";
    assert_eq!(after_change(&node, uri, drain).await.json()["Datacenter"], "dc3");
    catalogs.store("dc3", &far, Some(30));
    assert_eq!(node.get(uri).await.json()["Datacenter"], "dc2");
}

#[tokio::test]
async fn a_cached_read_fails_with_the_reason_of_the_mirror() {
    let (node, _far, _catalogs) = start(EntrySettings::default()).await;
    for path in ["/v1/health/service/web", "/v1/catalog/services"] {
        assert_eq!(node.get(&format!("{path}?dc=dc3&cached")).await.status_and_text(), (500, "down"));
    }
}

#[tokio::test]
async fn a_stale_read_comes_from_the_copy_within_its_limit() {
    let (node, far, catalogs) = start(EntrySettings::default()).await;
    catalogs.store("dc2", &far, Some(30));
    for path in ["/v1/health/service/web", "/v1/catalog/service/web", "/v1/catalog/services", "/v1/catalog/nodes"] {
        let expected = far.get(path).await;
        let response = node.get(&format!("{path}?dc=dc2&stale=")).await;
        assert_eq!((response.status_and_text(), response.index()), (expected.status_and_text(), expected.index()));
        assert_eq!(response.headers["x-consul-lastcontact"], "30000");
        // The front end forwards a request that gets this status.
        for query in ["dc=dc2&max_stale=10s", "dc=dc3&stale"] {
            assert_eq!(node.get(&format!("{path}?{query}")).await.status, 421, "{path}?{query}");
        }
    }
    let change = async {
        catalogs.store("dc2", &far, None);
        register(&far, "new", "passing").await;
        catalogs.store("dc2", &far, None);
    };
    let response = after_change(&node, "/v1/health/service/web?dc=dc2&stale", change).await;
    assert_eq!(locations(&response.json()), "far@dc2 new@dc2");
}

#[tokio::test]
async fn a_stale_read_of_an_absent_service_is_empty_and_marked() {
    let (node, far, catalogs) = start(EntrySettings::default()).await;
    catalogs.store("dc2", &far, Some(30));
    let uri = "/v1/health/service/absent?dc=dc2&stale";
    let response = node.get(uri).await;
    assert_eq!((response.json(), marks(&response)), (json!([]), ["", "30", "dc2"]));
    // This client has seen more than the copy has.
    assert_eq!(node.get(&format!("{uri}&index=1000000&wait=1ms")).await.status, 421);
}

#[tokio::test]
async fn a_prepared_query_of_a_peer_ignores_local_instances() {
    let (node, _far, _catalogs) = start(EntrySettings::default()).await;
    register(&node, "near", "passing").await;
    for (peer, expected) in [("dc2", "far@dc2"), ("dc3", "")] {
        let query = json!({"Name": peer, "Service": {"Service": "web", "Peer": peer}});
        node.request(Request::post("/v1/query"), query.to_string()).await.json();
        let body = node.get(&format!("/v1/query/{peer}/execute")).await.json();
        let outcome = json!([locations(&body["Nodes"]), body["Datacenter"], body["PeerName"], body["Failovers"]]);
        assert_eq!(outcome, json!([expected, "", peer, 0]));
    }
    // The node, the instance and its check have the field once each, and so does the result.
    let response = node.get("/v1/query/dc2/execute").await;
    assert_eq!(["PeerName", r#""PeerName":"dc2""#].map(|text| response.text().matches(text).count()), [4, 4]);
}

#[tokio::test]
async fn a_watcher_of_the_peerings_sees_a_datacenter_fail() {
    let (node, far, catalogs) = start(EntrySettings::default()).await;
    let mut entry = DatacenterEntry::new(DatacenterName::new("dc2").unwrap());
    entry.cluster = Some(ClusterId("6ba7b8109dad11d180b400c04fd430c8".into()));
    node.others.reachable.lock().unwrap().push(entry);

    let peer = node.get("/v1/peering/DC2").await.json();
    assert_eq!(peer["ID"], "6ba7b810-9dad-11d1-80b4-00c04fd430c8");
    assert_eq!(peer["State"], "ACTIVE");
    assert_eq!(peer["StreamStatus"], json!({"ImportedServices": ["web"], "ExportedServices": null}));
    assert_eq!(node.get("/v1/peering/dc1").await.status, 404);
    let response = after_change(&node, "/v1/peerings?stale", async { catalogs.store("dc2", &far, Some(30)) }).await;
    assert_eq!(response.json()[0]["State"], "FAILING");
}
