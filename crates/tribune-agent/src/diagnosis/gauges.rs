//! Reads the gauges at the end of each metrics interval, closes it, and sends it to the configured sinks.

use std::sync::Arc;
use std::time::SystemTime;

use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::time::{Instant, MissedTickBehavior, interval_at};
use tribune_gossip::{GossipPool, MemberStatus};
use tribune_http::ServerOperations;
use tribune_xds::XdsServer;

use crate::identity::security::NodeSecurity;
use crate::leader::record_replication_gauges;
use crate::protocols::nacos::NacosFrontend;
use crate::role::RunningRole;
use crate::takeover_status::TakeoverStatus;
use crate::telemetry::{self, INTERVAL, MetricsSender, TelemetrySettings};
use crate::{membership, provisional};

/// The service that closes the metrics intervals.
pub(crate) struct GaugeReader {
    pub(crate) settings: watch::Receiver<TelemetrySettings>,
    pub(crate) runtimes: [Handle; 2],
    pub(crate) role: RunningRole,
    pub(crate) lan_pool: GossipPool,
    pub(crate) security: NodeSecurity,
    pub(crate) nacos: Option<NacosFrontend>,
    pub(crate) xds: Option<Arc<XdsServer>>,
    pub(crate) takeover: TakeoverStatus,
    /// `None` on a client agent.
    pub(crate) server_api: Option<Arc<dyn ServerOperations>>,
}

impl GaugeReader {
    /// Never returns.
    pub(crate) async fn run(self) {
        // A sink could not tell the metrics of a rehearsal copy from those of the real datacenter.
        let export = if self.security.is_rehearsal() { None } else { Some(self.settings.clone()) };
        close_intervals(export, move || self.record_gauges()).await;
    }

    /// Updates the gauges, which are read from the state rather than counted.
    fn record_gauges(&self) {
        // Tasks are the closest equivalent of goroutines.
        let tasks: usize = self.runtimes.iter().map(|runtime| runtime.metrics().num_alive_tasks()).sum();
        metrics::gauge!("runtime.num_goroutines").set(tasks as f64);

        let members = self.lan_pool.members();
        let alive = members.iter().filter(|member| member.status == MemberStatus::Alive);
        let (servers, clients): (Vec<_>, Vec<_>) = alive.partition(|member| membership::is_server(member));
        metrics::gauge!("members.servers").set(servers.len() as f64);
        metrics::gauge!("members.clients").set(clients.len() as f64);
        if let Some(expires_at) = self.security.certificate_expiry() {
            let left = expires_at.duration_since(tribune_clock::now()).unwrap_or_default();
            metrics::gauge!("agent.tls.cert.expiry").set(left.as_secs_f64());
        }
        if let Some(nacos) = &self.nacos {
            nacos.record_gauges();
        }

        if let Some(xds) = &self.xds {
            let stats = xds.stats();
            metrics::gauge!("tribune.xds.streams").set(stats.streams as f64);
            metrics::gauge!("tribune.xds.watches").set(stats.watches as f64);
        }
        self.takeover.record_gauges();
        let RunningRole::Server(server, federation) = &self.role else { return };
        if let Some(federation) = federation {
            federation.record_gauges();
        }
        let replication = self.server_api.as_ref().and_then(|api| api.acl_replication());
        if let Some(status) = replication.filter(|status| status.is_running) {
            record_replication_gauges(&status);
        }

        provisional::record_gauges(server.replica.provisional_status());
        let state = server.replica.state();
        let everything = tribune_core::Authority::unrestricted();
        let view = state.view(&everything);
        let counts = state.catalog_counts();
        metrics::gauge!("state.nodes").set(counts.nodes as f64);
        metrics::gauge!("state.services").set(counts.services as f64);
        metrics::gauge!("state.service_instances").set(counts.instances as f64);
        metrics::gauge!("state.kv_entries").set(state.key_count() as f64);
        let cluster = server.replica.cluster();
        metrics::gauge!("raft.last_index").set(cluster.last_log.0 as f64);
        metrics::gauge!("raft.applied_index").set(cluster.applied.0 as f64);

        // Touch the gauge, because gauges without recent writes are no longer reported.
        metrics::gauge!("rpc.queries_blocking").increment(0.0);
        if cluster.is_leader {
            let timed = view.sessions().filter(|session| session.value.ttl.is_some()).count();
            metrics::gauge!("session_ttl.active").set(timed as f64);
        }

        // Only the leader knows the health of the servers, but a datacenter without one is unhealthy.
        let (healthy, tolerance) = match server.health_report.load_full() {
            Some(report) => (f64::from(u8::from(report.healthy)), report.failure_tolerance as f64),
            None if !server.replica.leader_status().known_leader => (0.0, f64::NAN),
            None => (f64::NAN, f64::NAN),
        };
        metrics::gauge!("autopilot.healthy").set(healthy);
        metrics::gauge!("autopilot.failure_tolerance").set(tolerance);
    }
}

/// Closes each interval after a call of `record_gauges`, and sends it to the sinks in `export`. Never returns.
async fn close_intervals(export: Option<watch::Receiver<TelemetrySettings>>, record_gauges: impl Fn()) {
    let mut sender = MetricsSender::default();
    let mut ticks = interval_at(Instant::now() + INTERVAL, INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        ticks.tick().await;
        record_gauges();
        let metrics = telemetry::metrics();
        metrics.close_interval(SystemTime::now());
        if let Some(export) = &export {
            let settings = export.borrow().clone();
            sender.send_interval(metrics, &settings).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::os::unix::net::UnixDatagram;

    use tokio::time::sleep;

    use super::*;
    use crate::supervisor::fixtures::{eventually, while_running};
    use crate::telemetry::{MetricsSink, SinkProtocol};

    #[tokio::test(start_paused = true)]
    async fn gauges_are_read_at_the_end_of_each_interval_even_without_an_export() {
        let readings = Cell::new(0);
        while_running(close_intervals(None, || readings.set(readings.get() + 1)), async {
            sleep(INTERVAL / 2).await;
            for expected in 0..3 {
                assert_eq!(readings.get(), expected);
                sleep(INTERVAL).await;
            }
        })
        .await;
    }

    #[tokio::test(start_paused = true)]
    async fn a_sink_from_a_reload_gets_intervals_once_it_is_reachable() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("statsd");
        let settings = watch::Sender::new(TelemetrySettings::default());
        let record = || metrics::gauge!("members.servers").set(1.0);
        while_running(close_intervals(Some(settings.subscribe()), record), async {
            sleep(INTERVAL * 3 / 2).await;
            let sink = MetricsSink { protocol: SinkProtocol::Statsd, address: format!("unix://{}", path.display()) };
            settings.send_modify(|settings| settings.sinks.push(sink));
            sleep(INTERVAL).await;

            let socket = UnixDatagram::bind(&path).unwrap();
            socket.set_nonblocking(true).unwrap();
            let mut datagram = vec![0; 65_536];
            eventually("the sink gets an interval", || socket.recv(&mut datagram).is_ok()).await;
        })
        .await;
    }
}
