//! Handlers for `/nacos/v1/ns` and `/nacos/v2/ns`: instances, heartbeats and service names.

use std::collections::{BTreeMap, BTreeSet};

use futures::{StreamExt, TryStreamExt, stream};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::envelope::v2_response;
use super::parameters::RequestParameters;
use super::{HttpResponse, json_response, text_response};
use crate::agent_api::NacosCaller;
use crate::claims::HeartbeatTimeouts;
use crate::discovery;
use crate::error::Error;
use crate::instance::{InstanceMetadata, NacosInstance};
use crate::json::decode_bounded;
use crate::names::{NacosService, ServiceGroup};
use crate::operator::MetadataEdit;
use crate::registry::InstanceAction;
use crate::server::NacosServer;
use crate::service_info::{HostList, HostSelection};
use crate::watches::FollowedSubject;

/// The codes in a heartbeat's response. The second makes the client register again.
const BEAT_ACCEPTED: u32 = 10200;
const BEAT_UNKNOWN: u32 = 20404;

/// How often clients poll a service, in milliseconds. They get no UDP push.
const POLL_INTERVAL_MS: u32 = 1000;

/// The default page size of `/v2`, as in Nacos.
const V2_PAGE_SIZE: u32 = 20;

/// Maximum number of concurrent updates in a batch. Each can be a call to every server.
const BATCH_UPDATES_MAX: usize = 32;

/// Maximum size of the `metadata` parameter before it is parsed: twice that of an instance's keys and values.
const METADATA_TEXT_BYTES_MAX: usize = 128 * 1024;

/// A request to the naming API.
pub(super) struct NamingRequest<'a> {
    pub(super) server: &'a NacosServer,
    pub(super) caller: &'a NacosCaller,
    pub(super) parameters: &'a RequestParameters<'a>,
    pub(super) version: NamingVersion,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum NamingVersion {
    V1,
    V2,
}

/// The `beat` parameter.
#[derive(Deserialize)]
struct BeatBody {
    ip: Option<String>,
    port: Option<u16>,
    cluster: Option<String>,
    weight: Option<f64>,
    metadata: Option<InstanceMetadata>,
}

/// Returns the version and the resource of a path in the naming API.
pub(super) fn split_path(path: &str) -> Option<(NamingVersion, &str)> {
    let prefixes = [(NamingVersion::V1, "/nacos/v1/ns/"), (NamingVersion::V2, "/nacos/v2/ns/")];
    prefixes.into_iter().find_map(|(version, prefix)| Some((version, path.strip_prefix(prefix)?)))
}

