//! A fake network of nodes with configurable reachability, latency and responses. It records all requests.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, UNIX_EPOCH};

use axum::Router;
use bytes::Bytes;
use futures::TryStreamExt;
use futures::future::BoxFuture;
use http::{Request, Response};
use http_body::Body;
use http_body_util::{BodyExt, BodyStream, Full, StreamBody};
use tokio::time::Instant;
use tower::ServiceExt;
use tribune_core::state::ProvisionalCatalog;
use tribune_core::{
    AgentCommand, Authority, Authorizer, CallError, Catalog, Command, CommandOutcome, DatacenterName, Index,
    InstanceId, Node, NodeName, ReadConsistency, Registration, ServiceInstance, ServiceName, State, Topic,
};
use tribune_federation::{Forwarder, Gateway};
use tribune_net::{
    DiscoveredEndpoint, EndpointDiscovery, NodeEndpoint, NodeTransport, PeerIdentity, PeerRole, RemoteBody, remote_body,
};
use tribune_rpc::ForwardingConfig;
use tribune_rpc_server::RpcService;

use crate::topology::StaticTopology;

pub(crate) fn dc(name: &str) -> DatacenterName {
    DatacenterName::new(name).unwrap()
}

/// The way to one node.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) enum Link {
    /// The node responds after this delay.
    Up(Duration),
    /// A round trip takes 200 ms, plus the time for the response at this many bytes per second.
    Thin(u64),
    /// Responses are lost.
    Cut,
    /// Connections are refused at once.
    Closed,
    /// Requests arrive, but responses are lost after a while.
    OneWay,
}

type Serve = Arc<dyn Fn(Request<Bytes>) -> BoxFuture<'static, Response<RemoteBody>> + Send + Sync>;

#[derive(Clone)]
struct FakeHost {
    name: String,
    datacenter: DatacenterName,
    serve: Serve,
}

/// A sent request and its destination.
#[derive(Debug, Clone)]
pub(crate) struct Sent {
    pub(crate) to: String,
    pub(crate) uri: String,
    pub(crate) headers: http::HeaderMap,
}

#[derive(Clone, Default)]
pub(crate) struct World(Arc<Mutex<Inside>>);

#[derive(Default)]
struct Inside {
    hosts: HashMap<SocketAddr, FakeHost>,
    /// Links by source and destination; `*` matches any.
    links: HashMap<(String, String), Link>,
    sent: Vec<Sent>,
    topologies: HashMap<String, Arc<StaticTopology>>,
    /// Whether the servers have told the client agents that they are no longer enrolled.
    is_dismissed: bool,
    /// Number of in-flight requests.
    open: usize,
    /// The total size of the response bodies.
    response_bytes: u64,
    /// The same for each node, never reset.
    bytes_by_host: HashMap<String, u64>,
}

/// A guard that counts a request as in flight until it completes or is canceled.
struct Open(World);

impl Open {
    fn new(world: &World) -> Self {
        world.0.lock().unwrap().open += 1;
        Self(world.clone())
    }
}

impl Drop for Open {
    fn drop(&mut self) {
        self.0.0.lock().unwrap().open -= 1;
    }
}

impl World {
    /// Adds a node with this handler.
    pub(crate) fn put<F, R>(&self, datacenter: &str, name: &str, serve: F)
    where
        F: Fn(Request<Bytes>) -> R + Send + Sync + 'static,
        R: Future<Output = Response<RemoteBody>> + Send + 'static,
    {
        let mut inside = self.0.lock().unwrap();
        let address = SocketAddr::from(([10, 0, 0, 1], 1000 + inside.hosts.len() as u16));
        let serve: Serve = Arc::new(move |request| Box::pin(serve(request)));
        inside.hosts.insert(address, FakeHost { name: name.into(), datacenter: dc(datacenter), serve });
    }

