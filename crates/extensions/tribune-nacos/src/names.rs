//! Maps Nacos names to service names and keys. Names are kept as the client spelled them, because clients use the
//! names in a response as cache keys.
//!
//! A catalog name is `[<namespace>--][<group>__]<service>`, where the first `--` ends the namespace and the next `__`
//! the group. A default is omitted unless the rest would then be misread: the service `a--b` is `public--a--b`.

use serde::Serialize;
use tribune_core::nacos_flags::KEY_ROOT;
use tribune_core::reconcile::SERVER_INSTANCE;
use tribune_core::{FoldedName, NAME_BYTES_MAX, ServiceName};

use crate::error::Error;

pub(crate) const DEFAULT_CLUSTER: &str = "DEFAULT";
const DEFAULT_GROUP: &str = "DEFAULT_GROUP";
pub(crate) const DEFAULT_NAMESPACE: &str = "public";

/// What follows a namespace and a group in a catalog name.
const NAMESPACE_END: &str = "--";
const GROUP_END: &str = "__";

/// A group in a namespace.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct ServiceGroup {
    /// The namespace and the group as they appear in catalog names, each with its separator. `None` for a default.
    namespace_prefix: Option<String>,
    group_prefix: Option<String>,
    name: String,
}

/// A service as a Nacos client names it.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct NacosService {
    group: ServiceGroup,
    name: String,
}

/// Where the instances of a service come from. It is the same for all spellings of a name.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) enum ServiceSource {
    Local(FoldedName),
    Remote { service: FoldedName, datacenter: FoldedName },
    PreparedQuery(FoldedName),
}

/// A configuration as a Nacos client names it.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct ConfigName {
    pub(crate) tenant: String,
    pub(crate) group: String,
    pub(crate) data_id: String,
}

impl ServiceGroup {
    pub(crate) fn new(namespace: &str, group: &str) -> Result<Self, Error> {
        check_name("namespace", namespace)?;
        check_name("groupName", group)?;
        let name = or_default(group, DEFAULT_GROUP);
        Ok(Self {
            namespace_prefix: catalog_prefix(namespace, DEFAULT_NAMESPACE, NAMESPACE_END),
            group_prefix: catalog_prefix(group, DEFAULT_GROUP, GROUP_END),
            name: name.to_owned(),
        })
    }

    /// Returns the Nacos name of a catalog service, if it belongs to this group.
    pub(crate) fn member_name<'a>(&self, service: &'a str) -> Option<&'a str> {
        let grouped = service.split_once(NAMESPACE_END).map_or(service, |(_, rest)| rest);
        let name = grouped.split_once(GROUP_END).map_or(grouped, |(_, rest)| rest);
        (!name.is_empty() && FoldedName::new(&self.catalog_name(name)) == FoldedName::new(service)).then_some(name)
    }

    fn catalog_name(&self, service: &str) -> String {
        let grouped = match &self.group_prefix {
            Some(prefix) => format!("{prefix}{service}"),
            None if service.contains(GROUP_END) => format!("{DEFAULT_GROUP}{GROUP_END}{service}"),
            None => service.to_owned(),
        };
        match &self.namespace_prefix {
            Some(prefix) => format!("{prefix}{grouped}"),
            None if grouped.contains(NAMESPACE_END) || grouped.eq_ignore_ascii_case(SERVER_INSTANCE) => {
                format!("{DEFAULT_NAMESPACE}{NAMESPACE_END}{grouped}")
            }
            None => grouped,
        }
    }
}

impl NacosService {
    /// `service` is a plain name, or `<group>@@<service>`, which overrides `group`.
    pub(crate) fn new(namespace: &str, group: &str, service: &str) -> Result<Self, Error> {
        let (group, name) = service.split_once("@@").unwrap_or((group, service));
        if name.is_empty() {
            return Err(Error::missing("serviceName"));
        }
        let service = Self { group: ServiceGroup::new(namespace, group)?, name: name.to_owned() };
        ServiceName::new(service.in_catalog(name))?;
        Ok(service)
    }

    pub(crate) fn group(&self) -> &str {
        &self.group.name
    }

    /// Returns `<group>@@<service>`.
    pub(crate) fn grouped_name(&self) -> String {
        format!("{}@@{}", self.group.name, self.name)
    }

    pub(crate) fn source(&self) -> ServiceSource {
        let labels: Vec<&str> = self.name.rsplitn(4, '.').collect();
        match labels[..] {
            ["consul", datacenter, "service", service] if !datacenter.is_empty() && !service.is_empty() => {
                ServiceSource::Remote {
                    service: FoldedName::new(&self.in_catalog(service)),
                    datacenter: FoldedName::new(datacenter),
                }
            }
            _ => match self.name.strip_suffix(".query.consul").filter(|query| !query.is_empty()) {
                Some(query) => ServiceSource::PreparedQuery(FoldedName::new(query)),
                None => ServiceSource::Local(FoldedName::new(&self.in_catalog(&self.name))),
            },
        }
    }

    /// Returns the catalog name under which instances are registered.
    pub(crate) fn writable_name(&self) -> Result<ServiceName, Error> {
        match self.source() {
            ServiceSource::Local(_) => Ok(ServiceName::new(self.in_catalog(&self.name))?),
            _ => Err(Error::Invalid(format!("{} is read-only: it names another datacenter or a query", self.name))),
        }
    }

