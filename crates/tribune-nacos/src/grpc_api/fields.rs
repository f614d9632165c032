//! The fields of requests, in groups that are decoded separately. `null` counts as absent, and unknown fields are
//! ignored.

use serde::Deserialize;
use tribune_api::decode::or_default;

use crate::error::Error;
use crate::instance::NacosInstance;
use crate::names::{ConfigName, NacosService};

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct CommonFields {
    pub(super) request_id: Option<String>,
}

/// Names a service, and in reads a part of it or a page of services.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct ServiceFields {
    #[serde(default, deserialize_with = "or_default")]
    pub(super) namespace: String,
    #[serde(default, deserialize_with = "or_default")]
    pub(super) group_name: String,
    #[serde(default, deserialize_with = "or_default")]
    pub(super) service_name: String,
    pub(super) subscribe: Option<bool>,
    /// Subscriptions use this name, and queries use `cluster`.
    pub(super) clusters: Option<String>,
    pub(super) cluster: Option<String>,
    pub(super) healthy_only: Option<bool>,
    pub(super) page_no: Option<u32>,
    pub(super) page_size: Option<u32>,
}

#[derive(Deserialize)]
pub(super) struct InstanceFields {
    #[serde(rename = "type", default, deserialize_with = "or_default")]
    pub(super) operation: String,
    pub(super) instance: Option<NacosInstance>,
    pub(super) instances: Option<Vec<NacosInstance>>,
}

/// Names a configuration, and in a listen request the client's version of it.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct ConfigNameFields {
    tenant: Option<String>,
    group: Option<String>,
    data_id: Option<String>,
    #[serde(default, deserialize_with = "or_default")]
    pub(super) md5: String,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct PublishFields {
    #[serde(default, deserialize_with = "or_default")]
    pub(super) content: String,
    #[serde(default, deserialize_with = "or_default")]
    pub(super) cas_md5: String,
    addition_map: Option<PublishOptions>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct PublishOptions {
    tag: Option<String>,
    beta_ips: Option<String>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct ListenFields {
    pub(super) listen: Option<bool>,
    #[serde(default, deserialize_with = "or_default")]
    pub(super) config_listen_contexts: Vec<ConfigNameFields>,
}

impl ServiceFields {
    pub(super) fn service(&self) -> Result<NacosService, Error> {
        NacosService::new(&self.namespace, &self.group_name, &self.service_name)
    }
}

impl ConfigNameFields {
    pub(super) fn name(&self) -> Result<ConfigName, Error> {
        ConfigName::new(text(&self.tenant), text(&self.group), text(&self.data_id))
    }
}

impl PublishFields {
    /// Returns whether the content is meant for some clients only.
    pub(super) fn is_variant(&self) -> bool {
        self.addition_map.as_ref().is_some_and(|it| !text(&it.tag).is_empty() || !text(&it.beta_ips).is_empty())
    }
}

pub(super) fn text(field: &Option<String>) -> &str {
    field.as_deref().unwrap_or_default()
}
