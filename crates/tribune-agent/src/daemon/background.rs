//! The tasks of a running node that serve no listener.

use std::sync::Arc;
use std::time::SystemTime;

use futures::future::{OptionFuture, join};
use tokio::runtime::Handle;
use tokio::time::{Instant, MissedTickBehavior};

use super::Daemon;
use crate::client::lookup_reports::report_lookups;
use crate::federation::{Federation, WanJoiner};
use crate::gossip::coordinate_updater::CoordinateUpdater;
use crate::gossip::retry_join::PoolJoiner;
use crate::node::RunningRole;
use crate::telemetry::{self, MetricsSender};

impl Daemon {
    pub(super) fn start_background_tasks(&mut self) {
        self.join_pools();
        self.start_certificate_renewal();
        self.start_enrollment_tasks();
        self.start_keyring_sync();
        self.start_server_verification();
        self.start_metrics();
        self.follow_events();
        self.follow_sync_requests();
        self.start_lookup_reports();
        self.follow_provisional_catalogs();
        self.follow_configuration();
        self.start_coordinate_updates();
        self.start_watches();
        self.follow_access_control();
        self.follow_takeover();
        self.follow_readiness();
    }

    /// Starts the login, if one is configured, and the checks behind the readiness probe.
    fn follow_readiness(&mut self) {
        let node = self.node.clone();
        let stop = self.stop_serving.clone();
        self.tasks.spawn(async move {
            stop.run_until_cancelled(Box::pin(join(node.stay_logged_in(), node.become_ready()))).await;
            stop.cancelled().await;
            "the readiness task"
        });
    }

    /// Starts joining the configured addresses.
    fn join_pools(&mut self) {
        let cluster = &self.node.settings.load().cluster;
        let pool = self.node.parts.lan_pool.clone();
        let joining = cluster.lan.clone();
        let role = self.node.parts.role.clone();
        let has_leader = Arc::new(move || role.may_have_leader());
        let lan = PoolJoiner { pool, joining, own_address: self.node.parts.advertised.lan, has_leader };
        self.join_tasks.spawn(lan.run(self.stop_serving.clone()));
        if let RunningRole::Server(server, Some(federation)) = &self.node.parts.role {
            let port = self.node.gossip_port(true);
            let wan = WanJoiner::new(Federation::clone(federation), server.replica.clone(), cluster.wan.clone(), port);
            self.join_tasks.spawn(wan.run(self.stop_serving.clone()));
        }
    }

    /// Starts requesting and renewing this agent's certificate from the servers, if so configured.
    fn start_certificate_renewal(&mut self) {
        let security = &self.node.parts.security;
        let settings = self.node.settings.load();
        let tokens = self.node.parts.tokens.clone();
        let Some(renewal) = security.certificate_renewal(&settings, &self.node.parts.lan_pool, tokens) else { return };
        let stop = self.stop_serving.clone();
        self.tasks.spawn(async move {
            stop.run_until_cancelled(renewal.run()).await;
            stop.cancelled().await;
            "the certificate renewal task"
        });
    }

    /// Starts renewing a server's own certificate, following the CA, and completing the setup of its datacenter.
    fn start_enrollment_tasks(&mut self) {
        let node = self.node.clone();
        let stop = self.stop_leading.clone();
        self.tasks.spawn(async move {
            let renewing = OptionFuture::from(node.parts.security.builtin_ca.as_ref().map(|builtin| builtin.run()));
            let certifying = join(renewing, join(Box::pin(node.follow_ca()), Box::pin(node.watch_failed_servers())));
            let name = node.host_name();
            let enrolling = join(node.complete_setup(), name.keep_name(&node.leave_requested));
            stop.run_until_cancelled(Box::pin(join(certifying, enrolling))).await;
            stop.cancelled().await;
            "the enrollment task"
        });
    }

    fn start_keyring_sync(&mut self) {
        let node = self.node.clone();
        let stop = self.stop_serving.clone();
        self.tasks.spawn(async move {
            stop.run_until_cancelled(Box::pin(node.maintain_keyring())).await;
            stop.cancelled().await;
            "the keyring task"
        });
    }

    /// Starts verifying server certificates, if this is a client agent that uses TLS.
    fn start_server_verification(&mut self) {
        let node = self.node.clone();
        let stop = self.stop_serving.clone();
        if !(matches!(node.parts.role, RunningRole::Client(_)) && node.parts.security.uses_tls()) {
            return;
        }
        self.tasks.spawn(async move {
            let security = &node.parts.security;
            let datacenter = node.settings.load().datacenter.clone();
            stop.run_until_cancelled(security.verified_servers.run(&node.parts.lan_pool, security, &datacenter)).await;
            "the server verification task"
        });
    }

