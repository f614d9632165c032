//! The unary calls: their fields, their effects and their responses.

use std::net::IpAddr;

use bytes::Bytes;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::json;
use tribune_net::ClientConnection;

use super::fields::{CommonFields, ConfigNameFields, InstanceFields, ListenFields, PublishFields, ServiceFields, text};
use super::payload::Payload;
use super::pushes::{ServiceInfoField, config_pushes, service_pushes};
use super::stream::{NacosStream, PushSubject};
use crate::agent_api::NacosCaller;
use crate::config_listeners::{ConfigListeners, limit_entries};
use crate::configs::ConfigPublication;
use crate::discovery::{list_services, refuse_selector};
use crate::error::{Error, count_request};
use crate::instance::NacosInstance;
use crate::json::{decode_bounded, decode_flat};
use crate::names::{ConfigName, ServiceGroup};
use crate::registry::InstanceAction;
use crate::server::NacosServer;
use crate::service_info::{HostSelection, next_timestamp_ms};

/// The supported requests, each with the type of its response.
const RESPONSE_TYPES: [(&str, &str); 12] = [
    ("ServerCheckRequest", "ServerCheckResponse"),
    ("HealthCheckRequest", "HealthCheckResponse"),
    ("InstanceRequest", "InstanceResponse"),
    ("PersistentInstanceRequest", "InstanceResponse"),
    ("BatchInstanceRequest", "BatchInstanceResponse"),
    ("SubscribeServiceRequest", "SubscribeServiceResponse"),
    ("ServiceQueryRequest", "QueryServiceResponse"),
    ("ServiceListRequest", "ServiceListResponse"),
    ("ConfigQueryRequest", "ConfigQueryResponse"),
    ("ConfigPublishRequest", "ConfigPublishResponse"),
    ("ConfigRemoveRequest", "ConfigRemoveResponse"),
    ("ConfigBatchListenRequest", "ConfigChangeBatchListenResponse"),
];

/// A response, with the fields that all have in common.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct CallResponse<'a, T> {
    result_code: u16,
    error_code: u16,
    success: bool,
    request_id: &'a str,
    #[serde(flatten)]
    fields: T,
}

/// One call that is being handled.
struct UnaryCall<'a> {
    server: &'a NacosServer,
    caller: NacosCaller,
    json: Bytes,
    request_id: String,
    response_type: &'static str,
}

/// Handles one call. Always returns a response, which may report an error.
pub(super) async fn handle(
    server: &NacosServer,
    address: IpAddr,
    connection: &ClientConnection,
    mut request: Payload,
) -> Payload {
    let token = request.take_token();
    let request_type = request.metadata.type_name;
    let json = request.body.json;
    let known = RESPONSE_TYPES.iter().find(|(name, _)| *name == request_type);
    let common = decode_flat::<CommonFields>("the request", &json);
    let mut call = UnaryCall {
        server,
        caller: NacosCaller { token: None, address, connection: connection.clone() },
        json,
        request_id: common.as_ref().map_or("", |it| text(&it.request_id)).to_owned(),
        response_type: known.map_or("ErrorResponse", |(_, response)| response),
    };

    let result = match (known, common) {
        (None, _) => Err(Error::Unsupported(request_type)),
        (Some(_), Err(error)) => Err(error),
        (Some(_), Ok(_)) => server.unless_stopped(call.run(&request_type, &token)).await,
    };
    count_request("grpc", result.as_ref().err());
    result.unwrap_or_else(|error| call.failure(&error))
}

