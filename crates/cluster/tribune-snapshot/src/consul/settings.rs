//! Prepared queries, Autopilot settings and network coordinates in Consul's records.

use tribune_core::coordinate::{Coordinate, NodeCoordinate};
use tribune_core::duration::GoDuration;
use tribune_core::prepared_query::{FailoverTarget, PreparedQueryDefinition, QueryTemplateSpec, ServiceQuery};
use tribune_core::{NodeName, autopilot};

use super::RecordError;
use super::value::{ConsulValue, RecordFields, record};

pub(super) fn read_query(fields: RecordFields<'_>) -> Result<PreparedQueryDefinition, RecordError> {
    let template = fields.nested("Template")?;
    let service = fields.nested("Service")?;
    let dns = fields.nested("DNS")?;

    let spec =
        QueryTemplateSpec { regexp: template.string("Regexp")?, remove_empty_tags: template.flag("RemoveEmptyTags")? };
    let is_template = !template.text("Type")?.is_empty();
    let ttl = dns.parsed("TTL", |text| if text.is_empty() { Ok(GoDuration(0)) } else { text.parse() })?;
    let query = PreparedQueryDefinition {
        id: fields.text("ID")?.to_ascii_lowercase().into(),
        name: fields.string("Name")?,
        session: fields.string("Session")?,
        token: fields.string("Token")?,
        template: is_template.then(|| spec.clone()),
        inactive_template: if is_template { QueryTemplateSpec::default() } else { spec },
        service: read_service_query(service.require_default_tenancy()?)?,
        dns_ttl: dns.string("TTL")?,
        dns_ttl_span: ttl.to_positive_duration().unwrap_or_default(),
    };
    query.validate().map_err(RecordError::rejected)?;
    Ok(query)
}

fn read_service_query(fields: RecordFields<'_>) -> Result<ServiceQuery, RecordError> {
    let failover = fields.nested("Failover")?;
    Ok(ServiceQuery {
        service: fields.string("Service")?,
        nearest_n: failover.number("NearestN")?,
        datacenters: failover.strings("Datacenters")?,
        only_passing: fields.flag("OnlyPassing")?,
        ignore_check_ids: fields.strings("IgnoreCheckIDs")?,
        near: fields.string("Near")?,
        tags: fields.strings("Tags")?,
        node_meta: fields.string_map("NodeMeta")?,
        service_meta: fields.string_map("ServiceMeta")?,
        connect: fields.flag("Connect")?,
        sameness_group: fields.string("SamenessGroup")?,
        peer: fields.string("Peer")?,
        targets: failover.each("Targets", |it| {
            Ok(FailoverTarget { peer: it.string("Peer")?, datacenter: it.string("Datacenter")? })
        })?,
    })
}

pub(super) fn write_query(query: &PreparedQueryDefinition) -> ConsulValue<'_> {
    let service = &query.service;
    let targets = service.targets.iter().map(|it| record! {"Peer": &it.peer, "Datacenter": &it.datacenter});
    record! {
        "ID": &query.id,
        "Name": &query.name,
        "Session": &query.session,
        "Token": &query.token,
        "Template": record! {
            "Type": if query.template.is_some() { "name_prefix_match" } else { "" },
            "Regexp": &query.template_settings().regexp,
            "RemoveEmptyTags": query.template_settings().remove_empty_tags,
        },
        "Service": record! {
            "Service": &service.service,
            "Failover": record! {
                "NearestN": service.nearest_n,
                "Datacenters": ConsulValue::from_list(&service.datacenters),
                "Targets": ConsulValue::from_list(targets),
            },
            "OnlyPassing": service.only_passing,
            "IgnoreCheckIDs": ConsulValue::from_list(&service.ignore_check_ids),
            "Near": &service.near,
            "Tags": ConsulValue::from_list(&service.tags),
            "NodeMeta": &service.node_meta,
            "ServiceMeta": &service.service_meta,
            "Connect": service.connect,
            "Peer": &service.peer,
            "SamenessGroup": &service.sameness_group,
        },
        "DNS": record! {"TTL": &query.dns_ttl},
    }
}

pub(super) fn read_autopilot(fields: RecordFields<'_>) -> Result<autopilot::Config, RecordError> {
    Ok(autopilot::Config {
        cleanup_dead_servers: fields.flag("CleanupDeadServers")?,
        last_contact_threshold: fields.duration("LastContactThreshold")?,
        max_trailing_logs: fields.number("MaxTrailingLogs")?,
        min_quorum: fields.number("MinQuorum")?,
        server_stabilization_time: fields.duration("ServerStabilizationTime")?,
        redundancy_zone_tag: fields.string("RedundancyZoneTag")?,
        disable_upgrade_migration: fields.flag("DisableUpgradeMigration")?,
        upgrade_version_tag: fields.string("UpgradeVersionTag")?,
    })
}

pub(super) fn write_autopilot(config: &autopilot::Config) -> ConsulValue<'_> {
    record! {
        "CleanupDeadServers": config.cleanup_dead_servers,
        "LastContactThreshold": config.last_contact_threshold,
        "MaxTrailingLogs": config.max_trailing_logs,
        "MinQuorum": config.min_quorum,
        "ServerStabilizationTime": config.server_stabilization_time,
        "RedundancyZoneTag": &config.redundancy_zone_tag,
        "DisableUpgradeMigration": config.disable_upgrade_migration,
        "UpgradeVersionTag": &config.upgrade_version_tag,
    }
}

/// Reads a coordinate. Returns `None` if it is unusable; the node's agent then measures a new one.
pub(super) fn read_coordinate(fields: RecordFields<'_>) -> Result<Option<NodeCoordinate>, RecordError> {
    let coord = fields.nested("Coord")?;
    let vec: Vec<f64> = coord.get("Vec").items("Vec")?.iter().map(|it| it.float("Vec")).collect::<Result<_, _>>()?;
    let (Ok(node), Ok(vec)) = (NodeName::new(fields.text("Node")?), vec.try_into()) else { return Ok(None) };
    let float = |name| coord.get(name).float(name);
    let coordinate =
        Coordinate { vec, error: float("Error")?, adjustment: float("Adjustment")?, height: float("Height")? };
    Ok(coordinate.is_valid().then_some(NodeCoordinate { node, coordinate }))
}

pub(super) fn write_coordinate(NodeCoordinate { node, coordinate }: &NodeCoordinate) -> ConsulValue<'_> {
    let Coordinate { vec, error, adjustment, height } = *coordinate;
    let coord =
        record! {"Vec": ConsulValue::from_list(vec), "Error": error, "Adjustment": adjustment, "Height": height};
    ConsulValue::from_list([record! {"Node": node.as_str(), "Coord": coord}])
}
