//! The annotations of a Service, which are those of Consul's sync.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::Service;
use kube::ResourceExt as _;
use tribune_core::parse_bool;

use super::arguments::RegistrationRules;
use super::mirrored_service::is_mirrored;

const PREFIX: &str = "consul.hashicorp.com/service-";

/// How a Service is registered.
pub(super) struct ServiceOptions<'a> {
    pub(super) name: String,
    /// The name or number of the default port.
    pub(super) port: Option<&'a str>,
    pub(super) tags: Vec<String>,
    pub(super) meta: BTreeMap<String, String>,
    pub(super) weight: u16,
}

/// Returns whether a Service should be registered. An invalid `service-sync` is reported by [`ServiceOptions::read`].
pub(super) fn is_selected(service: &Service, rules: &RegistrationRules) -> bool {
    let namespace = service.namespace().unwrap_or_default();
    let lists = |names: &[String]| names.iter().any(|name| name == "*" || *name == namespace);
    let is_enabled = annotation(service, "sync").map_or(rules.default_sync, |text| parse_bool(text) != Some(false));
    is_enabled && lists(&rules.allow_namespace) && !lists(&rules.deny_namespace) && !is_mirrored(&service.metadata)
}

impl<'a> ServiceOptions<'a> {
    pub(super) fn read(service: &'a Service, rules: &RegistrationRules) -> Result<Self, String> {
        if let Some(text) = annotation(service, "sync").filter(|text| parse_bool(text).is_none()) {
            return Err(format!("{PREFIX}sync must be true or false, not {text:?}"));
        }

        let weight = annotation(service, "weight").map_or(Some(1), |text| text.parse().ok().filter(|it| *it > 0));
        let weight = weight.ok_or_else(|| format!("{PREFIX}weight must be a number between 1 and 65535"))?;
        let suffix = service.namespace().filter(|_| rules.namespace_suffix).map(|namespace| format!("-{namespace}"));
        let default_name = || format!("{}{}{}", rules.prefix, service.name_any(), suffix.unwrap_or_default());
        let tags = [rules.tag.clone()].into_iter().chain(split_tags(annotation(service, "tags").unwrap_or_default()));
        let meta = service.annotations().iter().filter_map(|(key, value)| {
            Some((key.strip_prefix(PREFIX)?.strip_prefix("meta-")?.to_owned(), value.clone()))
        });
        Ok(Self {
            name: annotation(service, "name").map_or_else(default_name, str::to_owned),
            port: annotation(service, "port"),
            tags: tags.filter(|tag| !tag.is_empty()).collect(),
            meta: meta.collect(),
            weight,
        })
    }
}

fn annotation<'a>(service: &'a Service, name: &str) -> Option<&'a str> {
    service.annotations().get(&format!("{PREFIX}{name}")).map(|text| text.trim()).filter(|text| !text.is_empty())
}

/// Splits at the commas that no backslash escapes.
fn split_tags(text: &str) -> Vec<String> {
    let mut tags: Vec<String> = Vec::new();
    for part in text.split(',') {
        match tags.last_mut() {
            Some(last) if last.ends_with('\\') => {
                last.pop();
                *last += &format!(",{part}");
            }
            _ => tags.push(part.to_owned()),
        }
    }
    tags.iter().map(|tag| tag.trim().to_owned()).collect()
}