    /// Starts tracking changes to the agent's tokens and their permissions.
    fn follow_access_control(&mut self) {
        let node = self.node.clone();
        let (is_server, enabled) = {
            let settings = node.settings.load();
            (settings.cluster.is_server(), settings.acl.enabled)
        };
        let stop = self.stop_serving.clone();
        self.tasks.spawn(async move {
            let of_dns = async {
                if enabled {
                    node.follow_dns_authority().await
                }
            };
            let of_servers = async {
                if is_server {
                    node.watch_access_control().await
                }
            };
            let following = async { tokio::join!(of_dns, of_servers, node.follow_tokens()) };
            stop.run_until_cancelled(following).await;
            stop.cancelled().await;
            "the ACL task"
        });
    }

    fn follow_takeover(&mut self) {
        let takeover = self.node.parts.takeover.clone();
        let stop = self.stop_leading.clone();
        let following = async move {
            stop.run_until_cancelled(takeover.run()).await;
            stop.cancelled().await;
            "the takeover task"
        };
        self.tasks.spawn_on(following, &self.request_runtime);
    }

    fn follow_events(&mut self) {
        let node = self.node.clone();
        let stop = self.stop_serving.clone();
        self.tasks.spawn(async move {
            stop.run_until_cancelled(node.follow_events()).await;
            stop.cancelled().await;
            "the user event task"
        });
    }

    fn follow_sync_requests(&mut self) {
        let node = self.node.clone();
        let stop = self.stop_serving.clone();
        self.tasks.spawn(async move {
            stop.run_until_cancelled(node.follow_sync_requests()).await;
            "the sync request task"
        });
    }

    fn start_lookup_reports(&mut self) {
        let RunningRole::Client(uplink) = self.node.parts.role.clone() else { return };
        let node = self.node.clone();
        let stop = self.stop_serving.clone();
        let reporting = async move {
            let address = node.parts.advertised.lan.ip();
            stop.run_until_cancelled(report_lookups(&uplink, address, &*node.parts.authorities)).await;
            "the lookup report task"
        };
        self.tasks.spawn_on(reporting, &self.request_runtime);
    }

    fn follow_provisional_catalogs(&mut self) {
        let node = self.node.clone();
        let stop = self.stop_serving.clone();
        self.tasks.spawn(async move {
            stop.run_until_cancelled(node.follow_provisional_catalogs()).await;
            "the provisional catalog task"
        });
    }

    fn follow_configuration(&mut self) {
        let node = self.node.clone();
        let stop = self.stop_serving.clone();
        self.tasks.spawn(async move {
            stop.run_until_cancelled(join(node.follow_recursors(), Box::pin(node.reload_on_changes()))).await;
            stop.cancelled().await;
            "the configuration task"
        });
    }

    /// Keeps this node's coordinate in the catalog up to date, from the round trips to the other members.
    fn start_coordinate_updates(&mut self) {
        if !self.node.settings.load().cluster.measures_distances {
            return;
        }
        let name = self.node.settings.load().identity.name.clone();
        let updater = CoordinateUpdater::new(self.node.parts.role.catalog(), self.node.parts.authorities.clone(), name);
        let lan = self.node.parts.lan_pool.clone();
        let takeover = self.node.parts.takeover.clone();
        let stop = self.stop_serving.clone();
        self.tasks.spawn(async move {
            updater.run(lan, move || takeover.is_idle(), stop).await;
            "the coordinate updater"
        });
    }

    /// Starts the configured watches.
    fn start_watches(&mut self) {
        let watches = self.node.parts.watches.clone();
        let agent = self.node.parts.frontend.clone().into_watch_agent();
        let trust = self.node.parts.security.probe_credentials.clone();
        let stop = self.stop_serving.clone();
        let watching = async move {
            watches.run(agent, trust, stop).await;
            "the watch task"
        };
        self.tasks.spawn_on(watching, &self.request_runtime);
    }

    /// Closes a metrics interval every ten seconds.
    fn start_metrics(&mut self) {
        let node = self.node.clone();
        let stop = self.stop_serving.clone();
        let runtimes = [Handle::current(), self.request_runtime.clone()];
        self.tasks.spawn(async move {
            let mut sender = MetricsSender::default();
            let first = Instant::now() + telemetry::INTERVAL;
            let mut ticks = tokio::time::interval_at(first, telemetry::INTERVAL);
            ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
            while stop.run_until_cancelled(ticks.tick()).await.is_some() {
                node.record_gauges();
                // Tasks are the closest equivalent of goroutines.
                let tasks: usize = runtimes.iter().map(|runtime| runtime.metrics().num_alive_tasks()).sum();
                metrics::gauge!("runtime.num_goroutines").set(tasks as f64);
                let metrics = telemetry::metrics();
                metrics.close_interval(SystemTime::now());
                let settings = node.settings.load().telemetry.clone();
                stop.run_until_cancelled(sender.send_interval(metrics, &settings)).await;
            }
            "the telemetry task"
        });
    }
}
