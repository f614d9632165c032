//! Sinks for statsd, statsite and DogStatsD. Each interval is sent to all sinks when it closes.
//!
//! Recording a metric never sends anything, so its cost does not depend on the sinks. Metrics that cannot be sent are
//! dropped.

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use futures::future::join_all;
use tokio::io::AsyncWriteExt as _;
use tokio::net::{TcpStream, UdpSocket, UnixDatagram};
use tokio::time::timeout;
use tracing::{info, warn};

use super::distribution::quantile;
use super::render::{VisibleSeries, visible_series};
use super::series::MetricKind;
use super::{MetricsRegistry, TelemetrySettings};
use crate::host_port::resolve_host;

/// Maximum datagram size in bytes, below the MTU of common networks.
const DATAGRAM_BYTES_MAX: usize = 1400;

/// Timeout for sending one interval to one sink, once its name is resolved.
const SEND_TIMEOUT: Duration = Duration::from_secs(5);

/// Maximum number of values sent per sample and interval. If there were more, evenly spaced quantiles are sent with a
/// sample rate.
const VALUES_MAX: u32 = 20;

/// The standard statsd port, used if an address has none.
const DEFAULT_PORT: u16 = 8125;

/// A destination for metrics.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MetricsSink {
    /// The sink's protocol.
    pub protocol: SinkProtocol,
    /// The sink's `host:port`, or `unix:///path` for datagrams.
    pub address: String,
}

/// The wire protocol of a sink.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SinkProtocol {
    /// Lines over UDP, with label values appended to the names.
    Statsd,
    /// statsd lines over TCP.
    Statsite,
    /// Lines over UDP, tagged with the given tags and the labels. Names omit the hostname, which DogStatsD adds.
    Dogstatsd(Vec<String>),
}

/// Sends intervals to the sinks. Tracks unreachable sinks so that each outage is logged once.
#[derive(Debug, Default)]
pub struct MetricsSender {
    unreachable: BTreeSet<String>,
}

impl MetricsSender {
    /// Sends the last interval to all sinks concurrently. Returns when all sends finish or time out.
    pub async fn send_interval(&mut self, metrics: &MetricsRegistry, settings: &TelemetrySettings) {
        let sending = settings.sinks.iter().map(async |sink| {
            let lines = sink.protocol.render(metrics, settings);
            (sink, sink.send(&lines).await)
        });
        for (MetricsSink { address, .. }, sent) in join_all(sending).await {
            match sent {
                Ok(()) if self.unreachable.remove(address) => info!(address, "metrics sink is reachable again"),
                Err(error) if self.unreachable.insert(address.clone()) => {
                    warn!(address, %error, "failed to send metrics; dropping them until the sink is reachable");
                }
                _ => {}
            }
        }
    }
}

impl MetricsSink {
    async fn send(&self, lines: &[String]) -> io::Result<()> {
        if let Some(path) = self.address.strip_prefix("unix://")
            && self.protocol != SinkProtocol::Statsite
        {
            return timeout(SEND_TIMEOUT, send_to_path(path, lines)).await?;
        }
        let addresses = resolve_host(&self.address, DEFAULT_PORT).await.map_err(io::Error::other)?;
        timeout(SEND_TIMEOUT, self.send_to_host(addresses, lines)).await?
    }

    async fn send_to_host(&self, addresses: Vec<SocketAddr>, lines: &[String]) -> io::Result<()> {
        if self.protocol == SinkProtocol::Statsite {
            let mut stream = TcpStream::connect(addresses.as_slice()).await?;
            stream.write_all(lines.concat().as_bytes()).await?;
            return stream.shutdown().await;
        }

        // Datagrams go to one address. Like Go, prefer IPv4, which is often all that `localhost` is served on.
        let address = addresses.into_iter().min_by_key(SocketAddr::is_ipv6).ok_or(io::ErrorKind::NotFound)?;
        let any = if address.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
        let socket = UdpSocket::bind(SocketAddr::new(any, 0)).await?;
        socket.connect(address).await?;
        for datagram in datagrams(lines) {
            socket.send(datagram.trim_end().as_bytes()).await?;
        }
        Ok(())
    }
}

async fn send_to_path(path: &str, lines: &[String]) -> io::Result<()> {
    let socket = UnixDatagram::unbound()?;
    for datagram in datagrams(lines) {
        socket.send_to(datagram.trim_end().as_bytes(), path).await?;
    }
    Ok(())
}

