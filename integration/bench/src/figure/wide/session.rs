//! One client of any interface, which sends prepared requests and checks their answers.

use std::net::{Ipv4Addr, SocketAddr};
use std::ops::RangeInclusive;
use std::process::Stdio;

use anyhow::{Context, Result, bail, ensure};
use bytes::Bytes;
use memchr::memmem::{find, find_iter};
use serde_json::Value;
use tokio::net::UdpSocket;
use tokio::process::Command;
use tribune_integration::XdsSubscription;
use tribune_integration::nacos::{self, NacosConnection, NacosPushes};

use super::catalog::{Revision, substitute};
use super::site::{Endpoint, WideSite};
use super::{Interface, Probe, RecordCount};
use crate::figure::dns::{self, DnsStream};
use crate::wire::{Connection, TOKEN, request, with_header, with_token};

/// A probe for one name, encoded in advance so that sending it costs little.
pub(super) struct Query {
    /// The bytes to send, or the text from which the client of the interface makes them.
    request: Bytes,
    record: String,
    pub(super) records: RangeInclusive<usize>,
}

/// An open connection, with the state of its watch or subscription.
pub(super) enum Session {
    Udp(UdpSocket),
    Tcp(DnsStream),
    Http(Connection),
    Blocking { connection: Connection, index: u64 },
    NacosQuery { connection: NacosConnection, _pushes: NacosPushes },
    NacosPushes { pushes: NacosPushes, _connection: NacosConnection },
    XdsRequest(SocketAddr),
    XdsPushes(XdsSubscription),
    Command(Endpoint),
}

impl Query {
    pub(super) fn new(probe: Probe, number: usize, site: &WideSite, endpoint: &Endpoint) -> Result<Self> {
        let text = substitute(probe.request, number, site.size, &site.session);
        let mut words = text.splitn(3, char::is_whitespace);
        let [first, second, rest] = std::array::from_fn(|_| words.next().unwrap_or_default());
        let request = match probe.interface {
            Interface::DnsUdp | Interface::DnsTcp => {
                let name = second.strip_suffix('.').map_or_else(|| format!("{second}.consul"), str::to_owned);
                dns::question_for(&name, first.parse()?).into()
            }
            Interface::Http | Interface::NacosHttp => request(first, second, rest),
            Interface::Management => with_token(&endpoint.management_token, first, second, rest),
            Interface::Ui => with_header(("Cookie", &endpoint.cookie), first, second, rest),
            Interface::BlockingQuery
            | Interface::NacosQuery
            | Interface::NacosSubscription
            | Interface::XdsRequest
            | Interface::XdsSubscription
            | Interface::Command => text.into(),
        };
        let records = match probe.records {
            RecordCount::Exactly(records) => records..=records,
            RecordCount::AtLeast(records) => records..=usize::MAX,
            RecordCount::PerName => site.size.names()..=usize::MAX,
        };
        Ok(Self { request, record: substitute(probe.record, number, site.size, &site.session), records })
    }

    /// Returns the request, unless it is a DNS message.
    pub(super) fn text(&self) -> Result<&str> {
        Ok(std::str::from_utf8(&self.request)?)
    }

    fn check_text(&self, answer: Vec<u8>) -> Result<Vec<u8>> {
        let count = if self.record.is_empty() { 0 } else { find_iter(&answer, &self.record).count() };
        ensure!(
            self.records.contains(&count),
            "the answer has `{}` {count} times instead of {}: {:.200}",
            self.record,
            self.records.start(),
            String::from_utf8_lossy(&answer)
        );
        Ok(answer)
    }

    /// Fails unless a DNS message has the right status and number of records.
    pub(super) fn check_dns(&self, answer: &[u8]) -> Result<()> {
        ensure!(
            dns::has_records(answer, *self.records.start()),
            "wrong answer, with the header {:?}",
            answer.get(..12)
        );
        Ok(())
    }

    /// Waits for the next endpoints, and returns their ports as text.
    async fn check_endpoints(&self, subscription: &mut XdsSubscription) -> Result<Vec<u8>> {
        let ports = subscription.next_ports().await?;
        ensure!(self.records.contains(&ports.len()), "wrong endpoints: {ports:?}");
        Ok(format!("{ports:?}").into_bytes())
    }
}

impl AsRef<[u8]> for Query {
    fn as_ref(&self) -> &[u8] {
        &self.request
    }
}