    /// Changes the body of each request before a node serves it.
    pub(crate) fn map_requests(&self, name: &str, change: fn(Bytes) -> Bytes) {
        let mut inside = self.0.lock().unwrap();
        let host = inside.hosts.values_mut().find(|host| host.name == name).unwrap();
        let serve = host.serve.clone();
        host.serve = Arc::new(move |request| serve(request.map(change)));
    }

    /// Removes the nodes of a datacenter, so that the next one that is added replaces them.
    pub(crate) fn remove_nodes(&self, datacenter: &str) {
        self.0.lock().unwrap().hosts.retain(|_, host| host.datacenter != dc(datacenter));
    }

    /// Adds a node that responds to every request with its name after `delay`, and to pings immediately.
    pub(crate) fn put_echo(&self, datacenter: &str, name: &'static str, delay: Duration) {
        self.put(datacenter, name, move |request: Request<Bytes>| async move {
            if request.uri().path() != "/rpc/ping" {
                tokio::time::sleep(delay).await;
            }
            ok_response(&format!("{name} {}", request.uri()))
        });
    }

    /// Sets the link from all sources to the node or datacenter `to`.
    pub(crate) fn link(&self, to: &str, link: Link) {
        self.link_between("*", to, link);
    }

    /// Sets the link from datacenter `from` to `to`.
    pub(crate) fn link_between(&self, from: &str, to: &str, link: Link) {
        self.0.lock().unwrap().links.insert((from.into(), to.into()), link);
    }

    /// Makes the servers of a datacenter refuse the client agents, as after an expulsion.
    pub(crate) fn dismiss_agents(&self, datacenter: &str) {
        self.link(datacenter, Link::Closed);
        self.0.lock().unwrap().is_dismissed = true;
    }

    /// Returns the sent requests, excluding pings.
    pub(crate) fn sent(&self) -> Vec<Sent> {
        let all = self.0.lock().unwrap().sent.clone();
        all.into_iter().filter(|sent| !sent.uri.starts_with("/rpc/ping")).collect()
    }

    /// Returns the size of the response bodies since the last call.
    pub(crate) fn take_response_bytes(&self) -> u64 {
        std::mem::take(&mut self.0.lock().unwrap().response_bytes)
    }

    /// Returns the size of all response bodies of a node.
    pub(crate) fn bytes_from(&self, name: &str) -> u64 {
        self.0.lock().unwrap().bytes_by_host.get(name).copied().unwrap_or_default()
    }

    /// Returns the number of in-flight requests.
    pub(crate) fn open(&self) -> usize {
        self.0.lock().unwrap().open
    }

    /// Returns the transport of a node in datacenter `from`.
    pub(crate) fn transport(&self, from: &str) -> Arc<dyn NodeTransport> {
        Arc::new(WorldTransport { world: self.clone(), from: from.into() })
    }

    /// Returns the discovery for a node in datacenter `own`, which knows all other nodes.
    pub(crate) fn discovery(&self, own: &str) -> Arc<dyn EndpointDiscovery> {
        Arc::new(Everybody { world: self.clone(), own: dc(own) })
    }

    /// Returns the topology that the servers of datacenter `own` share.
    pub(crate) fn topology(&self, own: &str) -> Arc<StaticTopology> {
        let topologies = &mut self.0.lock().unwrap().topologies;
        topologies.entry(own.into()).or_insert_with(|| StaticTopology::new(own, self.discovery(own))).clone()
    }

    pub(crate) fn forwarder(&self, own: &str) -> Forwarder {
        self.forwarder_with(own, ForwardingConfig::default())
    }

    pub(crate) fn forwarder_with(&self, own: &str, config: ForwardingConfig) -> Forwarder {
        Forwarder::new(dc(own), Arc::new(FakeStore::default()), self.transport(own), self.topology(own), config)
    }

    /// Puts a server with a whole gateway into the world, in front of `inner`.
    pub(crate) fn put_server(&self, datacenter: &'static str, name: &str, store: Arc<FakeStore>, inner: Router) {
        self.put_guarded_server(datacenter, name, store, inner, Arc::new(tribune_core::NoAccessControl));
    }