impl SinkProtocol {
    /// Renders the last interval as newline-terminated lines.
    fn render(&self, metrics: &MetricsRegistry, settings: &TelemetrySettings) -> Vec<String> {
        let has_tags = matches!(self, Self::Dogstatsd(_));
        let host_name = if has_tags { None } else { settings.host_name.clone() };
        let visible = visible_series(metrics, &TelemetrySettings { host_name, ..settings.clone() });
        visible.iter().flat_map(|series| self.render_series(series)).collect()
    }

    fn render_series(&self, series: &VisibleSeries) -> Vec<String> {
        let (name, tags) = match self {
            Self::Statsd | Self::Statsite => (series.flat_name(), String::new()),
            Self::Dogstatsd(tags) => (series.name.clone(), tag_text(tags, series)),
        };
        let name = plain(&name);
        let summary = &series.summary;
        match series.kind {
            MetricKind::Gauge if summary.total.is_finite() => vec![format!("{name}:{}|g{tags}\n", summary.total)],
            MetricKind::Counter if summary.count > 0 => vec![format!("{name}:{}|c{tags}\n", summary.sum)],
            MetricKind::Sample => {
                let written = summary.values.iter().map(|(_, count)| *count).sum::<u32>();
                let sent = written.min(VALUES_MAX);
                let rate =
                    if sent < written { format!("|@{}", f64::from(sent) / f64::from(written)) } else { String::new() };
                let value = |number| quantile(&summary.values, (f64::from(number) + 0.5) / f64::from(sent));
                (0..sent).map(|number| format!("{name}:{}|ms{rate}{tags}\n", value(number))).collect()
            }
            MetricKind::Gauge | MetricKind::Counter => Vec::new(),
        }
    }
}

/// Formats a line's tags, including the leading separator.
fn tag_text(tags: &[String], series: &VisibleSeries) -> String {
    let labels = series.labels.iter().map(|(name, value)| format!("{name}:{}", plain(value)));
    let mut text = String::new();
    for (number, tag) in tags.iter().cloned().chain(labels).enumerate() {
        let _ = write!(text, "{}{tag}", if number == 0 { "|#" } else { "," });
    }
    text
}

/// Replaces the characters that are reserved in the line format.
fn plain(name: &str) -> String {
    name.replace([':', '|', '@', '#', ',', ' ', '\n'], "_")
}

/// Packs the lines into as few datagrams as possible.
fn datagrams(lines: &[String]) -> Vec<String> {
    let mut datagrams = vec![String::new()];
    for line in lines {
        match datagrams.last_mut() {
            Some(last) if last.len() + line.len() <= DATAGRAM_BYTES_MAX => last.push_str(line),
            _ => datagrams.push(line.clone()),
        }
    }
    datagrams.retain(|datagram| !datagram.is_empty());
    datagrams
}

#[cfg(test)]
mod tests {
    use std::time::SystemTime;

    use metrics::{Key, Label, Metadata, Recorder};
    use tokio::io::AsyncReadExt as _;
    use tokio::net::TcpListener;

    use super::*;

    const METADATA: Metadata<'static> = Metadata::new("test", metrics::Level::INFO, None);
    const TEST_TIMEOUT: Duration = Duration::from_secs(30);

    fn settings(protocol: SinkProtocol, address: SocketAddr) -> TelemetrySettings {
        let sinks = vec![MetricsSink { protocol, address: address.to_string() }];
        TelemetrySettings { host_name: Some("box".to_owned()), sinks, ..TelemetrySettings::default() }
    }

