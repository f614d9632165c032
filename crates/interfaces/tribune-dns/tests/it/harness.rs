//! A DNS server on loopback with a synthetic catalog, and a hickory-based client.

use std::io::{Read, Write};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpStream, UdpSocket};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::future::BoxFuture;
use hickory_proto::op::{Edns, Message, MessageType, OpCode, Query};
use hickory_proto::rr::{Name, RecordType};
use tokio_util::sync::CancellationToken;
use tribune_core::dns::Zone;
use tribune_core::lookup::Resolver;
use tribune_core::{
    AgentCommand, Authority, CallError, Command, CommandOutcome, DatacenterName, Index, InstanceId, Node, NodeName,
    ReadConsistency, Registration, ServiceInstance, ServiceName, State, Topic,
};
use tribune_dns::{Config, DnsServer, DnsSockets, DnsSources, LiveDnsConfig, NoOtherDatacenters};

/// Longer than any answer takes, short enough for a failing test.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(10);

/// A catalog that tests change at will.
#[derive(Default)]
pub(crate) struct Catalog(Mutex<Arc<State>>);

impl Catalog {
    /// Registers one instance on a node of its own.
    pub(crate) fn register(&self, service: &str, number: u8, address: &str) {
        let name = format!("{service}-{number}");
        let command = Command::from(Registration {
            service: Some(ServiceInstance {
                address: address.into(),
                port: 8000 + u16::from(number),
                ..ServiceInstance::new(InstanceId::new(name.as_str()).unwrap(), ServiceName::new(service).unwrap())
            }),
            ..Registration::new(Node {
                meta: [("consul-network-segment".into(), "".into())].into_iter().collect(),
                ..Node::new(NodeName::new(name.as_str()).unwrap(), format!("10.0.0.{number}"))
            })
        });
        self.apply(&command);
    }

    pub(crate) fn register_node(&self, name: &str, address: &str) {
        self.apply(&Registration::new(Node::new(NodeName::new(name).unwrap(), address)).into());
    }

    fn apply(&self, command: &Command) {
        let mut held = self.0.lock().unwrap();
        let mut state = State::clone(&held);
        state.apply(Index(state.index().0 + 1), command);
        *held = Arc::new(state);
    }
}

impl tribune_core::Catalog for Catalog {
    fn cached(&self, _: &Topic, _: &Authority) -> Option<Arc<State>> {
        Some(self.0.lock().unwrap().clone())
    }

    fn is_current(&self, _: &Topic, _: &Authority) -> bool {
        true
    }

    fn read<'a>(
        &'a self,
        _: &'a Topic,
        _: ReadConsistency,
        _: &'a Authority,
    ) -> BoxFuture<'a, Result<Arc<State>, CallError>> {
        Box::pin(async move { unreachable!("a server answers from local data") })
    }

    fn wait_for_change<'a>(
        &'a self,
        _: &'a Topic,
        _: Index,
        _: Duration,
        _: &'a Authority,
    ) -> BoxFuture<'a, Result<Arc<State>, CallError>> {
        Box::pin(async move { unreachable!("DNS waits for no change") })
    }

    fn propose<'a>(&'a self, _: AgentCommand, _: &'a Authority) -> BoxFuture<'a, Result<CommandOutcome, CallError>> {
        Box::pin(async move { unreachable!("DNS changes nothing") })
    }
}

/// A running server.
pub(crate) struct Server {
    pub(crate) address: SocketAddr,
    pub(crate) catalog: Arc<Catalog>,
    pub(crate) config: LiveDnsConfig,
    shutdown: CancellationToken,
    task: tokio::task::JoinHandle<std::io::Result<()>>,
}

pub(crate) fn config() -> Config {
    let domain = tribune_core::dns::DomainName::parse("consul").unwrap();
    Config::new(Zone::new(domain, DatacenterName::new("dc1").unwrap()), Authority::anonymous())
}

impl Server {
    /// Starts with ten instances of `web`.
    pub(crate) fn start(config: Config) -> Self {
        Self::start_with(config, Arc::new(NoOtherDatacenters))
    }

    pub(crate) fn start_with(config: Config, remote: Arc<dyn Resolver>) -> Self {
        Self::start_on(Ipv4Addr::LOCALHOST.into(), config, remote)
    }

