//! Tests that connections end with the certificate of their peer, and that blocking queries survive that.

use std::convert::Infallible;
use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use http::{Request, Response};
use tokio::sync::watch;
use tokio::time::{Instant, timeout};
use tribune_core::CallError;
use tribune_core::acl::AclId;
use tribune_net::ca::{self, CertificateAndKey, CertificateHolder, CertificateRequest};
use tribune_net::{
    ClientAuth, HostRecords, NodeClient, NodeClientConfig, NodeTransport, RepeatableWait, RequestBody, TlsCredentials,
    TwoWayTransport,
};

use crate::node::{ENDLESS, Node, TIMEOUT, acceptor, eventually, fetch, handle_request, is_aborted, request};
use crate::pki::{self, dc, issued};

/// Two CAs, of which the first is withdrawn.
struct TwoAuthorities {
    old: CertificateAndKey,
    new: CertificateAndKey,
}

impl TwoAuthorities {
    fn generate() -> Self {
        Self { old: pki::ca(), new: pki::ca() }
    }

    fn bundle(&self) -> String {
        format!("{}{}", self.old.certificate, self.new.certificate)
    }

    /// Returns the credentials of a server that trusts both.
    fn server(&self, issuer: &CertificateAndKey) -> TlsCredentials {
        pki::from_pem(&self.bundle(), Some(&issued(issuer, CertificateHolder::Server, "dc1"))).unwrap()
    }

    fn renew(&self, tls: &TlsCredentials) {
        pki::replace(tls, &self.bundle(), &issued(&self.new, CertificateHolder::Server, "dc1"));
    }

    fn withdraw_old(&self, tls: &TlsCredentials) {
        pki::replace(tls, &self.new.certificate, &issued(&self.new, CertificateHolder::Server, "dc1"));
    }
}

/// Returns a blocking query that gets a response only when it is repeated.
fn blocking_query() -> Request<Bytes> {
    let mut query = request(ENDLESS);
    query.extensions_mut().insert(RepeatableWait { until: Instant::now(), with_wait: |_, _| request("/who") });
    query
}

#[tokio::test]
async fn a_reload_aborts_only_the_connections_that_rely_on_a_withdrawn_ca() {
    let authorities = TwoAuthorities::generate();
    let own = authorities.server(&authorities.new);
    let node = Node::tls(&own, ClientAuth::Server(None)).await;
    let to = node.endpoint("dc1");
    let renewing = authorities.server(&authorities.old);
    let renewed = NodeClient::tls(renewing.clone(), true);
    let left_behind = NodeClient::tls(authorities.server(&authorities.old), true);
    let unaffected = NodeClient::tls(authorities.server(&authorities.new), true);
    for client in [&renewed, &left_behind, &unaffected] {
        fetch(client, &to, "/").await.unwrap();
    }

    let withdrawing = async {
        // These responses prove that the earlier requests have arrived.
        for client in [&renewed, &left_behind, &unaffected] {
            fetch(client, &to, "/").await.unwrap();
        }
        authorities.renew(&renewing);
        authorities.withdraw_old(&own);
    };
    let deadline = Instant::now() + TIMEOUT;
    let (repeated, write, locked_out, completed, ()) = tokio::join!(
        renewed.fetch(&to, blocking_query(), deadline),
        fetch(&renewed, &to, ENDLESS),
        left_behind.fetch(&to, blocking_query(), deadline),
        fetch(&unaffected, &to, "/wait/300"),
        withdrawing
    );
    assert_eq!(repeated.unwrap(), "server dc1");
    assert!(is_aborted(&write), "{write:?}");
    assert!(is_aborted(&locked_out), "{locked_out:?}");
    assert_eq!(completed.unwrap(), "waited");
}

#[tokio::test]
async fn a_caller_moves_its_blocking_query_off_a_withdrawn_ca() {
    let authorities = TwoAuthorities::generate();
    let theirs = authorities.server(&authorities.old);
    let node = Node::tls(&theirs, ClientAuth::Server(None)).await;
    let to = node.endpoint("dc1");
    let own = authorities.server(&authorities.new);
    let client = NodeClient::tls(own.clone(), true);
    fetch(&client, &to, "/").await.unwrap();

    let withdrawing = async {
        fetch(&client, &to, "/").await.unwrap();
        authorities.renew(&theirs);
        authorities.withdraw_old(&own);
    };
    let (repeated, ()) = tokio::join!(client.fetch(&to, blocking_query(), Instant::now() + TIMEOUT), withdrawing);
    assert_eq!(repeated.unwrap(), "server dc1");
}

