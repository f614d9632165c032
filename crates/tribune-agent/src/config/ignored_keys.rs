//! Consul keys that are accepted but have no effect, grouped by value type. A key that is neither read nor listed here
//! is unknown. A key that promises protection or consistency must be implemented, or also be in `unenforced.rs`.

use std::time::Duration;

use tribune_api::hcl::ConfigValue;

use super::KeyEffect::{self, AlwaysTrue, Silent, Unsupported};
use super::PORTS;
use super::value::{SecretText, check_number, check_type, whole_number};

pub(super) type TypeCheck = fn(&ConfigValue) -> Result<(), String>;

const TEXT: TypeCheck = check_type::<String>;
const SECRET: TypeCheck = check_type::<SecretText>;
const BOOL: TypeCheck = check_type::<bool>;
const COUNT: TypeCheck = check_type::<u64>;
const DURATION: TypeCheck = check_type::<Duration>;

/// Space-separated keys. `Silent` keys are those whose absence makes no difference to Tribune's behavior.
pub(super) const INERT_KEYS: &[(KeyEffect, TypeCheck, &str)] = &[
    (Silent, BOOL, "disable_anonymous_signature disable_host_node_id disable_update_check dns_config.use_cache"),
    // `unenforced.rs` refuses the values of these that would have an effect.
    (Silent, BOOL, "dns_config.allow_stale"),
    (Silent, DURATION, "dns_config.cache_max_age http_config.read_timeout http_config.write_timeout"),
    (Silent, DURATION, "acl.disabled_ttl acl_disabled_ttl performance.leave_drain_time"),
    (AlwaysTrue("requests are measured only as consul.api.http"), BOOL, "telemetry.disable_compat_1.9"),
    (AlwaysTrue("there is no remote execution"), BOOL, "disable_remote_exec"),
    // 0 stands for the default.
    (Silent, |written| whole_number(written, &(0..=3)).map(drop), "protocol raft_protocol"),
    // Consul overwrites these with the details of its build. Its Go test helper writes `version`.
    (Silent, TEXT, "build_date revision version version_metadata version_prerelease"),
    (
        Unsupported("request bodies are limited to 1 MiB, except for keys, transactions and snapshots"),
        check_number,
        "limits.http_max_request_body_size",
    ),
    (Unsupported("only `tribune federation remove` forgets a datacenter"), DURATION, "reconnect_timeout_wan"),
    (Unsupported(""), SECRET, "telemetry.circonus_api_token"),
    (
        Unsupported(""),
        BOOL,
        "acl.msp_disable_bootstrap autopilot.disable_upgrade_migration disable_http_unprintable_char_filter \
         disable_kv_key_validation dns_config.prefer_namespace enable_acl_replication enable_central_service_config \
         enable_debug enable_ui performance.enable_xds_load_balancing raft_prevote_disabled \
         telemetry.disable_per_tenancy_usage_metrics telemetry.enable_host_metrics telemetry.retry_failed_connection \
         tls.defaults.use_auto_cert tls.https.use_auto_cert tls.internal_rpc.use_auto_cert \
         tls_prefer_server_cipher_suites use_streaming_backend",
    ),
    (
        Unsupported(""),
        TEXT,
        "addresses.grpc addresses.grpc_tls autopilot.redundancy_zone_tag \
         autopilot.upgrade_version_tag default_intention_policy license_path partition segment \
         telemetry.circonus_api_app telemetry.circonus_api_url telemetry.circonus_broker_id \
         telemetry.circonus_broker_select_tag telemetry.circonus_check_display_name \
         telemetry.circonus_check_force_metric_activation telemetry.circonus_check_id \
         telemetry.circonus_check_instance_id telemetry.circonus_check_search_tag telemetry.circonus_check_tags \
         telemetry.circonus_submission_interval telemetry.circonus_submission_url ui_dir",
    ),
    (Unsupported(""), check_type::<Vec<String>>, "experiments primary_gateways"),
    (
        Unsupported(""),
        DURATION,
        "advertise_reconnect_timeout check_deregister_interval_min check_reap_interval \
         federation_state_anti_entropy_sync_interval gossip_lan.gossip_interval gossip_lan.probe_interval \
         gossip_lan.probe_timeout gossip_wan.gossip_interval gossip_wan.probe_interval gossip_wan.probe_timeout \
         license_poll_base_time license_poll_max_time license_update_base_time license_update_max_time \
         limits.rpc_client_timeout performance.grpc_keepalive_interval performance.grpc_keepalive_timeout \
         primary_gateways_interval server_rejoin_age_max sync_coordinate_interval_min",
    ),
    (
        Unsupported(""),
        COUNT,
        "gossip_lan.gossip_nodes gossip_lan.retransmit_mult gossip_lan.suspicion_mult gossip_wan.gossip_nodes \
         gossip_wan.retransmit_mult gossip_wan.suspicion_mult segment_limit segment_name_limit",
    ),
    (Unsupported(""), check_number, "limits.grpc_max_conns_per_client sync_coordinate_rate_target"),
    (
        Unsupported(""),
        |written| whole_number(written, &PORTS).map(drop),
        "ports.expose_max_port ports.expose_min_port ports.grpc ports.grpc_tls ports.proxy_max_port \
         ports.proxy_min_port ports.sidecar_max_port ports.sidecar_min_port",
    ),
    (
        Unsupported(""),
        |_| Ok(()),
        "acl.tokens.managed_service_provider acl_enforce_version_8 audit auto_config cache cloud connect \
         feature_gates peering raft_boltdb raft_logstore reporting rpc segments snapshot_agent \
         telemetry.certificate tls.grpc token_dirs ui_config.dashboard_url_templates ui_config.dir \
         ui_config.metrics_provider ui_config.metrics_provider_files ui_config.metrics_provider_options_json \
         ui_config.metrics_proxy xds",
    ),
];