impl UnaryCall<'_> {
    async fn run(&mut self, request_type: &str, token: &str) -> Result<Payload, Error> {
        let api = &self.server.api;
        let connection = self.caller.connection.id();
        if request_type == "ServerCheckRequest" {
            return Ok(self.success(json!({"connectionId": connection.to_string(), "supportAbilityNegotiation": true})));
        }
        if request_type == "HealthCheckRequest" {
            self.server.streams.check_health(connection).await?;
            return Ok(self.success(()));
        }
        let stream = self.server.streams.find(connection).await?;

        self.caller.token = api.parse_token(token)?;
        api.recognize(&self.caller).await;
        if request_type == "SubscribeServiceRequest" {
            return self.subscribe(&stream).await;
        }
        // Unknown tokens are rejected before lists are decoded.
        api.authorize(self.caller.token.as_ref()).await?;

        match request_type {
            "InstanceRequest" => self.change_instance(None).await,
            "PersistentInstanceRequest" => self.change_instance(Some(false)).await,
            "BatchInstanceRequest" => self.register_batch().await,
            "ServiceQueryRequest" => self.query_service().await,
            "ServiceListRequest" => api.read_within_share(&self.caller, Box::pin(self.list_services())).await,
            "ConfigQueryRequest" => api.read_within_share(&self.caller, Box::pin(self.query_config())).await,
            "ConfigPublishRequest" => self.publish_config().await,
            "ConfigRemoveRequest" => self.config_name()?.remove(api, &self.caller).await.map(|()| self.success(())),
            "ConfigBatchListenRequest" => self.listen(&stream).await,
            other => Err(Error::Unsupported(other.to_owned())),
        }
    }

    async fn change_instance(&self, ephemeral: Option<bool>) -> Result<Payload, Error> {
        let InstanceFields { operation, instance, .. } = decode_bounded("the request", &self.json)?;
        let mut instance = instance.ok_or_else(|| Error::missing("instance"))?.without_steering();
        instance.ephemeral = ephemeral.or(instance.ephemeral);

        let registry = &self.server.registry;
        let caller = &self.caller;
        let service = &self.fields::<ServiceFields>()?.service()?;
        match (operation.as_str(), instance.is_ephemeral()) {
            ("registerInstance", true) => registry.register_on_connection(caller, service, &[instance]).await?,
            ("deregisterInstance", true) => registry.deregister_on_connection(caller, service, &instance).await?,
            ("registerInstance", false) => registry.change(caller, InstanceAction::Register, service, instance).await?,
            ("deregisterInstance", false) => {
                registry.change(caller, InstanceAction::Deregister, service, instance).await?
            }
            _ => return Err(Error::Invalid("type must be registerInstance or deregisterInstance".to_owned())),
        }
        Ok(self.success(json!({"type": operation})))
    }

    async fn register_batch(&self) -> Result<Payload, Error> {
        let InstanceFields { operation, instances, .. } = decode_bounded("the request", &self.json)?;
        if operation != "batchRegisterInstance" {
            return Err(Error::Invalid("type must be batchRegisterInstance".to_owned()));
        }
        let service = self.fields::<ServiceFields>()?.service()?;
        let instances = instances.ok_or_else(|| Error::missing("instances"))?;
        let instances: Vec<_> = instances.into_iter().map(NacosInstance::without_steering).collect();
        self.server.registry.register_on_connection(&self.caller, &service, &instances).await?;
        Ok(self.success(json!({"type": operation})))
    }

    /// A subscription stays even if its list cannot be read now, because not all clients repeat the request.
    async fn subscribe(&self, stream: &NacosStream) -> Result<Payload, Error> {
        let fields: ServiceFields = self.fields()?;
        let selection =
            HostSelection::new(&fields.service()?, &fields.service_name, &fields.group_name, text(&fields.clusters))?;
        let services = &self.server.services;
        let subject = PushSubject::Service(selection.clone());
        if fields.subscribe == Some(true) {
            let watch = services.subscribe_unless_denied(&selection.source, &self.caller).await?;
            stream.subscribe(subject, service_pushes(selection.clone(), watch, stream.receipts.clone())).await?;
        } else {
            stream.unsubscribe(&subject);
        }
        let (hosts, timestamp_ms) = services.subscribe(&selection.source, &self.caller).await?.current().await?;
        Ok(self.success(ServiceInfoField { service_info: hosts.select(&selection, timestamp_ms) }))
    }

    async fn query_service(&self) -> Result<Payload, Error> {
        let fields: ServiceFields = self.fields()?;
        let mut selection =
            HostSelection::new(&fields.service()?, &fields.service_name, &fields.group_name, text(&fields.cluster))?;
        selection.healthy_only = fields.healthy_only.unwrap_or(false);
        let (hosts, timestamp_ms) = self.server.services.read(&selection.source, &self.caller).await?;
        Ok(self.success(ServiceInfoField { service_info: hosts.select(&selection, timestamp_ms) }))
    }

    async fn list_services(&self) -> Result<Payload, Error> {
        let ServiceFields { namespace, group_name, page_no, page_size, selector, .. } = self.fields()?;
        refuse_selector(text(&selector))?;
        let group = ServiceGroup::new(&namespace, &group_name)?;
        let token = self.caller.token.as_ref();
        let (count, names) = list_services(&self.server.api, token, &group, page_no, page_size).await?;
        Ok(self.success(json!({"count": count, "serviceNames": names})))
    }

    async fn query_config(&self) -> Result<Payload, Error> {
        let content = self.config_name()?.get(&self.server.api, &self.caller).await?;
        Ok(self.success(json!({
            "md5": content.md5(),
            "content": content.text,
            "contentType": content.type_name,
            "lastModified": next_timestamp_ms(),
            "encryptedDataKey": content.attributes.encrypted_data_key,
        })))
    }

    async fn publish_config(&self) -> Result<Payload, Error> {
        let fields: PublishFields = self.fields()?;
        let parameters = fields.parameters()?;
        let publication =
            ConfigPublication::new(&fields.content, &fields.cas_md5, |name| parameters.get(name).map_or("", text))?;
        self.config_name()?.publish(&self.server.api, &self.caller, publication).await?;
        Ok(self.success(()))
    }

    /// Like [`UnaryCall::subscribe`], keeps the subscriptions even if the response is an error.
    async fn listen(&self, stream: &NacosStream) -> Result<Payload, Error> {
        let ListenFields { listen, config_listen_contexts } = decode_bounded("the request", &self.json)?;
        let entries = limit_entries(config_listen_contexts.into_iter().map(|it| (it.name(), it.md5)))?;
        if listen == Some(false) {
            let names = entries.into_iter().filter_map(|(name, _)| name.ok());
            names.for_each(|name| stream.unsubscribe(&PushSubject::Config(name)));
            return Ok(self.success(json!({"changedConfigs": []})));
        }

        let subscribe = |name| async move { self.server.configs.subscribe(&name, &self.caller).await };
        let mut listeners = ConfigListeners::subscribe(entries, subscribe).await;
        let changed = listeners.changed().await;
        for config in listeners.configs {
            stream.subscribe(PushSubject::Config(config.name.clone()), config_pushes(config)).await?;
        }
        Ok(self.success(json!({"changedConfigs": changed?})))
    }

    /// Decodes a group of fields that has no lists or maps.
    fn fields<T: DeserializeOwned>(&self) -> Result<T, Error> {
        decode_flat("the request", &self.json)
    }

    fn config_name(&self) -> Result<ConfigName, Error> {
        self.fields::<ConfigNameFields>()?.name()
    }

    fn success(&self, fields: impl Serialize) -> Payload {
        let request_id = self.request_id.as_str();
        Payload::new(
            self.response_type,
            &CallResponse { result_code: 200, error_code: 0, success: true, request_id, fields },
        )
    }

    /// Clients treat an `ErrorResponse` as a reason to retry, and the call's own response type as final.
    fn failure(&self, error: &Error) -> Payload {
        let (error_code, response_type) = match error {
            Error::NotFound(_) if self.response_type == "ConfigQueryResponse" => (300, self.response_type),
            Error::Denied(_) => (403, self.response_type),
            Error::Conflict(_) => (500, self.response_type),
            Error::NoStream => (301, "ErrorResponse"),
            Error::Unsupported(_) => (302, "ErrorResponse"),
            Error::Invalid(_) => (400, "ErrorResponse"),
            Error::NotFound(_) | Error::Failed(_) => (500, "ErrorResponse"),
        };

        let request_id = self.request_id.as_str();
        let mut fields = json!({"message": error.to_string()});
        if response_type == "ServiceListResponse" {
            // The Python client cannot decode the response without these.
            fields["count"] = json!(0);
            fields["serviceNames"] = json!([]);
        }
        Payload::new(response_type, &CallResponse { result_code: 500, error_code, success: false, request_id, fields })
    }
}
