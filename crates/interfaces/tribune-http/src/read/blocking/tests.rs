//! Tests that blocking queries miss no change, have no spurious wakeups, and share one rendering per change.

mod deltas;
mod shared_rendering;

use std::sync::atomic::{AtomicUsize, Ordering};

use tokio::task::JoinSet;
use tribune_core::acl::{DefaultPolicy, Rights, TokenSecret};
use tribune_core::state::ProvisionalCatalog;
use tribune_core::{
    Authority, Check, CheckId, Command, CommandOutcome, FoldedName, HealthStatus, InstanceId, NoAccessControl, Node,
    NodeName, Registration, ServiceInstance, ServiceName, TokenAuthority, Topic,
};
use tribune_raft::{Config, ReplicaStorage, ServerInfo};

use super::*;
use crate::read::cacheable_query::WakeCondition;
use crate::read::rendering_pool::RenderingClient;

const SERVICE: &str = "web";
const TIMEOUT: Duration = Duration::from_secs(60);

async fn datacenter() -> Arc<DatacenterContext> {
    datacenter_of(|config| Config { bootstrap: true, ..config }).await
}

async fn datacenter_of(adjust: impl FnOnce(Config) -> Config) -> Arc<DatacenterContext> {
    let server = ServerInfo {
        id: "11111111-2222-3333-4444-555555555555".to_owned(),
        name: NodeName::new("n1").unwrap(),
        address: "127.0.0.1:8300".parse().unwrap(),
    };
    let replica = Replica::start(adjust(Config::new(ReplicaStorage::Memory, server))).await.unwrap();
    let name = tribune_core::DatacenterName::new("dc1").unwrap();
    Arc::new(DatacenterContext::new(replica, Arc::new(NoAccessControl), DatacenterApiConfig::new(name, 7)))
}

/// Registers the service with this port and check output.
async fn put(dc: &DatacenterContext, service: &str, port: u16, output: &str) {
    let instance = ServiceInstance {
        port,
        ..ServiceInstance::new(InstanceId::new(service).unwrap(), ServiceName::new(service).unwrap())
    };
    let check = Check {
        output: output.into(),
        service_id: Some(instance.id.clone()),
        kind: "ttl".into(),
        ..Check::new(CheckId::new(format!("service:{service}")).unwrap(), "alive", HealthStatus::Passing)
    };

    let node = Node::new(NodeName::new("n1").unwrap(), "10.0.0.1");
    let registration = Registration { service: Some(instance), checks: vec![check], ..Registration::new(node) };
    let outcome = dc.replica.propose(&Authority::unrestricted(), Command::from(registration)).await.unwrap();
    assert_eq!(outcome, CommandOutcome::Applied);
}

fn query() -> CacheableQuery {
    let query = CacheableQuery::new("/test/", SERVICE, Topic::Service(FoldedName::new(SERVICE)));
    CacheableQuery { wakes_on: WakeCondition::BodyChange, ..query }
}

/// Renders only the ports of the service's instances, a subset of its topic.
fn ports(view: View<'_>) -> Result<Vec<u8>, ApiError> {
    let ports: Vec<String> = view.instances(SERVICE).map(|one| one.service.value.port.to_string()).collect();
    Ok(ports.join(",").into_bytes())
}

fn read_options(index: u64, wait: Duration) -> EffectiveReadOptions {
    let client = RenderingClient::any();
    EffectiveReadOptions {
        is_discovery: true,
        consistency: ReadConsistency::Default,
        max_stale: None,
        index: Index(index),
        wait,
        cached: false,
        delta_base: None,
        client,
        authority: Authority::anonymous(),
    }
}

impl CachedRendering {
    fn text(&self) -> String {
        String::from_utf8(self.rendered.json.plain.to_vec()).unwrap()
    }
}

async fn blocking_read(dc: &DatacenterContext, index: u64, wait: Duration) -> CachedRendering {
    let read_options = read_options(index, wait);
    let state = dc.read_state(&read_options).await.unwrap();
    dc.execute_query(&mut query(), &read_options, state, Arc::new(ports)).await.unwrap()
}

#[tokio::test]
async fn query_for_missing_service_blocks_until_registration() {
    let dc = datacenter().await;
    let nothing = blocking_read(&dc, 0, TIMEOUT).await;
    assert_eq!((nothing.text().as_str(), nothing.rendered.index), ("", Index(1)));
    let (found, ()) = tokio::join!(blocking_read(&dc, 1, TIMEOUT), put(&dc, SERVICE, 80, ""));
    assert_eq!(found.text(), "80");
    assert!(found.rendered.index > Index(1));
}

