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
    let lists = |namespaces| is_listed(service, namespaces);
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
        let tags = [rules.tag.clone()].into_iter().chain(split_tags(annotation(service, "tags").unwrap_or_default()));
        let meta = service.annotations().iter().filter_map(|(key, value)| {
            Some((key.strip_prefix(PREFIX)?.strip_prefix("meta-")?.to_owned(), value.clone()))
        });
        Ok(Self {
            name: choose_name(service, rules)?,
            port: annotation(service, "port"),
            tags: tags.filter(|tag| !tag.is_empty()).collect(),
            meta: meta.collect(),
            weight,
        })
    }
}

/// Returns the name in the registry. The sync's token may write every service, so this is all that keeps a namespace
/// from diverting the traffic of another service.
fn choose_name(service: &Service, rules: &RegistrationRules) -> Result<String, String> {
    let namespace = service.namespace().unwrap_or_default();
    let suffix = if rules.namespace_suffix { format!("-{namespace}") } else { String::new() };
    let default = format!("{}{}{suffix}", rules.prefix, service.name_any());
    let Some(name) = annotation(service, "name") else { return Ok(default) };

    // The namespace could get such a name without the annotation too.
    let is_own =
        name == default || rules.namespace_suffix && name.starts_with(&rules.prefix) && name.ends_with(&suffix);
    if is_own || is_listed(service, &rules.service_name_namespace) {
        return Ok(name.to_owned());
    }
    Err(format!(
        "namespace {namespace} may not add instances to another service with {PREFIX}name: list it in the chart's \
         sync.serviceNameNamespaces, or in -service-name-namespace"
    ))
}

fn is_listed(service: &Service, namespaces: &[String]) -> bool {
    let namespace = service.namespace().unwrap_or_default();
    namespaces.iter().any(|listed| listed == "*" || *listed == namespace)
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
