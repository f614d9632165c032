//! Hundreds of subscribers lose their server at once, while writers change their services as fast as they can.

use std::net::SocketAddr;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU16, AtomicUsize, Ordering};
use std::thread;

use serde_json::json;
use tribune_integration::{Member, SetOnDrop, TestCluster, eventually};

use crate::LIMIT;
use crate::federation::replicas::readers::{self, Ports, Reader};
use crate::federation::replicas::{create_token, register, start};

/// Number of services. Each client agent follows all of them for DNS, and each has a blocking query at one agent.
const SERVICES: usize = 200;
/// Number of writers. Each service has only one, so its last acknowledged write is known.
const WRITERS: usize = 8;
const READ_ALL: &str = r#"node_prefix "" { policy = "read" } service_prefix "" { policy = "read" }"#;

/// State shared by the writers and the test.
struct Workload {
    /// The last acknowledged port of each service.
    ports: [AtomicU16; SERVICES],
    acknowledged: AtomicUsize,
    /// 0 until the leader is killed, 1 until another one is elected, and 2 afterward.
    phase: AtomicUsize,
    /// The failures of writes that did not overlap the election.
    failures: Mutex<Vec<String>>,
    stopped: AtomicBool,
}

#[test]
#[ignore = "slow; run .ci/suite load"]
fn subscribers_reconnect_and_converge_under_heavy_writes() {
    let mut federation = start(vec![Member::new("dc1", 3, 3)]);
    let token = create_token(&federation, "reader", READ_ALL);
    let cluster = federation.dc_mut(0);
    let (leader, followers) = cluster.roles().unwrap();
    let survivor = cluster.http(followers[0]);
    let workload = Workload::new();
    (0..SERVICES).for_each(|service| workload.write(survivor, service));
    let subscribers = subscribe(cluster, &token);
    workload.expect_convergence(&subscribers);

    let first_term = cluster.term(leader).unwrap();
    let second_term = thread::scope(|scope| {
        let _stop = SetOnDrop(&workload.stopped);
        for writer in 0..WRITERS {
            let workload = &workload;
            scope.spawn(move || workload.run_writer(survivor, writer));
        }
        workload.wait_for_writes();
        cluster.kill(followers[1]).unwrap();
        workload.wait_for_writes();
        cluster.restart(followers[1]).unwrap();
        cluster.wait_formed().unwrap();
        assert_eq!(cluster.term(followers[0]).unwrap(), first_term, "the loss of a follower caused an election");

        workload.phase.store(1, Ordering::SeqCst);
        cluster.kill(leader).unwrap();
        let term = cluster.term(cluster.wait_leader().unwrap()).unwrap();
        cluster.write("elected", "").unwrap();
        workload.phase.store(2, Ordering::SeqCst);
        workload.wait_for_writes();
        term
    });

    workload.expect_convergence(&subscribers);
    assert_eq!(*workload.failures.lock().unwrap(), Vec::<String>::new());
    assert_eq!(cluster.term(followers[0]).unwrap(), second_term, "the reconnections caused an election");
}

/// Returns the subscribers, each with a description and the number of its service.
fn subscribe(cluster: &TestCluster, token: &str) -> Vec<(String, usize, Reader)> {
    let mut subscribers = Vec::new();
    for (number, agent) in cluster.clients().enumerate() {
        let node = cluster.node(agent);
        node.put("/v1/agent/token/dns", &json!({"Token": token})).unwrap();
        for service in 0..SERVICES {
            let name = service_name(service);
            let dns = readers::dns(node.dns(), &format!("{name}.service"));
            subscribers.push((format!("DNS for {name} at agent {agent}"), service, dns));
            if service % cluster.clients().len() == number {
                let watcher = readers::blocking(node.http(), &name, token);
                subscribers.push((format!("the blocking query for {name} at agent {agent}"), service, watcher));
            }
        }
    }
    subscribers
}

impl Workload {
    fn new() -> Self {
        Self {
            ports: std::array::from_fn(|_| AtomicU16::new(0)),
            acknowledged: AtomicUsize::new(0),
            phase: AtomicUsize::new(0),
            failures: Mutex::default(),
            stopped: AtomicBool::new(false),
        }
    }

    fn run_writer(&self, server: SocketAddr, writer: usize) {
        let services = (writer..SERVICES).step_by(WRITERS).cycle();
        services.take_while(|_| !self.stopped.load(Ordering::Acquire)).for_each(|service| self.write(server, service));
    }

    /// Gives a service its next port, and retries until that is acknowledged.
    fn write(&self, server: SocketAddr, service: usize) {
        let port = self.ports[service].load(Ordering::SeqCst) + 1;
        let request = register(&format!("node-{service}"), &service_name(service), port);
        let attempt = || {
            let phase = self.phase.load(Ordering::SeqCst);
            let response = request.send(server)?;
            let overlaps_election = phase == 1 || phase != self.phase.load(Ordering::SeqCst);
            if response.status != 200 && !overlaps_election {
                self.failures.lock().unwrap().push(format!("phase {phase}: {} {}", response.status, response.text()));
            }
            Ok(response.status == 200)
        };
        eventually("a write is acknowledged", LIMIT, attempt).unwrap();
        self.ports[service].store(port, Ordering::SeqCst);
        self.acknowledged.fetch_add(1, Ordering::SeqCst);
    }

    /// Waits for as many further writes as there are services.
    fn wait_for_writes(&self) {
        let goal = self.acknowledged.load(Ordering::SeqCst) + SERVICES;
        eventually("the writers make progress", LIMIT, || Ok(self.acknowledged.load(Ordering::SeqCst) >= goal))
            .unwrap();
    }

    /// Waits until every subscriber has the last acknowledged write of its service.
    fn expect_convergence(&self, subscribers: &[(String, usize, Reader)]) {
        for (description, service, read) in subscribers {
            let expected = Ports::from([self.ports[*service].load(Ordering::SeqCst)]);
            let has_it = || Ok(read().is_ok_and(|ports| ports == expected));
            let converged = eventually(description, LIMIT, has_it);
            assert!(converged.is_ok(), "{description} has {:?}, not {expected:?}", read());
        }
    }
}

fn service_name(number: usize) -> String {
    format!("service-{number}")
}
