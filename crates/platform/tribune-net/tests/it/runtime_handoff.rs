//! Only consensus connections stay on the runtime that accepts them.

use std::time::Duration;

use tokio::runtime::Builder;
use tokio::time::timeout;
use tribune_net::{ClientAuth, NodeClient, NodeTransport};

use crate::node::{Node, acceptor, fetch};
use crate::pki::{ca, server};

#[test]
fn only_consensus_handshakes_run_on_the_accepting_runtime() {
    let consensus = Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
    // This runtime makes progress only inside `block_on`.
    let requests = Builder::new_current_thread().enable_all().build().unwrap();
    let tls = server(&ca(), "dc1");
    let node = consensus.block_on(async {
        let acceptor = acceptor().await.with_request_runtime(requests.handle().clone());
        Node::start(acceptor.with_tls(tls.clone(), ClientAuth::Server(None)).unwrap())
    });
    let to = node.endpoint("dc1");

    let agent = NodeClient::tls(tls, true);
    consensus.block_on(async {
        assert!(timeout(Duration::from_millis(100), fetch(&agent, &to, "/")).await.is_err());
        assert_eq!(fetch(&agent.clone().for_consensus(), &to, "/").await.unwrap(), "hello");
    });
    assert_eq!(agent.last_received(&to), None);
    assert_eq!(requests.block_on(fetch(&agent, &to, "/")).unwrap(), "hello");
}
