//! `/v1/snapshot`.

use std::convert::Infallible;
use std::time::{Duration, SystemTime};
use std::{io, iter};

use axum::body::Body;
use bytes::Bytes;
use futures::stream;
use http::Request;
use serde_json::json;
use tribune_core::State;
use tribune_snapshot::consul::{ForeignRecords, export_archive};
use tribune_snapshot::{ArchiveMeta, read_archive, write_archive};

use crate::node::TestNode;

const NODE: &str = r#"{"Node":"web1","Address":"10.0.0.1","Service":{"Service":"web","Port":80}}"#;
const OTHER: &str = r#"{"Node":"web2","Address":"10.0.0.2","Service":{"Service":"web","Port":80}}"#;

fn archive_of(meta: ArchiveMeta, state: &State) -> Vec<u8> {
    let mut archive = Vec::new();
    write_archive(&mut archive, meta, 0, || state.records()).unwrap();
    archive
}

#[tokio::test]
async fn snapshot_is_saved_and_restored() {
    let node = TestNode::start().await;
    node.put_ok("/v1/catalog/register", NODE).await;
    let saved = node.request(Request::get("/v1/snapshot").header("accept-encoding", "gzip"), "").await;
    assert_eq!((saved.status, &saved.headers["content-type"]), (200, &"application/x-gzip".parse().unwrap()));
    assert!(!saved.headers.contains_key("content-encoding"));
    let tribune_snapshot::ArchiveContents { meta, records, .. } = read_archive(saved.body.as_ref()).unwrap();
    assert_eq!(meta.index, saved.index());
    assert_eq!(meta.configuration.servers[0].address, "127.0.0.1:8300");
    assert!(!records.is_empty());

    node.put_ok("/v1/catalog/register", OTHER).await;
    let before = node.get("/v1/catalog/service/web").await;
    assert_eq!(before.json().as_array().unwrap().len(), 2);

    let watcher = format!("/v1/catalog/service/web?index={}&wait=60s", before.index());
    let restore = async {
        tokio::task::yield_now().await;
        node.request(Request::put("/v1/snapshot"), saved.body.clone()).await
    };
    let (watched, restored) = tokio::join!(node.get(&watcher), restore);
    assert_eq!(restored.status_and_text(), (200, ""));
    assert!(watched.index() > before.index());

    let after = node.get("/v1/catalog/service/web").await;
    let names: Vec<_> = after.json().as_array().unwrap().iter().map(|node| node["Node"].clone()).collect();
    assert_eq!(names, [json!("web1")]);
    assert_eq!(node.get("/v1/health/service/web").await.json().as_array().unwrap().len(), 1);
    let stale = node.get("/v1/snapshot?stale").await;
    assert!(tribune_snapshot::inspect_archive(stale.body.as_ref()).unwrap().meta.index >= after.index());
}

#[tokio::test]
async fn an_upload_has_no_size_limit_but_must_be_complete() {
    let node = TestNode::start().await;
    let archive = node.get("/v1/snapshot").await.body;
    node.put_ok("/v1/catalog/register", NODE).await;
    // What follows an archive is ignored, so this is one of more than 256 MiB that takes no time to decode.
    let padding = Bytes::from(vec![0; 1 << 20]);
    for (end, status, instances) in [(Err(io::Error::other("broken")), 400, 1), (Ok(Bytes::new()), 200, 0)] {
        let count = if end.is_ok() { 300 } else { 0 };
        let chunks = iter::once(archive.clone()).chain(iter::repeat_n(padding.clone(), count)).map(Ok).chain([end]);
        let mut request = Request::put("/v1/snapshot").body(Body::from_stream(stream::iter(chunks))).unwrap();
        assert_eq!(node.http.handle(&mut request).await.status(), status);
        assert_eq!(node.get("/v1/catalog/service/web").await.json().as_array().unwrap().len(), instances);
    }
}

#[tokio::test]
async fn invalid_snapshot_changes_nothing() {
    let node = TestNode::start().await;
    node.put_ok("/v1/catalog/register", NODE).await;
    let before = node.get("/v1/catalog/service/web").await.index();
    let put = async |body: Vec<u8>| node.request(Request::put("/v1/snapshot"), body).await;
    assert_eq!(put(Vec::new()).await.status_and_text(), (500, "failed to decompress snapshot: EOF"));
    assert_eq!(
        put(b"no archive".to_vec()).await.status_and_text(),
        (500, "failed to decompress snapshot: gzip: invalid header")
    );

    let stale = node.request(Request::put("/v1/snapshot?stale"), "x").await;
    assert_eq!(stale.status_and_text(), (500, "stale not allowed for restore"));
    let mut cut = node.get("/v1/snapshot").await.body.to_vec();
    cut.truncate(cut.len() - 4);
    let expected =
        format!("failed to read snapshot file: unexpected EOF, after reading {} bytes of the archive", cut.len());
    assert_eq!(put(cut).await.status_and_text(), (500, expected.as_str()));

    // A body over the general size limit is rejected only because it is not an archive.
    assert_eq!(put(vec![b'x'; 3 << 20]).await.status, 500);
    assert_eq!(node.get("/v1/catalog/service/web").await.index(), before);
}

#[tokio::test]
async fn slow_upload_does_not_block_other_restores() {
    let node = TestNode::start().await;
    let silence = Body::from_stream(stream::pending::<Result<Bytes, Infallible>>());
    let mut request = Request::put("/v1/snapshot").body(silence).unwrap();
    let mut slow = Box::pin(node.http.handle(&mut request));
    assert!(futures::poll!(&mut slow).is_pending());
    let whole = node.request(Request::put("/v1/snapshot"), "no archive");
    let response = tokio::time::timeout(Duration::from_secs(5), whole).await.unwrap();
    assert_eq!(response.status_and_text(), (500, "failed to decompress snapshot: gzip: invalid header"));
}

#[tokio::test]
async fn snapshot_of_another_datacenter_is_restored_only_by_force() {
    let node = TestNode::start().await;
    node.put_ok("/v1/catalog/register", NODE).await;
    let saved = read_archive(node.get("/v1/snapshot").await.body.as_ref()).unwrap();
    assert_eq!(saved.meta.datacenter.as_deref(), Some("dc1"));
    let state = State::from_records(saved.records).unwrap();
    let meta = ArchiveMeta { datacenter: Some("dc2".to_owned()), ..saved.meta };
    let of_consul = |name| export_archive(&state, name, &ForeignRecords::default(), SystemTime::now().into()).unwrap();
    let instances = async || node.get("/v1/catalog/service/web").await.json().as_array().unwrap().len();

    for archive in [archive_of(meta, &state), of_consul("dc2").archive] {
        node.put_ok("/v1/catalog/register", OTHER).await;
        let refused = node.request(Request::put("/v1/snapshot"), archive.clone()).await;
        let (status, text) = refused.status_and_text();
        assert!(status == 400 && text.contains(r#"of datacenter "dc2", but this is "dc1""#), "{status} {text}");
        assert_eq!(node.request(Request::put("/v1/snapshot?force=false"), archive.clone()).await.status, 400);
        assert_eq!(instances().await, 2);
        assert_eq!(node.request(Request::put("/v1/snapshot?force"), archive).await.status, 200);
        assert_eq!(instances().await, 1);
    }
    assert_eq!(node.request(Request::put("/v1/snapshot"), of_consul("DC1").archive).await.status, 200);
}
