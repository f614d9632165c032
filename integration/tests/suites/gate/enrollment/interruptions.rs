//! A join that was interrupted can be run again, and uses its invitation only once.

use std::fs;
use std::net::SocketAddr;

use serde_json::json;
use tribune_integration::free_port;
use tribune_integration::machine::{AGENT_FILE, CA_FILE, Machine, PENDING_FILE, altered, secret_of};
use tribune_integration::step::{step, wait};
use tribune_net::ca::CertificateHolder;

use super::interceptor::{Interceptor, Upstream};
use crate::fixtures::tls_client::{TlsClient, sign};

const USED: &str = "the invitation has been used";

/// A join that the servers have accepted, but whose response was lost.
struct InterruptedJoin {
    host: Machine,
    invitation: String,
    /// The contents of the host's pending file.
    pending: String,
    /// Passes later attempts on unchanged.
    _proxy: Interceptor,
}

impl InterruptedJoin {
    fn new(server: &Machine, name: &str, role: &str, flags: &str) -> Self {
        let proxy = SocketAddr::from((server.address, free_port().unwrap()));
        let invitation = server.invite(&format!("{role} -address={proxy}"));
        let identity = sign(&server.signing_key(), CertificateHolder::Server, &["dc1"]);
        let address = if flags == "-wan" { server.wan() } else { server.rpc() };
        let host = Machine::new(name);
        let key = (flags != "-wan").then(|| host.prepare_key());
        let upstream = Upstream { client: TlsClient::new(server, key.as_ref()), address, cut_after: None };
        let cutting = Upstream { cut_after: Some(secret_of(&invitation)), ..upstream.clone() };

        // The check of the ports has the secret too, and would be cut instead.
        let flags = format!("{flags} -no-verify");
        std::thread::scope(|scope| {
            let interceptor = Interceptor::start(proxy, &identity, cutting);
            let join = scope.spawn(|| host.fails_to_join(&flags, &invitation, "no server of the invitation responded"));
            wait("the servers accept the request", || server.lists(&invitation, "used", 1));
            drop(interceptor);
            step("the join fails", || join.join().unwrap());
        });
        assert!(!host.path(AGENT_FILE).exists());
        let pending = host.read(PENDING_FILE);
        Self { host, invitation, pending, _proxy: Interceptor::start(proxy, &identity, upstream) }
    }

    /// Returns the host to the state of a join that was killed before it wrote these files.
    fn unwrite(&self, files: &[&str]) {
        for file in files {
            fs::remove_file(self.host.path(file)).unwrap();
        }
        fs::write(self.host.path(PENDING_FILE), &self.pending).unwrap();
    }
}

#[test]
#[ignore = "slow; run .ci/run"]
fn an_interrupted_join_is_repeated_without_a_second_use() {
    let server = Machine::new("server-1").initialized();
    // The server is last, because the datacenter loses its quorum when that host is dropped.
    let roles = [("client-1", "-client", ""), ("dc2-1", "-datacenter=dc2", "-wan"), ("server-2", "-server", "")];
    for (name, role, flags) in roles {
        let mut join = InterruptedJoin::new(&server, name, role, flags);
        let port = if flags == "-wan" { server.wan() } else { server.rpc() };
        let direct = altered(&join.invitation, |code| code.addresses = vec![port.to_string()]);
        step("another host cannot take its place", || Machine::new(name).is_refused(flags, &direct, USED));
        step("repeat it after the lost response", || join.host.join(flags, &join.invitation));
        for missing in [&[AGENT_FILE, CA_FILE][..], &[AGENT_FILE], &[]] {
            join.unwrite(missing);
            step("repeat it after a crash", || join.host.join(flags, &join.invitation));
        }
        step("it was used once", || server.lists(&join.invitation, "used", 1));

        if flags == "-wan" {
            // The invitation names the proxy, which ends TLS and so cannot carry a link.
            join.host = join.host.configured(&json!({"retry_join_wan": [server.wan()]}));
        }
        join.host.start();
        join.host.wait_for_dns();
        if flags == "-wan" {
            join.host.wait_for_management();
            wait("the datacenter is federated", || server.operator().reaches("dc2"));
        }
    }
}

#[test]
#[ignore = "slow; run .ci/run"]
fn an_expelled_host_cannot_return_by_repeating_its_join() {
    let server = Machine::new("server-1").initialized();
    let join = InterruptedJoin::new(&server, "client-1", "-client", "");
    step("finish the join", || join.host.join("", &join.invitation));
    assert!(server.host_id("client-1").unwrap().is_some());

    step("expel it", || server.run("expel client-1"));
    join.unwrite(&[AGENT_FILE, CA_FILE]);
    step("the same request is refused", || join.host.fails_to_join("", &join.invitation, USED));
    assert_eq!(server.host_id("client-1").unwrap(), None);
}
