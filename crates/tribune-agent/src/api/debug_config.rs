//! `DebugConfig` in `/v1/agent/self`: the effective settings under Consul's field names, without secrets. Programs
//! assert the types of these fields, so a setting that is off has Consul's empty value.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use serde_json::{Value, json};
use tribune_api::GoDuration;
use tribune_gossip::EncryptionStage;
use tribune_local::ScriptPolicy;
use tribune_net::TlsFiles;

use super::agent_self::AgentDescriber;
use crate::config::settings::{NodeRole, Settings};
use crate::logging::LogFormat;
use crate::telemetry::{SinkProtocol, TelemetrySettings};
use crate::version;

/// The value of a secret field, whether or not it is set.
const HIDDEN: &str = "hidden";

type DebugFields = Vec<(&'static str, Value)>;

pub(super) fn debug_config(node: &AgentDescriber, settings: &Settings) -> BTreeMap<String, Value> {
    let groups = [
        node_fields(node, settings),
        address_fields(node, settings),
        cluster_fields(settings),
        acl_fields(settings),
        encryption_fields(settings),
        http_fields(settings),
        dns_fields(settings),
    ];
    groups.into_iter().flatten().map(|(name, value)| (name.to_owned(), value)).collect()
}

fn node_fields(node: &AgentDescriber, settings: &Settings) -> DebugFields {
    let checks = &settings.checks;
    let logging = &settings.logging;
    let log = json!({
        "EnableSyslog": logging.syslog.is_some(),
        "LogFilePath": path_text(logging.file.as_ref().map(|file| &file.path)),
        "LogJSON": logging.form == LogFormat::Json,
        "LogLevel": logging.level.as_str(),
    });
    vec![
        ("AutoReloadConfig", json!(settings.auto_reload_since.is_some())),
        ("CheckOutputMaxSize", json!(checks.output_bytes_max)),
        ("CheckUpdateInterval", json!(go_duration(checks.update_interval))),
        // Nomad checks this before placing jobs that need a service mesh.
        ("ConnectEnabled", json!(false)),
        ("DataDir", path_text(settings.data_dir.as_ref())),
        ("Datacenter", json!(settings.datacenter.as_str())),
        ("DevMode", json!(settings.is_dev)),
        ("DisableRemoteExec", json!(true)),
        ("DiscardCheckOutput", json!(checks.discard_output)),
        // `consul debug` aborts without it.
        ("EnableDebug", json!(false)),
        ("EnableLocalScriptChecks", json!(checks.scripts != ScriptPolicy::Nobody)),
        ("EnableRemoteScriptChecks", json!(checks.scripts == ScriptPolicy::Anyone)),
        ("LeaveOnTerm", json!(settings.leaving.on_terminate)),
        ("Logging", log),
        ("NodeID", json!(node.record.id)),
        ("NodeMeta", json!(settings.identity.meta)),
        ("NodeName", json!(node.record.name.as_str())),
        ("PidFile", path_text(settings.pid_file.as_ref())),
        ("PrimaryDatacenter", json!(settings.primary_datacenter.as_str())),
        ("Revision", json!(version::REVISION)),
        ("SegmentName", json!("")),
        ("SkipLeaveOnInt", json!(!settings.leaving.on_interrupt)),
        ("Telemetry", telemetry_fields(&settings.telemetry)),
        ("Version", json!(version::CONSUL)),
        ("VersionMetadata", json!("")),
        ("VersionPrerelease", json!("")),
    ]
}

fn telemetry_fields(telemetry: &TelemetrySettings) -> Value {
    let prefixes = |is_allowed: bool| {
        let rules = telemetry.filter.iter().filter(move |rule| rule.is_included == is_allowed);
        rules.map(|rule| &rule.prefix).collect::<Vec<_>>()
    };
    let mut fields = json!({
        "AllowedPrefixes": prefixes(true),
        "BlockedPrefixes": prefixes(false),
        "DisableHostname": telemetry.host_name.is_none(),
        "DogstatsdAddr": "",
        "DogstatsdTags": [],
        "FilterDefault": telemetry.filter_default,
        "MetricsPrefix": telemetry.prefix,
        "PrometheusOpts": {"Expiration": go_duration(telemetry.prometheus_retention.unwrap_or_default())},
        "StatsdAddr": "",
        "StatsiteAddr": "",
    });
    for sink in &telemetry.sinks {
        let name = match &sink.protocol {
            SinkProtocol::Statsd => "StatsdAddr",
            SinkProtocol::Statsite => "StatsiteAddr",
            SinkProtocol::Dogstatsd(tags) => {
                fields["DogstatsdTags"] = json!(tags);
                "DogstatsdAddr"
            }
        };
        fields[name] = json!(sink.address);
    }
    fields
}

fn address_fields(node: &AgentDescriber, settings: &Settings) -> DebugFields {
    let network = &settings.network;
    let advertised = &node.advertised;
    let served = &node.served;
    // As in Consul, these show the configured port on a node that does not listen on it.
    let rpc_port = advertised.rpc.unwrap_or(network.rpc).port();
    let wan_port = advertised.wan_bind_port.or(network.wan.map(|wan| wan.port()));
    let url = |ip, port| format!("tcp://{}", SocketAddr::new(ip, port));
    vec![
        ("AdvertiseAddrLAN", json!(network.advertise)),
        ("AdvertiseAddrWAN", json!(network.advertise_wan)),
        ("BindAddr", json!(network.rpc.ip())),
        ("ClientAddrs", json!(network.client)),
        ("DNSAddrs", json!([address_urls(&served.dns, "tcp"), address_urls(&served.dns, "udp")].concat())),
        ("DNSPort", json!(first_port(&served.dns))),
        ("GRPCAddrs", json!([])),
        ("GRPCPort", json!(-1)),
        ("GRPCTLSAddrs", json!([])),
        // Nomad reads this instead of `GRPCPort` if it uses HTTPS and the version is at least 1.14.
        ("GRPCTLSPort", json!(-1)),
        ("HTTPAddrs", json!(http_urls(&served.http, &network.http_sockets))),
        ("HTTPPort", json!(first_port(&served.http))),
        ("HTTPSAddrs", json!(http_urls(&served.https, &network.https_sockets))),
        ("HTTPSPort", json!(first_port(&served.https))),
        ("RPCAdvertiseAddr", json!(url(network.advertise, rpc_port))),
        ("RPCBindAddr", json!(url(network.rpc.ip(), rpc_port))),
        ("SerfAdvertiseAddrLAN", json!(url(network.advertise, advertised.lan.port()))),
        (
            "SerfAdvertiseAddrWAN",
            json!(network.advertise_wan_port.or(wan_port).map(|port| url(network.advertise_wan, port))),
        ),
        ("SerfBindAddrLAN", json!(url(network.lan.ip(), advertised.lan.port()))),
        ("SerfBindAddrWAN", json!(network.wan.zip(wan_port).map(|(wan, port)| url(wan.ip(), port)))),
        ("SerfPortLAN", json!(advertised.lan.port())),
        ("SerfPortWAN", json!(advertised.wan_bind_port.map_or(-1, i32::from))),
        ("ServerPort", json!(advertised.rpc.map_or(-1, |rpc| i32::from(rpc.port())))),
        ("TaggedAddresses", json!(network.tagged_addresses)),
        ("TranslateWANAddrs", json!(settings.cluster.translate_wan_addrs)),
    ]
}

fn cluster_fields(settings: &Settings) -> DebugFields {
    let cluster = &settings.cluster;
    let raft = &settings.raft;
    let autopilot = &settings.autopilot;
    // The arguments of a cloud auto-join entry may be credentials.
    let addresses =
        |all: &[String]| all.iter().map(|it| if it.contains('=') { HIDDEN } else { it.as_str() }).collect::<Value>();
    vec![
        ("AutopilotCleanupDeadServers", json!(autopilot.cleanup_dead_servers)),
        ("AutopilotLastContactThreshold", json!(go_duration(autopilot.last_contact_threshold))),
        ("AutopilotMaxTrailingLogs", json!(autopilot.max_trailing_logs)),
        ("AutopilotMinQuorum", json!(autopilot.min_quorum)),
        ("AutopilotServerStabilizationTime", json!(go_duration(autopilot.server_stabilization_time))),
        ("Bootstrap", json!(cluster.bootstraps_alone() && !settings.is_dev)),
        ("BootstrapExpect", json!(cluster.bootstrap_expect())),
        ("DisableCoordinates", json!(!cluster.measures_distances)),
        ("ReadReplica", json!(matches!(cluster.role, NodeRole::Server { votes: false, .. }))),
        ("RPCHoldTimeout", json!(go_duration(raft.rpc_hold_timeout))),
        ("RaftProtocol", json!(3)),
        ("RaftSnapshotInterval", json!(go_duration(raft.snapshot_interval))),
        ("RaftSnapshotThreshold", json!(raft.snapshot_threshold)),
        ("RaftTrailingLogs", json!(raft.trailing_logs)),
        ("ReconnectTimeoutLAN", json!(go_duration(cluster.reconnect_timeout))),
        ("RejoinAfterLeave", json!(cluster.lan.rejoin_after_leave)),
        ("RetryJoinIntervalLAN", json!(go_duration(cluster.lan.retry_interval))),
        ("RetryJoinIntervalWAN", json!(go_duration(cluster.wan.retry_interval))),
        ("RetryJoinLAN", addresses(&cluster.lan.retry_join)),
        ("RetryJoinMaxAttemptsLAN", json!(cluster.lan.retry_max.unwrap_or(0))),
        ("RetryJoinMaxAttemptsWAN", json!(cluster.wan.retry_max.unwrap_or(0))),
        ("RetryJoinWAN", addresses(&cluster.wan.retry_join)),
        ("ServerMode", json!(cluster.is_server())),
    ]
}

fn acl_fields(settings: &Settings) -> DebugFields {
    let acl = &settings.acl;
    let resolver = json!({
        "ACLDefaultPolicy": acl.default_policy.as_str(),
        "ACLDownPolicy": acl.down_policy.as_str(),
        "ACLTokenTTL": go_duration(acl.token_ttl),
        "ACLsEnabled": acl.enabled,
        "Datacenter": settings.datacenter.as_str(),
        "NodeName": settings.identity.name.as_str(),
    });
    let tokens = json!({
        "ACLAgentRecoveryToken": HIDDEN,
        "ACLAgentToken": HIDDEN,
        "ACLConfigFileRegistrationToken": HIDDEN,
        "ACLDNSToken": HIDDEN,
        "ACLDefaultToken": HIDDEN,
        "ACLReplicationToken": HIDDEN,
        "EnablePersistence": acl.persists_tokens,
    });
    vec![
        ("ACLEnableKeyListPolicy", json!(acl.requires_key_list)),
        ("ACLInitialManagementToken", json!(HIDDEN)),
        ("ACLResolverSettings", resolver),
        ("ACLTokenReplication", json!(acl.replicates_tokens)),
        ("ACLTokens", tokens),
        ("ACLsEnabled", json!(acl.enabled)),
    ]
}

fn encryption_fields(settings: &Settings) -> DebugFields {
    let tls = &settings.tls;
    let mut rpc = tls_file_fields(tls.files.as_ref());
    rpc["VerifyIncoming"] = json!(tls.trust.requires_certificate());
    rpc["VerifyOutgoing"] = json!(tls.files.is_some() && !tls.trust.is_tls_optional());
    rpc["VerifyServerHostname"] = json!(tls.files.is_some() && !tls.trust.accepts_host_names());
    let mut https = tls_file_fields(tls.https_files.as_ref());
    https["VerifyIncoming"] = json!(tls.verify_incoming_https);

    let stage = settings.cluster.encryption_stage;
    let gossip = json!({
        "EncryptVerifyIncoming": stage == EncryptionStage::Enforced,
        "EncryptVerifyOutgoing": stage != EncryptionStage::SendsPlaintext,
    });
    vec![
        ("AutoEncryptAllowTLS", json!(tls.trust.issues_certificates())),
        ("AutoEncryptTLS", json!(tls.trust.awaits_certificate())),
        ("DisableKeyringFile", json!(!settings.cluster.persists_keyring)),
        ("EnableAgentTLSForChecks", json!(tls.shows_certificate_to_checks)),
        ("EncryptKey", json!(HIDDEN)),
        ("ServerName", json!(tls.server_name.as_deref().unwrap_or_default())),
        ("StaticRuntimeConfig", gossip),
        ("TLS", json!({"AutoTLS": tls.trust.awaits_certificate(), "HTTPS": https, "InternalRPC": rpc})),
    ]
}

fn tls_file_fields(files: Option<&TlsFiles>) -> Value {
    let files = files.cloned().unwrap_or_default();
    json!({
        "CAFile": path_text(files.ca_file.as_ref()),
        "CAPath": path_text(files.ca_path.as_ref()),
        "CertFile": path_text(files.cert_file.as_ref()),
        "KeyFile": HIDDEN,
    })
}

fn http_fields(settings: &Settings) -> DebugFields {
    let api = &settings.api;
    let entry = &settings.entry;
    let ui_path = settings.ui_path.as_deref();
    vec![
        ("DefaultQueryTime", json!(go_duration(api.waits.default))),
        ("DiscoveryMaxStale", json!(go_duration(entry.discovery_max_stale.unwrap_or_default()))),
        ("HTTPBlockEndpoints", json!(settings.http.block_endpoints)),
        ("HTTPMaxConnsPerClient", json!(settings.client_limits.per_client_max.unwrap_or(0))),
        ("HTTPUseCache", json!(entry.use_cache)),
        ("KVMaxValueSize", json!(entry.value_bytes_max)),
        ("MaxQueryTime", json!(go_duration(api.waits.max))),
        ("SessionTTLMin", json!(go_duration(api.session_ttl_min))),
        ("TxnMaxReqLen", json!(entry.txn_bytes_max)),
        ("UIConfig", json!({"ContentPath": ui_path.unwrap_or_default(), "Enabled": ui_path.is_some()})),
    ]
}

fn dns_fields(settings: &Settings) -> DebugFields {
    let dns = &settings.dns;
    let zone = &settings.dns.zone;
    let soa = &settings.dns.zone.soa;
    let service_ttls: BTreeMap<_, _> =
        settings.service_ttls.iter().map(|(name, ttl)| (name, go_duration(*ttl))).collect();
    vec![
        ("DNSARecordLimit", json!(zone.a_record_limit)),
        ("DNSAltDomain", json!(zone.alt_domain.as_ref().map(ToString::to_string).unwrap_or_default())),
        ("DNSDisableCompression", json!(zone.disable_compression)),
        ("DNSDomain", json!(zone.domain.to_string())),
        ("DNSEnableTruncate", json!(zone.enable_truncate)),
        ("DNSMaxStale", json!(go_duration(dns.max_stale.unwrap_or_default()))),
        ("DNSNodeMetaTXT", json!(zone.additional_node_meta_txt)),
        ("DNSNodeTTL", json!(go_duration(Duration::from_secs(zone.node_ttl.into())))),
        ("DNSOnlyPassing", json!(zone.only_passing)),
        ("DNSRecursorTimeout", json!(go_duration(dns.recursor_timeout))),
        ("DNSRecursors", json!(dns.recursors)),
        ("DNSSOA", json!({"Expire": soa.expire, "Minttl": soa.min_ttl, "Refresh": soa.refresh, "Retry": soa.retry})),
        ("DNSServiceTTL", json!(service_ttls)),
        ("DNSUDPAnswerLimit", json!(zone.udp_answer_limit.unwrap_or(if zone.enable_truncate { 0 } else { 3 }))),
    ]
}

pub(super) fn go_duration(span: Duration) -> String {
    GoDuration::from(span).to_string()
}

fn path_text(path: Option<&PathBuf>) -> Value {
    json!(path.map(|path| path.to_string_lossy()).unwrap_or_default())
}

fn address_urls(addresses: &[SocketAddr], scheme: &str) -> Vec<String> {
    addresses.iter().map(|address| format!("{scheme}://{address}")).collect()
}

fn http_urls(addresses: &[SocketAddr], sockets: &[PathBuf]) -> Vec<String> {
    let sockets = sockets.iter().map(|path| format!("unix://{}", path.display()));
    sockets.chain(address_urls(addresses, "tcp")).collect()
}

/// Returns the port shared by all addresses, or -1 if the interface is disabled.
fn first_port(addresses: &[SocketAddr]) -> i32 {
    addresses.first().map_or(-1, |address| i32::from(address.port()))
}