/// The client may have received the same index from a provisional catalog, with other instances.
#[tokio::test]
async fn a_shift_wakes_a_watcher_whose_response_is_unchanged() {
    let dc = datacenter().await;
    put(&dc, SERVICE, 80, "").await;
    let known = blocking_read(&dc, 0, TIMEOUT).await.index;
    let watch = || tokio::time::timeout(TIMEOUT / 2, blocking_read(&dc, known.0, TIMEOUT));
    let all = Authority::unrestricted();
    let (waiting, shifted) = tokio::join!(watch(), dc.replica.propose(&all, Command::ShiftIndex(known)));
    shifted.unwrap();
    assert!(waiting.unwrap().index > known);
    assert!(watch().await.unwrap().index > known);
}

#[tokio::test]
async fn different_authorities_never_share_a_response() {
    let dc = datacenter().await;
    put(&dc, SERVICE, 80, "").await;
    let read_as = async |authority: Authority, index| {
        let text = format!("{authority:?}");
        let read_options = EffectiveReadOptions { authority, ..read_options(index, Duration::from_millis(10)) };
        let state = dc.read_state(&read_options).await.unwrap();
        let render = move |_: View<'_>| Ok(text.clone().into_bytes());
        dc.execute_query(&mut query(), &read_options, state, Arc::new(render)).await.unwrap()
    };

    let index = dc.replica.state().index().0;
    for index in [0, 0, index] {
        for authority in [Authority::anonymous(), Authority::unrestricted()] {
            assert_eq!(read_as(authority.clone(), index).await.text(), format!("{authority:?}"));
        }
    }
}

#[tokio::test]
async fn server_without_data_reports_no_leader() {
    let blank = datacenter_of(|config| Config { rpc_hold_timeout: Duration::from_millis(50), ..config }).await;
    for (consistency, cached) in [(ReadConsistency::Stale, false), (ReadConsistency::Default, true)] {
        let read_options = EffectiveReadOptions { consistency, cached, ..read_options(0, TIMEOUT) };
        let error = ApiError::from(blank.read_state(&read_options).await.unwrap_err());
        assert_eq!((error.status, error.message.as_str()), (500, "No cluster leader"));
    }
    let mut headers = HeaderMap::new();
    blank.insert_read_headers(&mut headers, Index(1), &read_options(0, TIMEOUT));
    assert_eq!(headers[LAST_CONTACT], "9223372036854", "Consul's value for no contact");
}

#[tokio::test]
async fn timeout_returns_the_current_response() {
    let dc = datacenter().await;
    put(&dc, SERVICE, 80, "").await;
    let first = blocking_read(&dc, 0, TIMEOUT).await;
    let index = first.rendered.index.0;
    let same = blocking_read(&dc, index, Duration::from_millis(10)).await;
    assert_eq!((same.text(), same.rendered.index.0), (first.text(), index));
    let beyond = blocking_read(&dc, index + 1000, Duration::from_millis(10)).await;
    assert_eq!(beyond.rendered.index.0, index, "an index beyond the log just waits");
    let older = blocking_read(&dc, index - 1, TIMEOUT).await;
    assert_eq!(older.rendered.index.0, index, "an older index returns immediately");
}

#[tokio::test]
async fn unchanged_response_does_not_wake_watchers() {
    let dc = datacenter().await;
    put(&dc, SERVICE, 80, "").await;
    let index = blocking_read(&dc, 0, TIMEOUT).await.rendered.index.0;
    let mut waiting = tokio::spawn({
        let dc = Arc::clone(&dc);
        async move { blocking_read(&dc, index, TIMEOUT).await }
    });

    for round in 0..50 {
        put(&dc, SERVICE, 80, &format!("output {round}")).await;
        put(&dc, "other", 1000 + round, "").await;
    }

    let early = tokio::time::timeout(Duration::from_millis(100), &mut waiting).await;
    assert!(early.is_err(), "woken although the response is unchanged");
    put(&dc, SERVICE, 81, "").await;
    let woken = tokio::time::timeout(TIMEOUT, waiting).await.unwrap().unwrap();
    assert_eq!(woken.text(), "81");
}

