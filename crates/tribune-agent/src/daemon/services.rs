//! The list of an agent's services, in the order of starting: when each exists, what it gets, where it runs and when it
//! stops. `ports.rs` has one more for each listener.

use std::sync::Arc;

use tokio::runtime::Handle;
use tribune_http::AgentOperations;

use super::components::Components;
use super::shared::SharedParts;
use crate::acl::dns_token::DnsTokenFollower;
use crate::acl::login::AgentLogin;
use crate::acl::mismatch::warn_of_acl_mismatches;
use crate::acl::token_sync::TokenSync;
use crate::api::routers::ApiRouters;
use crate::api::server_api::ServerApi;
use crate::callers::exchange::{CallerCopies, LookupReports};
use crate::config::ConfigSources;
use crate::config::settings::{AgentTokenPurpose, NodeRole, Settings};
use crate::diagnosis::alerts::Alerts;
use crate::diagnosis::backups::follow_backups;
use crate::diagnosis::facts::FactReader;
use crate::diagnosis::foreign_servers::ForeignServerSearch;
use crate::diagnosis::gauges::GaugeReader;
use crate::diagnosis::problems::ProblemExporter;
use crate::federation::authorities::SharedCaUpdates;
use crate::federation::ca_reports::CaReports;
use crate::federation::kv_replication::KeyReplication;
use crate::federation::{Federation, WanJoiner};
use crate::gossip::coordinate_updater::CoordinateUpdater;
use crate::gossip::kept_address::follow_address;
use crate::gossip::retry_join::PoolJoiner;
use crate::gossip::shortage::announce_shortages;
use crate::gossip::sync_lag::announce_sync_lag;
use crate::identity::ca::check_roots::update_check_roots;
use crate::leader::session_expiry::SessionLeases;
use crate::leader::{
    AclDuties, AclDutiesConfig, LeaderLoop, LinkHistory, announce_leaders, follow_primary, log_primary_disagreements,
    share_registered_addresses,
};
use crate::live_settings::ReloadRequests;
use crate::protocols::recursors::follow_recursors;
use crate::provisional::{ProvisionalCatalogs, announce_provisional_status};
use crate::readiness::ReadinessCheck;
use crate::reload::ConfigReloader;
use crate::reload::file_watch::ConfigFileWatch;
use crate::role::{RunningRole, server_resolver};
use crate::server::ServerAgent;
use crate::server::address_updates::AddressUpdates;
use crate::server::external_checks::follow_external_check_settings;
use crate::server::external_checks::rounds::ExternalChecks;
use crate::server::log_tags::announce_log_tags;
use crate::setup::is_setup_pending;
use crate::setup_completion::SetupCompletion;
use crate::supervisor::ServiceRuntime::{Consensus, Requests};
use crate::supervisor::StopPhase::{Joining, Leading, Serving};
use crate::supervisor::Supervisor;
use crate::token_usage::host_report::{HostReportTarget, HostTokenReports};
use crate::watch::ConfiguredWatches;

/// Hands each service its own inputs, and starts it.
pub(super) struct ServiceList<'a> {
    pub(super) node: &'a Components,
    pub(super) shared: &'a SharedParts,
    /// The settings at the start. A service subscribes to those that a reload changes.
    pub(super) settings: &'a Settings,
    pub(super) agent_api: Arc<dyn AgentOperations>,
    /// `None` on a client agent.
    pub(super) server_api: Option<Arc<ServerApi>>,
}