impl Session {
    /// Connects to `endpoint`. A subscription is for the name of `first`.
    pub(super) async fn open(interface: Interface, endpoint: &Endpoint, first: &Query) -> Result<Self> {
        let nacos = SocketAddr::new(endpoint.http.ip(), nacos::PORT);
        Ok(match interface {
            Interface::DnsUdp => {
                let socket = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).await?;
                socket.connect(endpoint.dns).await?;
                Self::Udp(socket)
            }
            Interface::DnsTcp => Self::Tcp(DnsStream::open(endpoint.dns).await?),
            Interface::Http | Interface::Management | Interface::Ui => {
                Self::Http(Connection::open(endpoint.http).await?)
            }
            Interface::NacosHttp => Self::Http(Connection::open(nacos).await?),
            Interface::BlockingQuery => Self::Blocking { connection: Connection::open(endpoint.http).await?, index: 0 },
            Interface::NacosQuery => {
                let connection = NacosConnection::open(nacos).await?;
                Self::NacosQuery { _pushes: connection.open_stream().await?, connection }
            }
            Interface::NacosSubscription => {
                let connection = NacosConnection::open(nacos).await?;
                let pushes = connection.open_stream().await?;
                call_nacos(&connection, "SubscribeServiceRequest", first).await?;
                Self::NacosPushes { pushes, _connection: connection }
            }
            Interface::XdsRequest => Self::XdsRequest(endpoint.http),
            Interface::XdsSubscription => {
                Self::XdsPushes(XdsSubscription::open(endpoint.http, TOKEN, first.text()?).await?)
            }
            Interface::Command => Self::Command(endpoint.clone()),
        })
    }

    /// Returns the answer to `query`, or the next push. Fails unless it is right.
    pub(super) async fn ask(&mut self, query: &Query) -> Result<Vec<u8>> {
        match self {
            Self::Udp(socket) => {
                socket.send(&query.request).await?;
                let mut answer = Vec::with_capacity(dns::EDNS_BYTES.into());
                socket.recv_buf(&mut answer).await?;
                query.check_dns(&answer).map(|()| answer)
            }
            Self::Tcp(stream) => {
                let answer = stream.exchange(&[query]).await?.remove(0);
                query.check_dns(&answer).map(|()| answer)
            }
            Self::Http(connection) => query.check_text(connection.send(&query.request).await?.successful()?.body),
            Self::Blocking { connection, index } => {
                let target = format!("{}index={index}", query.text()?);
                let response = connection.send(&request("GET", &target, "")).await?.successful()?;
                *index = response.index.context("response has no X-Consul-Index")?;
                query.check_text(response.body)
            }
            Self::NacosQuery { connection, .. } => call_nacos(connection, "ServiceQueryRequest", query).await,
            Self::NacosPushes { pushes, .. } => {
                let push = pushes.next().await?;
                pushes.acknowledge(&push.fields()?["requestId"])?;
                query.check_text(push.json.into())
            }
            Self::XdsRequest(agent) => {
                query.check_endpoints(&mut XdsSubscription::open(*agent, TOKEN, query.text()?).await?).await
            }
            Self::XdsPushes(subscription) => query.check_endpoints(subscription).await,
            Self::Command(endpoint) => query.check_text(run_command(endpoint, query.text()?).await?),
        }
    }

    /// Repeats `query` until its answer has the change with this revision.
    pub(super) async fn ask_until(&mut self, query: &Query, revision: Revision) -> Result<()> {
        let sign = match self {
            Self::Udp(_) | Self::Tcp(_) => dns::srv_start(revision.port()).to_vec(),
            Self::XdsRequest(_) | Self::XdsPushes(_) => revision.port().to_string().into_bytes(),
            _ => revision.text().into_bytes(),
        };
        while find(&self.ask(query).await?, &sign).is_none() {}
        Ok(())
    }
}

async fn call_nacos(connection: &NacosConnection, kind: &str, query: &Query) -> Result<Vec<u8>> {
    let fields: Value = serde_json::from_slice(&query.request)?;
    query.check_text(connection.call(kind, TOKEN, &fields).await?.json.into())
}

async fn run_command(endpoint: &Endpoint, arguments: &str) -> Result<Vec<u8>> {
    let mut command = Command::new(&endpoint.program);
    command.args(arguments.split(' ')).stdin(Stdio::null()).kill_on_drop(true);
    // The user's variables could direct the command to another agent.
    command.env_clear().envs(std::env::var_os("PATH").map(|path| ("PATH", path)));
    command.env("CONSUL_HTTP_ADDR", endpoint.http.to_string()).env("CONSUL_HTTP_TOKEN", &endpoint.management_token);
    let output = command.output().await?;
    if !output.status.success() {
        bail!("`{arguments}` failed ({}): {:.200}", output.status, String::from_utf8_lossy(&output.stderr));
    }
    Ok(output.stdout)
}