#[tokio::test]
async fn a_blocking_query_moves_to_the_successor_of_its_tunnel() {
    let authorities = TwoAuthorities::generate();
    let accepting = authorities.server(&authorities.old);
    let transport = TwoWayTransport::new(NodeClient::plain());
    let gateway = Node::with_reverse(&accepting, &transport).await;
    let to = gateway.endpoint("dc1");
    let dialing = authorities.server(&authorities.new);
    let dialer = NodeClient::tls(dialing.clone(), true);
    let first = dialer.open_reverse(&to).await.unwrap();
    let successor_due = first.successor_due();
    tokio::spawn(first.serve(tower::service_fn(handle_request), pending()));
    eventually("the tunnel is open", || transport.has_tunnel(&dc("dc1"))).await;

    let deadline = Instant::now() + TIMEOUT;
    let rotating = Box::pin(async {
        authorities.renew(&accepting);
        timeout(TIMEOUT, successor_due).await.unwrap();
        let service = tower::service_fn(respond_as_successor);
        tokio::spawn(dialer.open_reverse(&to).await.unwrap().serve(service, pending()));
        // No request fails while the successor takes over.
        while transport.fetch(&to, request("/"), deadline).await.unwrap() != "successor" {}
        authorities.withdraw_old(&dialing);
    });
    let (repeated, ()) = tokio::join!(transport.fetch(&to, blocking_query(), deadline), rotating);
    assert_eq!(repeated.unwrap(), "successor");
}

#[tokio::test]
async fn a_slow_request_completes_on_an_outdated_tunnel() {
    let authorities = TwoAuthorities::generate();
    let transport = TwoWayTransport::new(NodeClient::plain());
    let gateway = Node::with_reverse(&authorities.server(&authorities.new), &transport).await;
    let to = gateway.endpoint("dc1");
    let dialing = authorities.server(&authorities.new);
    let dialer = NodeClient::tls(dialing.clone(), true).with_config(NodeClientConfig::for_wan());
    let tunnel = dialer.open_reverse(&to).await.unwrap();
    let successor_due = tunnel.successor_due();
    tokio::spawn(tunnel.serve(tower::service_fn(handle_request), pending()));
    eventually("the tunnel is open", || transport.has_tunnel(&dc("dc1"))).await;

    let deadline = Instant::now() + TIMEOUT;
    let renewing = async {
        transport.fetch(&to, request("/"), deadline).await.unwrap();
        authorities.renew(&dialing);
        timeout(TIMEOUT, successor_due).await.unwrap();
        tokio::time::pause();
        for _ in 0..90 {
            tokio::time::advance(Duration::from_millis(100)).await;
        }
        tokio::time::resume();
    };
    let (completed, ()) = tokio::join!(transport.fetch(&to, request("/wait/9000"), deadline), renewing);
    assert_eq!(completed.unwrap(), "waited");
}

async fn respond_as_successor(_: Request<RequestBody>) -> Result<Response<String>, Infallible> {
    Ok(Response::new("successor".to_owned()))
}

/// Whether the only host has a record, or `None` while that is unknown.
struct OneHostRecord(watch::Sender<Option<bool>>);

impl HostRecords for OneHostRecord {
    fn is_gone(&self, _: &AclId) -> bool {
        *self.0.borrow() == Some(false)
    }

    fn is_enrolled<'a>(&'a self, _: &'a AclId) -> BoxFuture<'a, bool> {
        let mut record = self.0.subscribe();
        Box::pin(async move { record.wait_for(|state| state.is_some()).await.is_ok_and(|state| *state == Some(true)) })
    }

    fn wait_until_gone<'a>(&'a self, _: &'a AclId) -> BoxFuture<'a, ()> {
        let mut record = self.0.subscribe();
        Box::pin(async move { drop(record.wait_for(|state| *state == Some(false)).await) })
    }
}

#[tokio::test]
async fn a_host_is_served_from_the_arrival_of_its_record_until_its_deletion() {
    let authority = pki::ca();
    let record = Arc::new(OneHostRecord(watch::Sender::new(None)));
    let listener = acceptor().await.with_tls(pki::server(&authority, "dc1"), ClientAuth::Node(Some(dc("dc1"))));
    let node = Node::start(listener.unwrap().with_host_records(record.clone()));
    let to = node.endpoint("dc1");
    let client_of = |host| {
        let unnamed = CertificateRequest::new(CertificateHolder::Client, dc("dc1"), "consul");
        let own = ca::issue_certificate(&authority, &CertificateRequest { host, ..unnamed }).unwrap();
        NodeClient::tls(pki::tls(&authority, &own), true)
    };
    let enrolled = client_of(Some(AclId::from_bytes([7; 16])));

    let (served, ()) = tokio::join!(fetch(&enrolled, &to, "/who"), async {
        eventually("the connection waits for the record", || record.0.receiver_count() > 0).await;
        record.0.send_replace(Some(true));
    });
    assert_eq!(served.unwrap(), "client dc1");

    let (waited, ()) = tokio::join!(fetch(&enrolled, &to, ENDLESS), async {
        fetch(&enrolled, &to, "/").await.unwrap();
        record.0.send_replace(Some(false));
    });
    assert!(is_aborted(&waited), "{waited:?}");
    eventually("the connection is closed", || enrolled.connection_count() == 0).await;
    let again = fetch(&enrolled, &to, "/").await;
    assert!(matches!(again, Err(CallError::Refused(_))), "{again:?}");
    assert_eq!(fetch(&client_of(None), &to, "/who").await.unwrap(), "client dc1");
}