impl ServiceList<'_> {
    /// Starts all services but the listeners and those of [`Self::start_reloading`].
    pub(super) fn start(&self, list: &mut Supervisor) {
        if let Some(api) = &self.server_api {
            self.start_consensus(list, &api.server);
            self.start_server_acls(list, &api.server);
            self.start_server_identity(list, api);
            self.start_external_checks(list, &api.server);
            if let Some(federation) = &api.federation {
                self.start_federation(list, &api.server, federation);
            }
            self.start_server_diagnosis(list, api);
        }
        self.start_gossip(list);
        self.start_identity(list);
        self.start_tokens(list);
        self.start_catalog_sync(list);
        self.start_callers(list);
        self.start_token_usage(list);
        self.start_diagnosis(list);
        self.start_takeover(list);
    }

    fn start_consensus(&self, list: &mut Supervisor, server: &ServerAgent) {
        let replica = &server.replica;
        if let Some(bootstrap) = server.bootstrap(&self.settings.cluster) {
            list.service("bootstrap", Consensus, Leading).finite(bootstrap);
        }
        list.service("server tags", Consensus, Leading).endless(announce_log_tags(server.local.clone()));
        list.leader_duty("server addresses", Consensus, replica, Arc::new(AddressUpdates(server.local.clone())));
        list.service("leader announcements", Consensus, Leading).endless(announce_leaders(replica.clone()));
        let clock = replica.clone();
        list.service("clock", Consensus, Leading).endless(async move { clock.keep_time().await });

        // On the runtime that receives renewals, sessions do not expire while it is too busy to serve them.
        list.leader_duty("leases", Requests, replica, SessionLeases::new(replica.clone()));
        let record = self.node.record.clone();
        let members = LeaderLoop::new(server.local.clone(), server.health_report.clone(), record, self.settings);
        list.service("departures", Consensus, Leading).endless(members.follow_departures());
        list.leader_duty("members", Consensus, replica, Arc::new(members));
    }

    fn start_server_acls(&self, list: &mut Supervisor, server: &ServerAgent) {
        let Self { node, settings, .. } = self;
        let replica = &server.replica;
        let mismatches = warn_of_acl_mismatches(node.lan_pool.clone(), settings.acl.enabled);
        list.service("ACL mismatches", Consensus, Serving).finite(mismatches);
        if !settings.acl.enabled {
            return;
        }

        let local = server.local.clone();
        let sharing = async move { share_registered_addresses(&local.replica, &local.pool).await };
        list.service("registered addresses", Consensus, Leading).endless(sharing);
        // After `tribune init`, the setup file creates this token, and stores only the hash of its secret.
        let initial_management =
            if settings.tls.trust.has_ca_key() { None } else { settings.acl.initial_management.clone() };
        let config = AclDutiesConfig {
            own: settings.datacenter.clone(),
            configured_primary: settings.primary_datacenter.clone(),
            initial_management,
            kubernetes: settings.acl.kubernetes.clone(),
        };
        list.leader_duty("ACL maintenance", Consensus, replica, Arc::new(AclDuties::new(replica.clone(), config)));

        let primary = settings.primary_datacenter.clone();
        let replicating = node.role.federation().filter(|federation| !federation.is_rehearsal);
        let status = replicating.map(|federation| federation.acl_replication.clone());
        let following = follow_primary(replica.clone(), primary.clone(), status);
        list.service("primary datacenter", Consensus, Leading).endless(following);
        if let Some(federation) = replicating {
            let tokens = node.tokens.clone();
            let token = Arc::new(move || tokens.load().get(AgentTokenPurpose::Replication).cloned());
            let on_consul = self.shared.takeover.datacenters.clone();
            let replicator = federation.acl_replicator(replica.clone(), primary, token, on_consul);
            list.leader_duty("ACL replication", Consensus, replica, Arc::new(replicator));
        }
    }

    fn start_server_identity(&self, list: &mut Supervisor, api: &ServerApi) {
        let Self { node, settings, .. } = self;
        let replica = &api.server.replica;
        if let Some(store) = api.server.agent_ca.clone().filter(|store| !store.is_builtin) {
            let local = api.server.local.clone();
            list.service("auto_encrypt CA", Consensus, Leading).endless(async move { store.run(&local).await });
        }
        if let Some(rotation) = &api.ca_rotation {
            let builtin = rotation.builtin.clone();
            list.service("server certificate", Consensus, Leading).endless(async move { builtin.run().await });
            let follower = rotation.clone();
            list.service("CA follower", Consensus, Leading).endless(async move { follower.follow_servers().await });
            list.leader_duty("CA rotation", Consensus, replica, Arc::new(rotation.clone()));
            if let Some(federation) = api.federation.clone() {
                let reports = CaReports { federation, replica: replica.clone(), roots: node.security.roots.clone() };
                list.leader_duty("CA reports", Consensus, replica, Arc::new(reports));
            }
        }
        if let Some(data_dir) = &settings.data_dir {
            let completion = SetupCompletion {
                node: node.record.name.clone(),
                datacenter: settings.datacenter.clone(),
                data_dir: data_dir.as_path().into(),
                invitation: if node.security.is_rehearsal() { None } else { settings.invitation.clone() },
                replica: replica.clone(),
                federation: api.federation.clone(),
                wan_tls: node.security.wan_tls(),
            };
            list.service("end of setup", Consensus, Leading).endless(completion.run());
        }
    }

    fn start_external_checks(&self, list: &mut Supervisor, server: &ServerAgent) {
        let Components { security, settings, .. } = self.node;
        // The targets belong to the real datacenter.
        if security.is_rehearsal() {
            return;
        }
        let following = follow_external_check_settings(
            settings.external_checks.subscribe(),
            security.probe_credentials.clone(),
            server.external_checks.clone(),
        );
        list.service("external check settings", Requests, Leading).endless(following);

        let checks = Arc::new(ExternalChecks {
            server: server.local.clone(),
            configured: server.external_checks.subscribe(),
            client: security.lan_client(),
            takeover: self.shared.takeover.status(),
            summary: self.shared.external_checks.clone(),
        });
        // The duty holds the replica, so a strong reference would keep both alive.
        let editor = Arc::downgrade(&checks);
        server.replica.set_command_editor(move |state, command| editor.upgrade()?.keep_check_results(state, command));
        list.leader_duty("external checks", Requests, &server.replica, checks);
    }

    fn start_federation(&self, list: &mut Supervisor, server: &ServerAgent, federation: &Federation) {
        let replica = &server.replica;
        let authorities = federation.clone().follow_authorities(replica.clone());
        list.service("datacenter CAs", Consensus, Leading).endless(authorities);
        let links = federation.links.clone();
        list.service("links", Consensus, Leading).endless(async move { links.run().await });
        list.service("server descriptions", Consensus, Leading).endless(federation.clone().describe_servers());
        let blocked = federation.clone().announce_blocked_datacenter(server.local.clone());
        list.service("blocked datacenter tag", Consensus, Leading).endless(blocked);
        let disagreements = log_primary_disagreements(federation.links.clone());
        list.service("primary disagreements", Consensus, Leading).endless(disagreements);
        list.service("mirror", Requests, Leading).graceful(|stop| federation.clone().run_mirror(stop));

        let port = self.node.advertised.gossip_port(true);
        let joiner = WanJoiner::new(federation.clone(), replica.clone(), self.settings.cluster.wan.clone(), port);
        list.service("WAN joiner", Consensus, Joining).fallible(joiner.run());

        let history = LinkHistory { replica: replica.clone(), links: federation.links.clone() };
        list.leader_duty("link history", Consensus, replica, Arc::new(history));
        let updates = SharedCaUpdates { federation: federation.clone(), replica: replica.clone() };
        list.leader_duty("shared CA", Consensus, replica, Arc::new(updates));
        let progress = self.shared.kv_copies.clone();
        let keys = KeyReplication { replica: replica.clone(), forwarder: federation.forwarder.clone(), progress };
        list.leader_duty("key replication", Requests, replica, Arc::new(keys));
    }

    /// A diagnosis scans every check and node without yielding, so it stays off the consensus runtime.
    fn start_server_diagnosis(&self, list: &mut Supervisor, api: &Arc<ServerApi>) {
        let Self { node, shared, settings, .. } = self;
        let server = &api.server;
        if let Some(data_dir) = settings.data_dir.clone() {
            let following = follow_backups(data_dir, node.record.id.to_string(), shared.backup.clone());
            list.service("backup status", Consensus, Serving).endless(following);
        }

        let facts = FactReader {
            node: node.record.name.clone(),
            datacenter: settings.datacenter.clone(),
            acl_primary: settings.acl.enabled.then(|| settings.primary_datacenter.clone()),
            replica: server.replica.clone(),
            federation: api.federation.clone(),
            agent: self.agent_api.clone(),
            server: api.clone(),
        };
        let problems = ProblemExporter {
            server: server.local.clone(),
            facts: facts.clone(),
            kv_copies: api.kv_copies.clone(),
            takeover: shared.takeover.status(),
        };
        list.service("problems", Requests, Serving).endless(problems.run());
        let alerts = Alerts {
            channel: shared.alerts.clone(),
            replica: server.replica.clone(),
            facts,
            resolver: server_resolver(server, api.federation.as_ref(), shared.takeover.datacenters.clone()),
            takeover: shared.takeover.status(),
        };
        list.service("alerts", Requests, Serving).finite(alerts.run());
    }

    fn start_gossip(&self, list: &mut Supervisor) {
        let Self { node, shared, settings, .. } = self;
        let role = node.role.clone();
        let joiner = PoolJoiner {
            pool: node.lan_pool.clone(),
            joining: settings.cluster.lan.clone(),
            own_address: node.advertised.lan,
            has_leader: Arc::new(move || role.may_have_leader()),
        };
        list.service("LAN joiner", Consensus, Joining).fallible(joiner.run());
        if settings.tls.trust.is_enrolled()
            && let Some(data_dir) = settings.data_dir.clone()
        {
            let network = &settings.network;
            let following = follow_address(data_dir, network.advertise, network.is_advertise_detected);
            list.service("own address", Consensus, Joining).fallible(following);
        }

        list.service("user events", Consensus, Serving).finite(shared.events.clone().run());
        list.service("shortage tag", Consensus, Serving).endless(announce_shortages(node.lan_pool.clone()));
        if settings.cluster.measures_distances {
            let name = node.record.name.clone();
            let updater = CoordinateUpdater::new(node.role.catalog(), node.authorities.clone(), name);
            let takeover = shared.takeover.status();
            let updating = |stop| updater.run(node.lan_pool.clone(), move || takeover.is_idle(), stop);
            list.service("coordinates", Consensus, Serving).graceful(updating);
        }
    }

    fn start_identity(&self, list: &mut Supervisor) {
        let Self { node, shared, settings, .. } = self;
        let Components { security, lan_pool, .. } = node;
        if let Some(renewal) = security.certificate_renewal(settings, lan_pool, node.tokens.clone()) {
            list.service("certificate renewal", Consensus, Serving).finite(renewal.run());
        }
        if !settings.cluster.is_server() && security.uses_tls() {
            let security = security.clone();
            let pool = lan_pool.clone();
            let datacenter = settings.datacenter.clone();
            let verifying = async move { security.verified_servers.run(&pool, &security, &datacenter).await };
            list.service("server verification", Consensus, Serving).endless(verifying);
        }
        if let Some(keyring) = shared.keyring.clone() {
            list.service("keyring", Consensus, Serving).endless(keyring.run());
        }
        if security.trust.is_enrolled() {
            let name = shared.host_name.clone();
            let pool = lan_pool.clone();
            list.service("own name", Consensus, Joining).fallible(async move { Err(name.keep_name(&pool).await) });
        }
        let updating = update_check_roots(security.clone(), node.settings.tls.subscribe());
        list.service("roots for checks", Consensus, Leading).finite(updating);
    }

    fn start_tokens(&self, list: &mut Supervisor) {
        let Self { node, shared, settings, .. } = self;
        let sync = TokenSync {
            token_changes: node.tokens.subscribe(),
            replica: node.role.replica().cloned(),
            local_agent: node.local_agent.clone(),
        };
        list.service("token sync", Consensus, Serving).finite(sync.run());

        // A rehearsal copy must contact nothing outside it.
        if !node.security.is_rehearsal()
            && let Some(login) = settings.acl.login.clone()
        {
            let domain = settings.dns.zone.domain.to_string();
            let login = AgentLogin {
                login,
                node: node.record.name.clone(),
                server_name: format!("server.{}.{}", settings.datacenter, domain.trim_end_matches('.')),
                tls: node.settings.tls.subscribe(),
                own_api: node.frontend.clone().for_nodes().into_agent(|_| {}),
                tokens: node.tokens.clone(),
            };
            list.service("login", Consensus, Serving).endless(login.run());
        }

        if settings.acl.enabled {
            let data_dir = settings.data_dir.clone();
            let follower = DnsTokenFollower {
                tokens: node.tokens.clone(),
                authorizer: node.authorities.authorizer.clone(),
                dns_config: node.dns_config.clone(),
                takeover: shared.takeover.status(),
                down_policy: settings.acl.down_policy,
                is_server: settings.cluster.is_server(),
                is_setup_pending: Box::new(move || data_dir.as_deref().is_some_and(is_setup_pending)),
            };
            list.service("DNS token", Consensus, Serving).finite(follower.run());
        }
    }

    fn start_catalog_sync(&self, list: &mut Supervisor) {
        let Self { node, shared, .. } = self;
        let requests = &shared.sync_requests;
        list.service("sync requests", Consensus, Serving).endless(requests.clone().follow_direct_requests());
        list.service("replaced states", Consensus, Serving).finite(requests.clone().follow_replaced_states());
        let lag = announce_sync_lag(node.lan_pool.clone(), node.local_agent.clone());
        list.service("sync lag tag", Consensus, Serving).endless(lag);

        let catalogs = ProvisionalCatalogs {
            record: node.record.clone(),
            role: node.role.clone(),
            lan_pool: node.lan_pool.clone(),
            local_agent: node.local_agent.clone(),
        };
        let targets = catalogs.clone().update_targets(node.security.lan_client());
        list.service("provisional targets", Consensus, Serving).endless(targets);
        if let RunningRole::Server(server, _) = &node.role {
            list.service("provisional catalog", Consensus, Serving).finite(catalogs.maintain(server.clone()));
            let announcing = announce_provisional_status(server.local.clone());
            list.service("provisional tag", Consensus, Serving).endless(announcing);
        }
    }

    fn start_callers(&self, list: &mut Supervisor) {
        let Self { node, shared, .. } = self;
        let log = node.callers.clone();
        list.service("caller record", Requests, Serving).endless(log.clone().run());
        match &node.role {
            RunningRole::Server(server, _) => {
                let copies = CallerCopies { log, server: server.local.clone(), takeover: shared.takeover.status() };
                list.service("caller copies", Requests, Serving).graceful(|stop| copies.run(stop));
            }
            RunningRole::Client(uplink) => {
                let reports = LookupReports { log, uplink: uplink.clone(), authorizer: node.authorities.clone() };
                list.service("lookup reports", Requests, Serving).graceful(|stop| reports.run(stop));
            }
        }
    }

    fn start_token_usage(&self, list: &mut Supervisor) {
        let Self { node, shared, settings, .. } = self;
        if !settings.acl.enabled {
            return;
        }
        let target = match &node.role {
            RunningRole::Server(server, _) => {
                let usage = server.token_usage.clone();
                let takeover = shared.takeover.status();
                list.service("token usage", Requests, Leading).graceful(|stop| usage.run(takeover, stop));
                HostReportTarget::OwnRecord(server.token_usage.clone())
            }
            RunningRole::Client(uplink) => HostReportTarget::Servers(uplink.clone()),
        };
        let reports = HostTokenReports {
            node: node.record.name.clone(),
            local_agent: node.local_agent.clone(),
            tokens: node.tokens.clone(),
            authorities: node.authorities.clone(),
            target,
        };
        list.service("token reports", Requests, Serving).endless(reports.run());
    }

    fn start_diagnosis(&self, list: &mut Supervisor) {
        let Self { node, shared, settings, .. } = self;
        let readiness = ReadinessCheck {
            node: node.record.name.clone(),
            role: node.role.clone(),
            should_vote: matches!(settings.cluster.role, NodeRole::Server { votes: true, .. }),
            tokens: node.tokens.clone(),
            takeover: shared.takeover.status(),
            readiness: node.frontend.readiness.clone(),
        };
        list.service("readiness", Consensus, Serving).finite(readiness.run());

        if node.security.trust.is_enrolled() {
            let search = ForeignServerSearch {
                datacenter: settings.datacenter.clone(),
                lan_pool: node.lan_pool.clone(),
                replica: node.role.replica().cloned(),
                security: node.security.clone(),
                found: shared.foreign_servers.clone(),
            };
            list.service("foreign servers", Consensus, Leading).endless(search.run());
        }

        let gauges = GaugeReader {
            settings: node.settings.telemetry.subscribe(),
            runtimes: [Handle::current(), node.request_runtime.clone()],
            role: node.role.clone(),
            lan_pool: node.lan_pool.clone(),
            security: node.security.clone(),
            nacos: shared.nacos.clone(),
            xds: shared.xds.clone(),
            takeover: shared.takeover.status(),
            server_api: self.server_api.clone().map(|api| api as _),
        };
        list.service("metrics", Consensus, Serving).endless(gauges.run());
    }

    fn start_takeover(&self, list: &mut Supervisor) {
        let takeover = self.shared.takeover.clone();
        if let Some(datacenters) = takeover.datacenters {
            let federation = self.node.role.federation().cloned();
            let hasten = move |name: &_| federation.iter().for_each(|federation| federation.hasten_link(name));
            let observing = async move { datacenters.observe_links(hasten).await };
            list.service("Consul datacenters", Requests, Leading).finite(observing);
        }
        if let Some(participant) = takeover.participant {
            list.service("takeover", Requests, Leading).finite(async move { participant.run().await });
        }
        if let (Some(coordinator), Some(replica)) = (takeover.coordinator, self.node.role.replica()) {
            list.leader_duty("takeover coordinator", Requests, replica, coordinator);
        }
    }

    /// Starts the services that apply the configuration. `sources` is `None` if it cannot be read again.
    pub(super) fn start_reloading(
        &self,
        list: &mut Supervisor,
        sources: Option<ConfigSources>,
        routers: ApiRouters,
        requests: ReloadRequests,
    ) {
        let Self { node, shared, settings, .. } = self;
        let recursors = follow_recursors(node.settings.recursors.subscribe(), node.dns_config.clone());
        list.service("recursors", Consensus, Serving).endless(recursors);

        let watches = ConfiguredWatches::new(settings.watches.clone());
        // The handlers of a rehearsal copy would apply the data of the backup to real systems, such as load balancers.
        if !node.security.is_rehearsal() {
            let watches = watches.clone();
            let agent = node.frontend.clone().into_watch_agent();
            let trust = node.security.probe_credentials.clone();
            list.service("watches", Requests, Serving)
                .graceful(|stop| async move { watches.run(agent, trust, stop).await });
        }

        if let (Some(mut sources), Some(read_at)) = (sources.clone(), settings.auto_reload_since) {
            sources.files.extend(ConfigSources::of_paths(&settings.takeover.config_paths).files);
            let tls = node.settings.tls.subscribe();
            let files = ConfigFileWatch { sources, read_at, tls, reloads: shared.reloads.clone() };
            list.service("automatic reload", Consensus, Serving).endless(files.run());
        }
        let reloader = ConfigReloader {
            sources,
            settings: node.settings.clone(),
            node_id: node.record.id.to_string(),
            role: node.role.clone(),
            lan_pool: node.lan_pool.clone(),
            local_agent: node.local_agent.clone(),
            security: node.security.clone(),
            tokens: node.tokens.clone(),
            dns_config: node.dns_config.clone(),
            log: shared.log.clone(),
            watches,
            routers,
        };
        list.service("reload", Requests, Serving).endless(reloader.run(requests));
    }
}
