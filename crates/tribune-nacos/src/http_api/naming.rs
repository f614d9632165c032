//! Handlers for `/nacos/v1/ns`: instances, heartbeats and service names.

use std::collections::BTreeMap;

use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::json;

use super::parameters::RequestParameters;
use super::{HttpResponse, json_response, text_response};
use crate::agent_api::NacosCaller;
use crate::claims::HeartbeatTimeouts;
use crate::discovery;
use crate::error::Error;
use crate::instance::NacosInstance;
use crate::json::decode_bounded;
use crate::names::{NacosService, ServiceGroup};
use crate::registry::InstanceAction;
use crate::server::NacosServer;
use crate::service_info::HostSelection;

/// The codes in a heartbeat's response. The second makes the client register again.
const BEAT_ACCEPTED: u32 = 10200;
const BEAT_UNKNOWN: u32 = 20404;

/// How often clients poll a service, in milliseconds. They get no UDP push.
const POLL_INTERVAL_MS: u32 = 1000;

/// The `beat` parameter.
#[derive(Deserialize)]
struct BeatBody {
    ip: Option<String>,
    port: Option<u16>,
    cluster: Option<String>,
    weight: Option<f64>,
    metadata: Option<BTreeMap<String, Option<String>>>,
}

pub(super) async fn change_instance(
    server: &NacosServer,
    caller: &NacosCaller,
    action: InstanceAction,
    parameters: &RequestParameters<'_>,
) -> Result<HttpResponse, Error> {
    server.registry.change(caller, action, &service(parameters)?, instance(parameters)?).await?;
    Ok(text_response("ok".to_owned()))
}

pub(super) async fn beat(
    server: &NacosServer,
    caller: &NacosCaller,
    parameters: &RequestParameters<'_>,
) -> Result<HttpResponse, Error> {
    let (action, instance) = match parse_json("beat", parameters)? {
        Some(BeatBody { ip, port, cluster, weight, metadata }) => {
            let instance =
                NacosInstance { ip, port, cluster_name: cluster, weight, metadata, ..NacosInstance::default() };
            (InstanceAction::HeartbeatOrRegister, instance)
        }
        None => (InstanceAction::Heartbeat, instance(parameters)?),
    };

    let service = service(parameters)?;
    let interval = HeartbeatTimeouts::of(&instance.to_registration(&service.writable_name()?)?.instance).interval;
    let code = match server.registry.change(caller, action, &service, instance).await {
        Err(Error::NotFound(_)) => BEAT_UNKNOWN,
        result => result.map(|()| BEAT_ACCEPTED)?,
    };

    // Without light beats, every heartbeat describes its instance, so any server can take it over.
    json_response(&json!({"clientBeatInterval": interval.as_millis(), "code": code, "lightBeatEnabled": false}))
}

pub(super) async fn list_instances(
    server: &NacosServer,
    caller: &NacosCaller,
    parameters: &RequestParameters<'_>,
) -> Result<HttpResponse, Error> {
    let service = service(parameters)?;
    let mut selection =
        HostSelection::new(&service, &service.grouped_name(), service.group(), parameters.text("clusters"))?;
    selection.healthy_only = parameters.parse("healthyOnly")?.unwrap_or(false);
    let (hosts, timestamp_ms) = server.services.poll(&selection.source, caller).await?.current().await?;
    let mut info = hosts.select(&selection, timestamp_ms);
    info.cache_millis = POLL_INTERVAL_MS;
    json_response(&info)
}

pub(super) async fn list_services(
    server: &NacosServer,
    caller: &NacosCaller,
    parameters: &RequestParameters<'_>,
) -> Result<HttpResponse, Error> {
    let group = ServiceGroup::new(parameters.text("namespaceId"), parameters.text("groupName"))?;
    let page = parameters.parse("pageNo")?;
    let size = parameters.parse("pageSize")?;
    let (count, names) = discovery::list_services(&server.api, caller.token.as_ref(), &group, page, size).await?;
    json_response(&json!({"count": count, "doms": names}))
}

fn service(parameters: &RequestParameters<'_>) -> Result<NacosService, Error> {
    NacosService::new(parameters.text("namespaceId"), parameters.text("groupName"), parameters.text("serviceName"))
}

fn instance(parameters: &RequestParameters<'_>) -> Result<NacosInstance, Error> {
    Ok(NacosInstance {
        ip: parameters.get("ip").map(str::to_owned),
        port: parameters.parse("port")?,
        cluster_name: parameters.get("clusterName").map(str::to_owned),
        weight: parameters.parse("weight")?,
        healthy: parameters.parse("healthy")?,
        enabled: parameters.parse("enabled")?.or(parameters.parse("enable")?),
        ephemeral: parameters.parse("ephemeral")?,
        metadata: parse_json("metadata", parameters)?,
    })
}

fn parse_json<T: DeserializeOwned>(name: &str, parameters: &RequestParameters<'_>) -> Result<Option<T>, Error> {
    decode_bounded(name, parameters.get(name).unwrap_or("null").as_bytes())
}