    fn filled() -> &'static MetricsRegistry {
        let metrics: &'static MetricsRegistry = Box::leak(Box::default());
        let timer = Key::from_parts("fsm.kvs", vec![Label::new("op", "set")]);
        metrics.register_histogram(&timer, &METADATA).record(2.5);
        metrics.register_counter(&Key::from_name("rpc.query"), &METADATA).increment(5);
        metrics.register_gauge(&Key::from_name("runtime.alloc_bytes"), &METADATA).set(7.0);
        metrics.close_interval(SystemTime::UNIX_EPOCH);
        metrics
    }

    /// Sends one interval to a UDP socket and returns the received lines, sorted, except those about this process.
    async fn sent(protocol: SinkProtocol) -> Vec<String> {
        let socket = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
        let settings = settings(protocol, socket.local_addr().unwrap());
        MetricsSender::default().send_interval(filled(), &settings).await;
        let mut buffer = vec![0; DATAGRAM_BYTES_MAX];
        let length = timeout(TEST_TIMEOUT, socket.recv(&mut buffer)).await.unwrap().unwrap();
        std::str::from_utf8(&buffer[..length]).unwrap().lines().map(str::to_owned).collect()
    }

    #[tokio::test]
    async fn statsd_gets_names_with_the_values_of_labels() {
        let expected = ["consul.box.runtime.alloc_bytes:7|g", "consul.fsm.kvs.set:2.5|ms", "consul.rpc.query:5|c"];
        assert_eq!(sent(SinkProtocol::Statsd).await, expected);
    }

    #[tokio::test]
    async fn dogstatsd_gets_tags() {
        let expected = [
            "consul.fsm.kvs:2.5|ms|#env:prod,op:set",
            "consul.rpc.query:5|c|#env:prod",
            "consul.runtime.alloc_bytes:7|g|#env:prod",
        ];
        assert_eq!(sent(SinkProtocol::Dogstatsd(vec!["env:prod".to_owned()])).await, expected);
    }

    #[tokio::test]
    async fn sink_address_may_be_a_port_hostname_or_unix_socket() {
        let send_to = async |address| {
            let sinks = vec![MetricsSink { protocol: SinkProtocol::Dogstatsd(Vec::new()), address }];
            let settings = TelemetrySettings { sinks, ..TelemetrySettings::default() };
            MetricsSender::default().send_interval(filled(), &settings).await;
        };

        let mut buffer = vec![0; DATAGRAM_BYTES_MAX];
        for host in ["", "localhost"] {
            let socket = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
            send_to(format!("{host}:{}", socket.local_addr().unwrap().port())).await;
            timeout(TEST_TIMEOUT, socket.recv(&mut buffer)).await.unwrap().unwrap();
        }

        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("dsd.socket");
        let socket = UnixDatagram::bind(&path).unwrap();
        send_to(format!("unix://{}", path.display())).await;
        timeout(TEST_TIMEOUT, socket.recv(&mut buffer)).await.unwrap().unwrap();
    }

    #[tokio::test]
    async fn statsite_gets_the_lines_over_tcp() {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
        let settings = settings(SinkProtocol::Statsite, listener.local_addr().unwrap());
        let taken = async {
            let (mut stream, _) = listener.accept().await.unwrap();
            let mut text = String::new();
            stream.read_to_string(&mut text).await.unwrap();
            text
        };
        let mut sender = MetricsSender::default();
        let (text, ()) = tokio::join!(timeout(TEST_TIMEOUT, taken), sender.send_interval(filled(), &settings));
        assert!(text.unwrap().ends_with("consul.rpc.query:5|c\n"));
    }

    #[tokio::test]
    async fn unreachable_sink_is_reported_once() {
        let gone = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap().local_addr().unwrap();
        let mut sender = MetricsSender::default();
        for _ in 0..2 {
            sender.send_interval(filled(), &settings(SinkProtocol::Statsite, gone)).await;
            assert_eq!(sender.unreachable, [gone.to_string()].into());
        }
    }

    #[test]
    fn large_histograms_are_sampled() {
        let metrics: &'static MetricsRegistry = Box::leak(Box::default());
        let timer = metrics.register_histogram(&Key::from_name("api.http"), &METADATA);
        (0..1000).for_each(|value| timer.record(f64::from(value)));
        metrics.close_interval(SystemTime::UNIX_EPOCH);
        let mut lines = SinkProtocol::Statsd.render(metrics, &TelemetrySettings::default());
        assert_eq!(lines.len(), VALUES_MAX as usize);
        assert!(lines.iter().all(|line| line.ends_with("|ms|@0.02\n")), "{lines:?}");
        lines.extend((0..100).map(|_| lines[0].clone()).collect::<Vec<_>>());
        let datagrams = datagrams(&lines);
        assert!(datagrams.len() > 1 && datagrams.iter().all(|datagram| datagram.len() <= DATAGRAM_BYTES_MAX));
        assert_eq!(datagrams.concat(), lines.concat());
    }
}