    /// Adds a server that serves the calls of client agents, as on its RPC port.
    pub(crate) fn put_rpc_server(
        &self,
        datacenter: &str,
        name: &str,
        store: Arc<FakeStore>,
        authorizer: Arc<dyn Authorizer>,
    ) {
        let rpc = RpcService::new(authorizer, dc(datacenter), store, None);
        self.put(datacenter, name, move |request: Request<Bytes>| {
            let rpc = rpc.clone();
            async move {
                let mut response = rpc.handle_call(request.map(Full::new)).await;
                rpc.add_leader_hint(&mut response);
                response
            }
        });
    }

    /// Adds a server with ACLs enabled.
    pub(crate) fn put_guarded_server(
        &self,
        datacenter: &'static str,
        name: &str,
        store: Arc<FakeStore>,
        inner: Router,
        authorizer: Arc<dyn Authorizer>,
    ) {
        let transport = self.transport(datacenter);
        let topology = self.topology(datacenter);
        let forwarder = Forwarder::new(dc(datacenter), store.clone(), transport, topology, ForwardingConfig::default());
        let rpc = RpcService::new(authorizer, dc(datacenter), store, Some(forwarder.datacenter_transport()));
        let gateway = Gateway::new(dc(datacenter), inner, rpc, forwarder).into_router();
        self.put(datacenter, name, move |request: Request<Bytes>| {
            let gateway = gateway.clone();
            async move {
                let (head, body) = request.into_parts();
                let request = Request::from_parts(head, Full::new(body));
                let response = gateway.oneshot(request).await.unwrap();
                response.map(remote_body)
            }
        });
    }
}

#[derive(Clone)]
struct WorldTransport {
    world: World,
    from: String,
}

impl WorldTransport {
    fn route(&self, to: &NodeEndpoint) -> (FakeHost, Link) {
        let inside = self.world.0.lock().unwrap();
        let host = inside.hosts[&to.address].clone();
        let ends = [(self.from.clone(), host.name.clone()), (self.from.clone(), host.datacenter.to_string())];
        let wildcards = [("*".into(), host.name.clone()), ("*".into(), host.datacenter.to_string())];
        let link = ends.iter().chain(&wildcards).find_map(|end: &(String, String)| inside.links.get(end)).copied();
        (host, link.unwrap_or(Link::Up(Duration::from_millis(1))))
    }

    /// Returns once this many bytes of a response have arrived, which they never do over a link that is cut.
    async fn receive(&self, from: &NodeEndpoint, name: &str, link: Link, bytes: u64) {
        self.world.0.lock().unwrap().response_bytes += bytes;
        *self.world.0.lock().unwrap().bytes_by_host.entry(name.into()).or_default() += bytes;
        if let Link::Thin(rate) = link {
            tokio::time::sleep(Duration::from_millis(1000 * bytes / rate)).await;
        }
        if self.route(from).1 == Link::Cut {
            futures::future::pending::<()>().await;
        }
    }

    /// Carries each part of a response that stays open. Its request is in flight until the body is dropped.
    fn carry_parts(&self, from: &NodeEndpoint, body: RemoteBody, open: Open) -> RemoteBody {
        let call = Arc::new((self.clone(), from.clone(), open));
        let parts = BodyStream::new(body).and_then(move |part| {
            let call = call.clone();
            async move {
                let (transport, from, _) = &*call;
                let (host, link) = transport.route(from);
                transport.receive(from, &host.name, link, part.data_ref().map_or(0, Bytes::len) as u64).await;
                Ok(part)
            }
        });
        remote_body(StreamBody::new(parts))
    }
}

