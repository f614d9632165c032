//! Tests that a client agent receives deltas, and that they reveal nothing but the current body.

use bytes::Bytes;
use futures::FutureExt;
use http::Request;
use http_body_util::BodyExt;
use tribune_api::OriginAgent;
use tribune_api::delta::apply_delta;

use super::shared_rendering::{
    apply, datacenter_with_acls, deregister, execute, options_of, put_tokens, register, rules, shared_query,
};
use super::*;
use crate::read::body_history::{DELTA, requested_base};

/// A response as a client agent receives it.
struct ReceivedResponse {
    index: Index,
    digest: Option<u64>,
    is_delta: bool,
    body: Bytes,
    /// The body that the server has rendered.
    whole: Bytes,
}

/// Renders the nodes of the service between two long, constant texts.
fn padded_nodes(view: View<'_>) -> Result<Vec<u8>, ApiError> {
    let nodes: String = view.instances(SERVICE).map(|it| format!("{} ", it.node.value.name)).collect();
    Ok(format!("{}{nodes}{}", "<".repeat(4000), ">".repeat(4000)).into_bytes())
}

async fn receive(dc: &DatacenterContext, caller: &Authority, index: Index, base: Option<u64>) -> ReceivedResponse {
    let options = EffectiveReadOptions { delta_base: base, ..options_of(caller, index) };
    let rendering = execute(dc, shared_query(), &options, Arc::new(padded_nodes)).await;
    let (head, body) = dc.to_response(&rendering, &options, false).await.into_parts();
    ReceivedResponse {
        index: rendering.index,
        digest: head.headers.get(DIGEST).map(|digest| digest.to_str().unwrap().parse().unwrap()),
        is_delta: head.headers.contains_key(DELTA),
        body: body.collect().await.unwrap().to_bytes(),
        whole: rendering.rendered.json.plain.clone(),
    }
}

fn assert_small_delta(base: &ReceivedResponse, response: &ReceivedResponse) {
    assert!(response.is_delta && response.body.len() < 200, "{}", response.body.len());
    assert_eq!(apply_delta(&base.whole, &response.body).unwrap(), response.whole);
}

/// Returns a datacenter with one instance, and a caller that can read the nodes whose names start with `n`.
async fn datacenter_and_caller() -> (Arc<DatacenterContext>, Authority) {
    let dc = datacenter_with_acls(DefaultPolicy::Deny).await;
    apply(&dc, register("n1", SERVICE)).await;
    let caller = put_tokens(&dc, vec![rules("service:web node:n*")]).await.remove(0);
    (dc, caller)
}

#[tokio::test]
async fn only_the_last_versions_are_bases() {
    let (dc, caller) = datacenter_and_caller().await;
    assert_eq!(receive(&dc, &caller, Index(0), None).await.digest, None);
    let first = receive(&dc, &caller, Index(0), Some(0)).await;
    assert!(!first.is_delta && first.body == first.whole);
    let unchanged = receive(&dc, &caller, Index(0), first.digest).await;
    assert!(unchanged.is_delta && unchanged.body.is_empty() && unchanged.digest == first.digest);

    for number in 2..=17 {
        apply(&dc, register(&format!("n{number}"), SERVICE)).await;
        assert_small_delta(&first, &receive(&dc, &caller, Index(0), first.digest).await);
    }
    apply(&dc, register("n18", SERVICE)).await;
    let late = receive(&dc, &caller, Index(0), first.digest).await;
    assert!(!late.is_delta && late.body == late.whole);
}

#[tokio::test]
async fn a_delta_reveals_nothing_of_a_hidden_intermediate_version() {
    let (dc, _) = datacenter_and_caller().await;
    let callers = put_tokens(&dc, vec![rules("service:web node:n*"), rules("service:* node:*")]).await;
    let first = receive(&dc, &callers[0], Index(0), Some(0)).await;
    apply(&dc, register("secret", SERVICE)).await;
    let hidden = receive(&dc, &callers[1], Index(0), first.digest).await;
    assert!(hidden.is_delta && hidden.body.escape_ascii().to_string().contains("secret"));

    apply(&dc, deregister("secret")).await;
    apply(&dc, register("n2", SERVICE)).await;
    let last = receive(&dc, &callers[0], Index(0), first.digest).await;
    assert_small_delta(&first, &last);
    assert!(!last.body.escape_ascii().to_string().contains("secret"));
}

#[tokio::test]
async fn a_query_that_outwaits_its_cache_entry_receives_a_delta() {
    let (dc, caller) = datacenter_and_caller().await;
    let first = receive(&dc, &caller, Index(0), Some(0)).await;
    // A stale read needs no other task, so that one poll takes it to its wait.
    let options = options_of(&caller, first.index);
    let options = EffectiveReadOptions { consistency: ReadConsistency::Stale, delta_base: first.digest, ..options };
    let query = execute(&dc, shared_query(), &options, Arc::new(padded_nodes));
    let mut waiting = Box::pin(tokio::task::unconstrained(query));
    assert!((&mut waiting).now_or_never().is_none());

    dc.response_cache.evict_all().await;
    apply(&dc, register("n2", SERVICE)).await;
    let rendering = waiting.await;
    let delta = dc.to_response(&rendering, &options, false).await.into_body().collect().await.unwrap().to_bytes();
    assert_eq!(apply_delta(&first.whole, &delta).unwrap(), rendering.rendered.json.plain);
}

#[test]
fn only_other_nodes_can_name_a_base() {
    let mut request = Request::get("/").header(headers::DELTA_BASE, "7").body(()).unwrap();
    assert_eq!(requested_base(request.extensions(), request.headers()), None);
    let node = NodeName::new("agent").unwrap();
    let datacenter = tribune_core::DatacenterName::new("dc1").unwrap();
    let origin = OriginAgent { node, datacenter, settings: Default::default(), writer: None };
    request.extensions_mut().insert(Arc::new(origin));
    assert_eq!(requested_base(request.extensions(), request.headers()), Some(7));
}