impl NamingRequest<'_> {
    /// As in Nacos, the responses to `PATCH` and to heartbeats have no envelope in `/v2` either.
    pub(super) async fn handle(&self, method: &str, resource: &str) -> Result<HttpResponse, Error> {
        let update = InstanceAction::Update(MetadataEdit::Replace);
        match (method, resource) {
            ("POST", "instance") => self.change_instance(InstanceAction::Register, self.version).await,
            ("PUT", "instance") => self.change_instance(update, self.version).await,
            ("PATCH", "instance") => self.change_instance(update, NamingVersion::V1).await,
            ("DELETE", "instance") => self.change_instance(InstanceAction::Deregister, self.version).await,
            ("GET", "instance") => self.get_instance().await,
            ("PUT", "instance/beat") => self.beat().await,
            ("PUT", "instance/metadata/batch") => self.edit_batch(MetadataEdit::Add).await,
            ("DELETE", "instance/metadata/batch") => self.edit_batch(MetadataEdit::Remove).await,
            ("GET", "instance/list") => self.list_instances().await,
            ("GET", "service/list") => self.list_services().await,
            ("GET", "operator/metrics") => self.respond(&json!({"status": "UP"})),
            _ => Err(Error::Unsupported(format!("{method} ns/{resource}"))),
        }
    }

    async fn change_instance(&self, action: InstanceAction, format: NamingVersion) -> Result<HttpResponse, Error> {
        self.server.registry.change(self.caller, action, &self.service()?, self.instance()?).await?;
        match format {
            NamingVersion::V1 => Ok(text_response("ok".to_owned())),
            NamingVersion::V2 => v2_response(&"ok"),
        }
    }

    async fn get_instance(&self) -> Result<HttpResponse, Error> {
        let service = self.service()?;
        let wanted = self.instance()?;
        let (ip, port) = wanted.address()?;
        let selection = self.selection(&service)?;
        let hosts = self.latest_hosts(&service).await?;
        let missing = || Error::NotFound(format!("no instance {ip:.200}:{port} in cluster {:.200}", wanted.cluster()));
        let mut host = json!(hosts.find(&wanted, &selection).ok_or_else(missing)?);
        if self.version == NamingVersion::V1 {
            host["service"] = service.grouped_name().into();
        }
        self.respond(&host)
    }

    async fn beat(&self) -> Result<HttpResponse, Error> {
        let (action, instance) = match self.parse_json("beat")? {
            Some(BeatBody { ip, port, cluster, weight, metadata }) => {
                let named = self.instance()?;
                let ip = ip.or(named.ip);
                let port = port.or(named.port);
                let cluster_name = cluster.filter(|name| !name.is_empty()).or(named.cluster_name);
                let instance = NacosInstance { ip, port, cluster_name, weight, metadata, ..NacosInstance::default() };
                (InstanceAction::HeartbeatOrRegister, instance.without_steering())
            }
            None => (InstanceAction::Heartbeat, NacosInstance { ephemeral: None, ..self.instance()? }),
        };

        let service = self.service()?;
        let interval = HeartbeatTimeouts::of(&instance.to_registration(&service.writable_name()?)?.instance).interval;
        let code = match self.server.registry.change(self.caller, action, &service, instance).await {
            Err(Error::NotFound(_)) => BEAT_UNKNOWN,
            result => result.map(|()| BEAT_ACCEPTED)?,
        };

        // Without light beats, every heartbeat describes its instance, so any server can take it over.
        json_response(&json!({"clientBeatInterval": interval.as_millis(), "code": code, "lightBeatEnabled": false}))
    }

    async fn edit_batch(&self, edit: MetadataEdit) -> Result<HttpResponse, Error> {
        let service = self.service()?;
        let metadata = self.metadata()?.ok_or_else(|| Error::missing("metadata"))?;
        let hosts = self.latest_hosts(&service).await?;
        let updates = stream::iter(self.batch_targets(&hosts)?)
            .map(|target| self.edit_one(&service, edit, NacosInstance { metadata: Some(metadata.clone()), ..target }));
        let updated: Vec<Option<String>> = updates.buffered(BATCH_UPDATES_MAX).try_collect().await?;
        self.respond(&json!({"updated": updated.iter().flatten().collect::<Vec<_>>()}))
    }

    /// Returns the hosts that `instances` and `consistencyType` select, which by default are all.
    fn batch_targets(&self, hosts: &HostList) -> Result<Vec<NacosInstance>, Error> {
        let named: Vec<NacosInstance> = self.parse_json("instances")?.unwrap_or_default();
        let named = named.iter().map(|it| Ok((it.address()?, it.cluster()))).collect::<Result<BTreeSet<_>, Error>>()?;
        let ephemeral = self.parameters.get("consistencyType").map(|kind| kind != "persist");
        let mut targets = hosts.endpoints();
        targets.retain(|it| ephemeral.is_none() || it.ephemeral == ephemeral);
        targets.retain(|it| it.address().is_ok_and(|at| named.is_empty() || named.contains(&(at, it.cluster()))));
        Ok(targets)
    }

    /// Returns the instance's name in the response to a batch, or `None` if it is not held here or by a server.
    async fn edit_one(
        &self,
        service: &NacosService,
        edit: MetadataEdit,
        update: NacosInstance,
    ) -> Result<Option<String>, Error> {
        let (ip, port) = update.address()?;
        let kind = if update.is_ephemeral() { "ephemeral" } else { "persist" };
        let name = format!("{ip}:{port}:localhost:{}:{kind}", update.cluster());
        match self
            .server
            .registry
            .change(self.caller, InstanceAction::Update(edit), service, update.without_steering())
            .await
        {
            Err(Error::NotFound(_)) => Ok(None),
            result => result.map(|()| Some(name)),
        }
    }

    async fn list_instances(&self) -> Result<HttpResponse, Error> {
        let selection = self.selection(&self.service()?)?;
        let (hosts, timestamp_ms) = self.server.services.read(&selection.source, self.caller).await?;
        let mut info = hosts.select(&selection, timestamp_ms);
        info.cache_millis = POLL_INTERVAL_MS;
        self.respond(&info)
    }

    async fn list_services(&self) -> Result<HttpResponse, Error> {
        let parameters = self.parameters;
        discovery::refuse_selector(parameters.text("selector"))?;
        let (default_size, field) = match self.version {
            NamingVersion::V1 => (None, "doms"),
            NamingVersion::V2 => (Some(V2_PAGE_SIZE), "services"),
        };
        let group = ServiceGroup::new(parameters.text("namespaceId"), parameters.text("groupName"))?;
        let page = parameters.parse("pageNo")?;
        let size = parameters.parse("pageSize")?.or(default_size);
        let token = self.caller.token.as_ref();
        let (count, names) = discovery::list_services(&self.server.api, token, &group, page, size).await?;
        self.respond(&json!({"count": count, field: names}))
    }

    /// Bypasses the shared watches, so that an operator sees a change as soon as it is in the catalog.
    async fn latest_hosts(&self, service: &NacosService) -> Result<HostList, Error> {
        let (hosts, _) = service.source().read(&self.server.api, self.caller.token.as_ref(), None).await?;
        Ok(hosts)
    }

    fn respond(&self, value: &impl Serialize) -> Result<HttpResponse, Error> {
        match self.version {
            NamingVersion::V1 => json_response(value),
            NamingVersion::V2 => v2_response(value),
        }
    }

    fn service(&self) -> Result<NacosService, Error> {
        let parameters = self.parameters;
        NacosService::new(parameters.text("namespaceId"), parameters.text("groupName"), parameters.text("serviceName"))
    }

    fn selection(&self, service: &NacosService) -> Result<HostSelection, Error> {
        let clusters = self.parameters.get("clusters").or(self.cluster()).unwrap_or_default();
        let mut selection = HostSelection::new(service, &service.grouped_name(), service.group(), clusters)?;
        selection.healthy_only = self.parameters.parse("healthyOnly")?.unwrap_or(false);
        Ok(selection)
    }

    fn cluster(&self) -> Option<&str> {
        self.parameters.get("clusterName").or(self.parameters.get("cluster"))
    }

    fn instance(&self) -> Result<NacosInstance, Error> {
        let parameters = self.parameters;
        let instance = NacosInstance {
            instance_id: None,
            ip: parameters.get("ip").map(str::to_owned),
            port: parameters.parse("port")?,
            cluster_name: self.cluster().map(str::to_owned),
            weight: parameters.parse("weight")?,
            healthy: parameters.parse("healthy")?,
            enabled: parameters.parse("enabled")?.or(parameters.parse("enable")?),
            ephemeral: parameters.parse("ephemeral")?,
            metadata: self.metadata()?,
        };
        Ok(instance.without_steering())
    }

    /// Parses `metadata`: a JSON object, whose numbers and booleans count as text, or `k=v,k2=v2`.
    fn metadata(&self) -> Result<Option<InstanceMetadata>, Error> {
        let invalid = || Error::Invalid("metadata is not valid: expected a flat JSON object or k=v,k2=v2".to_owned());
        let text = self.parameters.text("metadata");
        if text.len() > METADATA_TEXT_BYTES_MAX {
            return Err(Error::Invalid(format!("metadata must have at most {METADATA_TEXT_BYTES_MAX} bytes as text")));
        }
        if text.contains('=') && !text.trim_start().starts_with('{') {
            let pairs = text.split_terminator(',').map(|pair| pair.split_once('='));
            let entries = pairs.map(|pair| pair.map(|(key, value)| (key.to_owned(), Some(value.to_owned()))));
            return entries.collect::<Option<InstanceMetadata>>().map(Some).ok_or_else(invalid);
        }

        let Some(object) = self.parse_json::<BTreeMap<String, Value>>("metadata")? else { return Ok(None) };
        let entries = object.into_iter().map(|(key, value)| match value {
            Value::Null => Ok((key, None)),
            Value::String(text) => Ok((key, Some(text))),
            Value::Bool(_) | Value::Number(_) => Ok((key, Some(value.to_string()))),
            Value::Array(_) | Value::Object(_) => Err(invalid()),
        });
        entries.collect::<Result<InstanceMetadata, Error>>().map(Some)
    }

    fn parse_json<T: DeserializeOwned>(&self, name: &str) -> Result<Option<T>, Error> {
        decode_bounded(name, self.parameters.get(name).unwrap_or("null").as_bytes())
    }
}