impl NodeTransport for WorldTransport {
    fn send<'a>(
        &'a self,
        to: &'a NodeEndpoint,
        mut request: Request<Bytes>,
        _deadline: Instant,
    ) -> BoxFuture<'a, Result<Response<RemoteBody>, CallError>> {
        Box::pin(async move {
            let (host, link) = self.route(to);
            assert_eq!(host.datacenter, to.datacenter);
            let delay = match link {
                Link::Closed => return Err(CallError::NotSent("connection refused".into())),
                Link::Cut => return futures::future::pending().await,
                Link::Up(delay) => delay,
                Link::Thin(_) => Duration::from_millis(200),
                Link::OneWay => Duration::from_millis(1),
            };

            let sent =
                Sent { to: host.name.clone(), uri: request.uri().to_string(), headers: request.headers().clone() };
            self.world.0.lock().unwrap().sent.push(sent);
            let open = Open::new(&self.world);
            let role = PeerRole::Server;
            let datacenter = dc(&self.from);
            request.extensions_mut().insert(PeerIdentity { role, datacenter, host: None, expires: UNIX_EPOCH });
            tokio::time::sleep(delay).await;

            let is_ping = request.uri().path() == "/rpc/ping";
            let is_feed = request.uri().path() == "/rpc/feed";
            let response = (host.serve)(request).await;
            self.receive(to, &host.name, link, response.body().size_hint().lower()).await;
            if link == Link::OneWay && !is_ping {
                tokio::time::sleep(Duration::from_millis(100)).await;
                return Err(CallError::Unknown("the connection broke".into()));
            }
            if is_feed && response.body().size_hint().exact().is_none() {
                return Ok(response.map(|body| self.carry_parts(to, body, open)));
            }
            Ok(response)
        })
    }
}

struct Everybody {
    world: World,
    own: DatacenterName,
}

impl EndpointDiscovery for Everybody {
    fn gateways(&self, datacenter: &DatacenterName) -> Vec<DiscoveredEndpoint> {
        let inside = self.world.0.lock().unwrap();
        let matching = inside.hosts.iter().filter(|(_, host)| host.datacenter == *datacenter);
        let candidate = |(address, host): (&SocketAddr, &FakeHost)| DiscoveredEndpoint {
            name: host.name.clone(),
            endpoint: NodeEndpoint { address: *address, datacenter: datacenter.clone() },
            round_trip: None,
            responded_at: None,
            has_heartbeat: false,
            is_last_resort: false,
        };
        matching.map(candidate).collect()
    }

    fn is_dismissed(&self) -> bool {
        self.world.0.lock().unwrap().is_dismissed
    }

    fn datacenters(&self) -> Vec<DatacenterName> {
        let inside = self.world.0.lock().unwrap();
        let mut all: Vec<DatacenterName> = inside.hosts.values().map(|host| host.datacenter.clone()).collect();
        all.push(self.own.clone());
        all.sort();
        all.dedup();
        all
    }
}

pub(crate) fn ok_response(text: &str) -> Response<RemoteBody> {
    Response::new(remote_body(Full::new(Bytes::from(text.to_owned()))))
}

/// Returns the status, headers and body of a response.
pub(crate) async fn read<B>(response: Response<B>) -> (u16, http::HeaderMap, String)
where
    B: Body<Data = Bytes>,
    B::Error: std::fmt::Debug,
{
    let (head, body) = response.into_parts();
    let body = body.collect().await.unwrap().to_bytes();
    (head.status.as_u16(), head.headers, String::from_utf8(body.to_vec()).unwrap())
}

pub(crate) fn get(uri: &str) -> Request<Full<Bytes>> {
    Request::get(uri).body(Full::default()).unwrap()
}

/// A GET of datacenter `to` through `forwarder`.
pub(crate) async fn fetch(forwarder: &Forwarder, to: &str, uri: &str) -> (u16, http::HeaderMap, String) {
    read(forwarder.handle(&dc(to), get(uri)).await).await
}

/// Returns the error of a server without a leader.
pub(crate) fn no_leader() -> CallError {
    CallError::NotSent("No cluster leader".to_owned())
}

