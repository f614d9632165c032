//! The fields of requests, in groups that are decoded separately. `null` counts as absent, and unknown fields are
//! ignored.

use std::collections::HashMap;

use serde::Deserialize;
use serde_json::value::RawValue;
use tribune_api::decode::or_default;

use crate::configs::refuse_variants;
use crate::error::Error;
use crate::instance::NacosInstance;
use crate::json::decode_bounded;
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
    pub(super) selector: Option<String>,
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
    tag: Option<String>,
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
    /// Decoded separately, so that the commas in the content do not count as values.
    addition_map: Option<Box<RawValue>>,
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
        refuse_variants(|name| if name == "tag" { text(&self.tag) } else { "" })?;
        ConfigName::new(text(&self.tenant), text(&self.group), text(&self.data_id))
    }
}

impl PublishFields {
    /// Returns the type and the other optional parameters.
    pub(super) fn parameters(&self) -> Result<HashMap<String, Option<String>>, Error> {
        decode_bounded("additionMap", self.addition_map.as_deref().map_or("{}", RawValue::get).as_bytes())
    }
}

pub(super) fn text(field: &Option<String>) -> &str {
    field.as_deref().unwrap_or_default()
}