    pub(crate) fn start_on(ip: IpAddr, config: Config, remote: Arc<dyn Resolver>) -> Self {
        let catalog = Arc::new(Catalog::default());
        for number in 1..=10 {
            catalog.register("web", number, &format!("10.1.0.{number}"));
        }
        let sockets = DnsSockets::bind((ip, 0).into(), 2).unwrap();
        let address = sockets.local_addr().unwrap();
        let config = LiveDnsConfig::new(config);
        let shutdown = CancellationToken::new();
        let sources = DnsSources { catalog: catalog.clone(), has_whole_catalog: true, remote, on_service_query: None };
        let sockets = vec![sockets];
        let server = DnsServer::new(&sockets, sources, config.clone()).unwrap();
        let task = tokio::spawn(server.serve(sockets, shutdown.clone()));
        Self { address, catalog, config, shutdown, task }
    }

    /// Stops; fails when anything keeps running.
    pub(crate) async fn stop(mut self) {
        self.shutdown.cancel();
        tokio::time::timeout(TIMEOUT, &mut self.task).await.expect("a server that stops").unwrap().unwrap();
    }

    /// Runs blocking client code beside the server.
    pub(crate) async fn client<T: Send + 'static>(&self, work: impl FnOnce(Client) -> T + Send + 'static) -> T {
        let client = Client::new(self.address);
        tokio::task::spawn_blocking(move || work(client)).await.unwrap()
    }
}

impl Drop for Server {
    /// Lets a failing test end.
    fn drop(&mut self) {
        self.shutdown.cancel();
    }
}

/// A client with a UDP socket.
pub(crate) struct Client {
    pub(crate) server: SocketAddr,
    pub(crate) socket: UdpSocket,
}

impl Client {
    pub(crate) fn new(server: SocketAddr) -> Self {
        let loopback: IpAddr = if server.is_ipv4() { Ipv4Addr::LOCALHOST.into() } else { Ipv6Addr::LOCALHOST.into() };
        let socket = UdpSocket::bind((loopback, 0)).unwrap();
        socket.connect(server).unwrap();
        socket.set_read_timeout(Some(TIMEOUT)).unwrap();
        Self { server, socket }
    }

    pub(crate) fn exchange(&self, packet: &[u8]) -> Vec<u8> {
        self.socket.send(packet).unwrap();
        let mut buffer = vec![0; 65_535];
        let length = self.receive(&mut buffer).expect("an answer");
        buffer.truncate(length);
        buffer
    }

    /// Returns the length of the next packet. Keeps waiting if the process was briefly stopped.
    pub(crate) fn receive(&self, buffer: &mut [u8]) -> std::io::Result<usize> {
        loop {
            match self.socket.recv(buffer) {
                Err(error) if error.kind() == std::io::ErrorKind::Interrupted => {}
                received => return received,
            }
        }
    }

    pub(crate) fn udp(&self, question: &Message) -> Message {
        let answer = self.exchange(&question.to_vec().unwrap());
        Message::from_vec(&answer).unwrap()
    }

    pub(crate) fn tcp(&self, question: &Message) -> Message {
        let mut stream = TcpStream::connect(self.server).unwrap();
        stream.set_read_timeout(Some(TIMEOUT)).unwrap();
        send_tcp(&mut stream, &question.to_vec().unwrap());
        Message::from_vec(&receive_tcp(&mut stream).unwrap()).unwrap()
    }
}

pub(crate) fn send_tcp(stream: &mut TcpStream, packet: &[u8]) {
    stream.write_all(&(packet.len() as u16).to_be_bytes()).unwrap();
    stream.write_all(packet).unwrap();
}

pub(crate) fn receive_tcp(stream: &mut TcpStream) -> std::io::Result<Vec<u8>> {
    let mut length = [0; 2];
    stream.read_exact(&mut length)?;
    let mut message = vec![0; usize::from(u16::from_be_bytes(length))];
    stream.read_exact(&mut message)?;
    Ok(message)
}

pub(crate) fn question(name: &str, kind: RecordType) -> Message {
    let mut message = Message::new(4711, MessageType::Query, OpCode::Query);
    message.metadata.recursion_desired = true;
    message.add_query(Query::query(Name::from_ascii(name).unwrap(), kind));
    message
}

pub(crate) fn with_edns(mut message: Message, payload: u16) -> Message {
    let mut edns = Edns::new();
    edns.set_max_payload(payload);
    message.edns = Some(edns);
    message
}