#[tokio::test]
async fn future_index_blocks_until_the_server_catches_up() {
    let dc = datacenter().await;
    put(&dc, SERVICE, 80, "").await;
    // The client has seen a newer index than this server's. The next change may produce the same body.
    let ahead = dc.replica.state().index().0 + 1;
    let waiting = tokio::spawn({
        let dc = Arc::clone(&dc);
        async move { blocking_read(&dc, ahead, TIMEOUT).await }
    });

    tokio::task::yield_now().await;
    for round in 0..3 {
        put(&dc, SERVICE, 80, &format!("output {round}")).await;
    }

    let woken = tokio::time::timeout(TIMEOUT, waiting).await.unwrap().unwrap();
    assert!(woken.rendered.index.0 > ahead);
}

/// Watches the service until its port is `last`, checking each response.
async fn follow(dc: Arc<DatacenterContext>, last: u16) -> usize {
    let mut index = 0;
    let mut seen = String::new();
    let mut wakes = 0;
    loop {
        let shown = blocking_read(&dc, index, TIMEOUT).await;
        let now = shown.rendered.index.0;
        let text = shown.text();
        assert!(now > index, "the index did not rise: {index} → {now}");
        assert_ne!(text, seen, "woken without a change");
        let port: u16 = text.parse().unwrap();
        assert!(seen.is_empty() || port > seen.parse().unwrap(), "the response regressed: {seen} → {text}");
        if port == last {
            return wakes;
        }
        index = now;
        seen = text;
        wakes += 1;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; run .ci/run"]
async fn watchers_reach_the_last_change_without_duplicates() {
    const CHANGES: u16 = 300;
    let dc = datacenter().await;
    put(&dc, SERVICE, 1, "").await;
    let mut followers = JoinSet::new();
    for _ in 0..50 {
        followers.spawn(follow(Arc::clone(&dc), CHANGES));
    }

    for port in 2..=CHANGES {
        put(&dc, SERVICE, port, "").await;
        put(&dc, SERVICE, port, "only the output").await;
        put(&dc, "other", port, "").await;
    }
    while let Some(ended) = tokio::time::timeout(TIMEOUT, followers.join_next()).await.unwrap() {
        ended.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ten_thousand_watchers_cost_one_rendering() {
    const WATCHERS: usize = 10_000;
    let dc = datacenter().await;
    put(&dc, SERVICE, 80, "").await;

    let index = blocking_read(&dc, 0, TIMEOUT).await.rendered.index.0;
    let renderings = Arc::new(AtomicUsize::new(0));
    let parked = Arc::new(AtomicUsize::new(0));
    let mut watchers = JoinSet::new();
    for _ in 0..WATCHERS {
        let dc = Arc::clone(&dc);
        let renderings = Arc::clone(&renderings);
        let parked = Arc::clone(&parked);
        watchers.spawn(async move {
            let read_options = read_options(index, TIMEOUT);
            let state = dc.read_state(&read_options).await.unwrap();
            parked.fetch_add(1, Ordering::Relaxed);
            let render = move |view: View<'_>| {
                renderings.fetch_add(1, Ordering::Relaxed);
                ports(view)
            };
            dc.execute_query(&mut query(), &read_options, state, Arc::new(render)).await.unwrap().text()
        });
    }

    while parked.load(Ordering::Relaxed) < WATCHERS {
        tokio::task::yield_now().await;
    }
    put(&dc, SERVICE, 81, "").await;
    while let Some(text) = tokio::time::timeout(TIMEOUT, watchers.join_next()).await.unwrap() {
        assert_eq!(text.unwrap(), "81");
    }
    assert_eq!(renderings.load(Ordering::Relaxed), 1, "each change is rendered once for everyone");
}

/// Otherwise a read across datacenters, which repeats until its caller's permissions are current, would never finish.
#[tokio::test]
async fn a_caller_is_authorized_again_for_a_provisional_state() {
    let dc = datacenter().await;
    let rights = Arc::new(Rights::new(DefaultPolicy::Deny, &[]));
    let caller = Authority::Token(Arc::new(TokenAuthority::configured(TokenSecret::new("secret"), rights)));
    let log = dc.replica.state();
    let provisional = ProvisionalCatalog::new(&log, 7);
    assert_eq!(dc.current_authority(&log, &caller).await.unwrap(), caller);
    assert_eq!(dc.current_authority(provisional.state(), &caller).await.unwrap(), Authority::Anonymous);
}