/// A datacenter's state, as its servers have it.
#[derive(Default)]
pub(crate) struct FakeStore {
    state: Mutex<Arc<State>>,
    changed: tokio::sync::Notify,
    pub(crate) refuses: Mutex<Option<CallError>>,
    /// Whether the server has no state yet.
    pub(crate) is_blank: AtomicBool,
}

impl FakeStore {
    pub(crate) fn newest(&self) -> Arc<State> {
        self.state.lock().unwrap().clone()
    }

    pub(crate) fn apply(&self, command: &Command) -> CommandOutcome {
        let mut held = self.state.lock().unwrap();
        let mut state = State::clone(&held);
        let outcome = state.apply(Index(state.index().0 + 1), command).outcome;
        *held = Arc::new(state);
        drop(held);
        self.changed.notify_waiters();
        outcome
    }

    /// Puts an instance of `service` on a node of its own.
    /// Switches to another state, as a server does when a provisional catalog starts or ends.
    pub(crate) fn replace(&self, state: State) {
        *self.state.lock().unwrap() = Arc::new(state);
        self.changed.notify_waiters();
    }

    /// Returns a provisional state with one more instance, and gives the log another change at the same index.
    pub(crate) fn diverge(&self, service: &str) -> State {
        let mut catalog = ProvisionalCatalog::new(&self.newest(), 7);
        catalog.apply(&registration(service, "provisional").into());
        self.register(service, "logged");
        assert_eq!(catalog.state().index(), self.newest().index());
        catalog.state().clone()
    }

    pub(crate) fn register(&self, service: &str, node: &str) {
        self.apply(&registration(service, node).into());
    }
}

pub(crate) fn registration(service: &str, node: &str) -> AgentCommand {
    AgentCommand::Register(Box::new(Registration {
        service: Some(ServiceInstance {
            port: 80,
            ..ServiceInstance::new(InstanceId::new(service).unwrap(), ServiceName::new(service).unwrap())
        }),
        ..Registration::new(Node::new(NodeName::new(node).unwrap(), "10.1.2.3"))
    }))
}

impl Catalog for FakeStore {
    fn cached(&self, _: &Topic, _: &Authority) -> Option<Arc<State>> {
        (!self.is_blank.load(Ordering::Relaxed)).then(|| self.newest())
    }

    fn is_current(&self, _: &Topic, _: &Authority) -> bool {
        *self.refuses.lock().unwrap() != Some(no_leader())
    }

    fn read<'a>(
        &'a self,
        _: &'a Topic,
        consistency: ReadConsistency,
        _: &'a Authority,
    ) -> BoxFuture<'a, Result<Arc<State>, CallError>> {
        Box::pin(async move {
            let refusal = self.refuses.lock().unwrap().clone();
            match refusal.filter(|error| consistency != ReadConsistency::Stale || *error != no_leader()) {
                Some(error) => Err(error),
                None => Ok(self.newest()),
            }
        })
    }

    fn wait_for_change<'a>(
        &'a self,
        topic: &'a Topic,
        after: Index,
        wait: Duration,
        _: &'a Authority,
    ) -> BoxFuture<'a, Result<Arc<State>, CallError>> {
        Box::pin(async move {
            let wait =
                if self.newest().has_reached(after) { wait } else { wait.min(tribune_core::UNKNOWN_INDEX_WAIT_MAX) };
            let until = Instant::now() + wait;
            loop {
                let changed = self.changed.notified();
                let state = self.newest();
                if state.index_of(topic) > after || tokio::time::timeout_at(until, changed).await.is_err() {
                    return Ok(self.newest());
                }
            }
        })
    }

    fn propose<'a>(
        &'a self,
        command: AgentCommand,
        _: &'a Authority,
    ) -> BoxFuture<'a, Result<CommandOutcome, CallError>> {
        Box::pin(async move {
            let refusal = self.refuses.lock().unwrap().clone();
            match refusal {
                Some(error) => Err(error),
                None => Ok(self.apply(&command.into())),
            }
        })
    }
}