    fn in_catalog(&self, name: &str) -> String {
        self.group.catalog_name(name)
    }
}

impl ConfigName {
    pub(crate) fn new(tenant: &str, group: &str, data_id: &str) -> Result<Self, Error> {
        if data_id.is_empty() {
            return Err(Error::missing("dataId"));
        }
        for (field, text) in [("tenant", tenant), ("group", group), ("dataId", data_id)] {
            check_name(field, text)?;
            if text.contains('/') || matches!(text, "." | "..") {
                return Err(Error::Invalid(format!("{field} must not contain a slash, or be . or ..")));
            }
        }
        Ok(Self { tenant: tenant.to_owned(), group: group.to_owned(), data_id: data_id.to_owned() })
    }

    /// Returns the parts of the key that holds the content.
    pub(crate) fn key_parts(&self) -> [&str; 4] {
        [KEY_ROOT, or_default(&self.tenant, DEFAULT_NAMESPACE), or_default(&self.group, DEFAULT_GROUP), &self.data_id]
    }
}

/// Returns a namespace or group followed by its separator `end`, or `None` for the default. If a separator would appear
/// earlier, its character is percent-encoded throughout.
fn catalog_prefix(part: &str, default: &str, end: &str) -> Option<String> {
    if part.is_empty() || part.eq_ignore_ascii_case(default) {
        return None;
    }
    let mark = &end[..1];
    let mut escaped = part.replace('%', "%25");
    if part.contains(end) || part.ends_with(mark) {
        escaped = escaped.replace(mark, percent_encoding::percent_encode_byte(mark.as_bytes()[0]));
    }
    Some(escaped + end)
}

pub(crate) fn or_default<'a>(text: &'a str, default: &'a str) -> &'a str {
    if text.is_empty() { default } else { text }
}

/// Rejects a name that is too long or has control characters.
pub(crate) fn check_name(field: &str, text: &str) -> Result<(), Error> {
    if text.len() > NAME_BYTES_MAX || text.contains(char::is_control) {
        return Err(Error::Invalid(format!(
            "{field} must have at most {NAME_BYTES_MAX} bytes and no control characters"
        )));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn services_map_to_catalog_names() {
        let local = |name: &str| ServiceSource::Local(FoldedName::new(name));
        let remote = ServiceSource::Remote { service: FoldedName::new("dev--a.b"), datacenter: FoldedName::new("dc2") };
        for (namespace, group, service, expected) in [
            ("", "", "web", local("web")),
            ("public", "default_GROUP", "Web", local("web")),
            ("", "pay", "web", local("pay__web")),
            ("dev", "", "web", local("dev--web")),
            ("dev", "other", "pay@@web", local("dev--pay__web")),
            ("", "", "a--b", local("public--a--b")),
            ("", "", "a__b", local("DEFAULT_GROUP__a__b")),
            ("", "", "consul", local("public--consul")),
            ("a--b", "c_", "d", local("a%2D%2Db--c%5F__d")),
            ("", "", "providers:a.b.C::", local("providers:a.b.C::")),
            ("dev", "", "a.b.service.dc2.consul", remote),
            ("dev", "pay", "near.query.consul", ServiceSource::PreparedQuery(FoldedName::new("near"))),
        ] {
            assert_eq!(NacosService::new(namespace, group, service).unwrap().source(), expected);
        }

        for service in ["", "pay@@", "a\nb", &"x".repeat(513)] {
            assert!(NacosService::new("", "", service).is_err(), "{service:?}");
        }
        assert!(NacosService::new("", "", "web.service.dc2.consul").unwrap().writable_name().is_err());
    }

    #[test]
    fn every_name_is_listed_as_registered_and_collides_with_no_other() {
        let parts =
            ["", "a", "-", "_", "a-", "a_", "-a", "_a", "a--a", "a__a", "a%2D", "public--a", "DEFAULT_GROUP__a"];
        let mut seen = std::collections::BTreeSet::new();
        for (namespace, group) in parts.into_iter().flat_map(|namespace| parts.map(|group| (namespace, group))) {
            let group = ServiceGroup::new(namespace, group).unwrap();
            for service in &parts[1..] {
                let name = group.catalog_name(service);
                assert_eq!(group.member_name(&name), Some(*service), "{name}");
                assert!(seen.insert(FoldedName::new(&name)), "{name}");
            }
        }
    }

    #[test]
    fn a_group_lists_only_its_own_services() {
        let catalog = ["consul", "web", "pay__api", "DEV--db", "dev--", "dev--pay__cart", "é"];
        let list = |namespace, group| {
            let group = ServiceGroup::new(namespace, group).unwrap();
            catalog.iter().filter_map(|name| group.member_name(name)).collect::<Vec<_>>()
        };
        assert_eq!(list("", ""), ["web", "é"]);
        assert_eq!(list("", "pay"), ["api"]);
        assert_eq!(list("dev", ""), ["db"]);
        assert_eq!(list("dev", "pay"), ["cart"]);
    }

    #[test]
    fn a_configuration_cannot_name_another_key() {
        assert_eq!(ConfigName::new("", "", "a").unwrap().key_parts().join("/"), "nacos/public/DEFAULT_GROUP/a");
        for (tenant, group, data_id) in [("a/b", "g", "d"), ("..", "g", "d"), ("t", ".", "d"), ("t", "g", "")] {
            assert!(ConfigName::new(tenant, group, data_id).is_err());
        }
    }
}
