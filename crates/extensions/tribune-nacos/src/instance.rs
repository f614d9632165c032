//! An instance as a client sends it, and its registration in the catalog.

use std::collections::BTreeMap;
use std::net::Ipv6Addr;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tribune_core::ephemeral::{ENABLED_KEY, EPHEMERAL_KEY, INSTANCE_CHECK_PREFIX, OPERATOR_KEY, is_ephemeral};
use tribune_core::instance_rank::{PRIORITY_KEY, parse_priority};
use tribune_core::weight_scale::EXACT_WEIGHT_KEY;
use tribune_core::{
    CheckDefinition, CheckId, CheckSpec, HealthStatus, InstanceId, ServiceInstance, ServiceName, ServiceWeights,
};

use crate::error::Error;
use crate::names::{DEFAULT_CLUSTER, check_name, or_default};
use crate::operator::OperatorValues;

/// The metadata keys that hold an instance's other fields. Clients can neither set nor see them.
pub(crate) const RESERVED_PREFIX: &str = "nacos-";
pub(crate) const CLUSTER_KEY: &str = "nacos-cluster";
/// The application's own `instanceId`, if it has one.
pub(crate) const INSTANCE_ID_KEY: &str = "nacos-instance-id";
/// The address as it was registered, if that had brackets.
pub(crate) const IP_KEY: &str = "nacos-ip";
/// The entries of the application's metadata that an operator has overridden, as JSON.
const OVERRIDDEN_KEY: &str = "nacos-overridden";

/// The metadata key with which an application asks for another format of `instanceId`.
const ID_GENERATOR_KEY: &str = "preserved.instance.id.generator";

/// The ID prefix of the check that excludes a disabled instance from DNS.
pub(crate) const DISABLED_CHECK_PREFIX: &str = "nacos-disabled:";

/// Maximum weight, as in Nacos.
pub(crate) const WEIGHT_MAX: f64 = 10_000.0;

/// Maximum total size of the keys and values in an instance's metadata, and maximum number of keys.
const METADATA_BYTES_MAX: usize = 64 * 1024;
const METADATA_KEYS_MAX: usize = 4096;

/// Interval and timeout of a persistent instance's TCP check.
const PROBE_INTERVAL: Duration = Duration::from_secs(5);

/// Metadata as a client sends it. An entry without a value counts as absent.
pub(crate) type InstanceMetadata = BTreeMap<String, Option<String>>;

/// An instance as a client sends it. Absent fields have their default, or their current value in an update.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct NacosInstance {
    pub(crate) instance_id: Option<String>,
    pub(crate) ip: Option<String>,
    pub(crate) port: Option<u16>,
    pub(crate) cluster_name: Option<String>,
    pub(crate) weight: Option<f64>,
    pub(crate) healthy: Option<bool>,
    pub(crate) enabled: Option<bool>,
    pub(crate) ephemeral: Option<bool>,
    pub(crate) metadata: Option<InstanceMetadata>,
}

/// An instance in the catalog's terms.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct InstanceRegistration {
    pub(crate) instance: ServiceInstance,
    pub(crate) checks: Vec<CheckSpec>,
}

impl NacosInstance {
    pub(crate) fn is_ephemeral(&self) -> bool {
        self.ephemeral.unwrap_or(true)
    }

    pub(crate) fn is_healthy(&self) -> bool {
        self.healthy.unwrap_or(true)
    }

    pub(crate) fn is_drained(&self) -> bool {
        self.enabled == Some(false) || self.weight == Some(0.0)
    }

    pub(crate) fn has_default_cluster(&self) -> bool {
        self.cluster() == DEFAULT_CLUSTER
    }

    /// Returns whether the instance has this address and port.
    pub(crate) fn is_at(&self, ip: &str, port: u16) -> bool {
        self.port == Some(port) && self.address().is_ok_and(|(own, _)| own.eq_ignore_ascii_case(without_brackets(ip)))
    }

    /// Fails if `other`, which has the same ID, is another instance. IDs ignore case, and their parts may have hyphens.
    pub(crate) fn check_same_endpoint(&self, other: &ServiceInstance) -> Result<(), Error> {
        if self.is_at(&other.address, other.port) && self.cluster() == Self::endpoint_of(other).cluster() {
            return Ok(());
        }
        Err(Error::Invalid(format!("ID {} belongs to an instance with another address or cluster name", other.id)))
    }

    /// Returns the instance's ID, `<service>-<ip>-<port>-<cluster>`.
    pub(crate) fn id(&self, service: &ServiceName) -> Result<InstanceId, Error> {
        let (ip, port) = self.address()?;
        let cluster = self.cluster();
        if cluster.contains(',') {
            return Err(Error::Invalid("clusterName must not contain a comma".to_owned()));
        }
        Ok(InstanceId::new(format!("{service}-{ip}-{port}-{cluster}"))?)
    }

    /// Returns what a deregistration of this instance removes, given the `claimed` instances of its connection. Clients
    /// name the default cluster if the application names none, so that stands for any unless it matches exactly.
    pub(crate) fn deregistered_ids(
        &self,
        service: &ServiceName,
        claimed: &[InstanceId],
    ) -> Result<Vec<InstanceId>, Error> {
        let id = self.id(service)?;
        let key = id.folded();
        if !self.has_default_cluster() || claimed.iter().any(|it| it.folded() == key) {
            return Ok(vec![id]);
        }
        let prefix = &key.as_str()[..key.as_str().len() - DEFAULT_CLUSTER.len()];
        Ok(claimed.iter().filter(|it| it.folded().as_str().starts_with(prefix)).cloned().collect())
    }

    /// Returns only the fields that identify a registered instance.
    pub(crate) fn endpoint_of(current: &ServiceInstance) -> Self {
        Self {
            ip: Some(current.meta.get(IP_KEY).unwrap_or(&current.address).to_string()),
            port: Some(current.port),
            cluster_name: current.meta.get(CLUSTER_KEY).map(ToString::to_string),
            ..Self::default()
        }
    }

    /// Returns a registered instance with its application's metadata. An operator can change `weight` and `enabled`
    /// again but not unset them, so the application's values of those are not kept.
    pub(crate) fn as_registered(current: &ServiceInstance, operator: &OperatorValues) -> Self {
        let overridden = current.meta.get(OVERRIDDEN_KEY).and_then(|json| serde_json::from_str(json).ok());
        let mut metadata: InstanceMetadata = overridden.unwrap_or_default();
        let is_own = |key: &str| !key.starts_with(RESERVED_PREFIX) && !operator.metadata.contains_key(key);
        let own = current.meta.iter().filter(|(key, _)| is_own(key.as_str()));
        metadata.extend(own.map(|(key, value)| (key.to_string(), Some(value.to_string()))));
        Self {
            instance_id: current.meta.get(INSTANCE_ID_KEY).map(ToString::to_string),
            weight: current.meta.get(EXACT_WEIGHT_KEY).and_then(|text| text.parse().ok()),
            enabled: current.meta.get(ENABLED_KEY).and_then(|text| text.parse().ok()),
            ephemeral: Some(is_ephemeral(current)),
            metadata: Some(metadata),
            ..Self::endpoint_of(current)
        }
    }

    /// Validates the instance and converts it.
    pub(crate) fn to_registration(&self, service: &ServiceName) -> Result<InstanceRegistration, Error> {
        self.to_overridden_registration(service, &OperatorValues::default())
    }

    /// Like [`NacosInstance::to_registration`], with an operator's weight, `enabled` and metadata taking precedence.
    pub(crate) fn to_overridden_registration(
        &self,
        service: &ServiceName,
        operator: &OperatorValues,
    ) -> Result<InstanceRegistration, Error> {
        let id = self.id(service)?;
        let (ip, port) = self.address()?;
        let cluster = self.cluster();
        let weight = operator.weight.or(self.weight).unwrap_or(1.0);
        let enabled = operator.enabled.or(self.enabled).unwrap_or(true);
        if !(0.0..=WEIGHT_MAX).contains(&weight) {
            return Err(Error::Invalid(format!("weight must be between 0 and {WEIGHT_MAX}")));
        }
        check_name("instanceId", self.instance_id.as_deref().unwrap_or_default())?;

        let (overridden, own): (BTreeMap<_, _>, BTreeMap<_, _>) =
            self.checked_metadata()?.into_iter().partition(|(key, _)| operator.metadata.contains_key(*key));
        let fields = [
            (CLUSTER_KEY, Some(cluster.to_owned())),
            (ENABLED_KEY, Some(enabled.to_string())),
            (EPHEMERAL_KEY, Some(self.is_ephemeral().to_string())),
            (EXACT_WEIGHT_KEY, Some(weight.to_string())),
            (INSTANCE_ID_KEY, self.instance_id.clone().filter(|id| !id.is_empty())),
            (IP_KEY, self.ip.clone().filter(|given| given != ip)),
            (OPERATOR_KEY, operator.encode()),
            (OVERRIDDEN_KEY, (!overridden.is_empty()).then(|| serde_json::json!(overridden).to_string())),
        ];
        let meta = own.into_iter().chain(operator.metadata.iter().map(|(key, value)| (key.as_str(), value.as_str())));
        let meta = meta.chain(fields.iter().filter_map(|(key, value)| Some((*key, value.as_deref()?))));
        // DNS and xDS read the fraction from the metadata.
        let whole_weight = (weight.ceil() as u16).max(1);
        let instance = ServiceInstance {
            tags: (cluster != DEFAULT_CLUSTER).then(|| cluster.into()).into_iter().collect(),
            address: ip.into(),
            port,
            meta: meta.map(|(key, value)| (key.into(), value.into())).collect(),
            weights: ServiceWeights { passing: whole_weight, warning: whole_weight },
            ..ServiceInstance::new(id.clone(), service.clone())
        };

        // Built in any case, so that a name that is too long for it is rejected before the instance has to be disabled.
        let disabled = self.disabled_check(&id)?;
        let checks = [Some(self.liveness_check(&id)?), (weight == 0.0 || !enabled).then_some(disabled)];
        Ok(InstanceRegistration { instance, checks: checks.into_iter().flatten().collect() })
    }

    pub(crate) fn address(&self) -> Result<(&str, u16), Error> {
        let ip = self.ip.as_deref().filter(|ip| !ip.is_empty()).ok_or_else(|| Error::missing("ip"))?;
        if !ip.bytes().all(|byte| byte.is_ascii_alphanumeric() || b".:-_%[]".contains(&byte)) {
            return Err(Error::Invalid("ip must be an IP address or a host name".to_owned()));
        }
        Ok((without_brackets(ip), self.port.ok_or_else(|| Error::missing("port"))?))
    }

    pub(crate) fn cluster(&self) -> &str {
        or_default(self.cluster_name.as_deref().unwrap_or_default(), DEFAULT_CLUSTER)
    }

    /// Refuses an invalid priority that a client wants to set. This is not part of the conversion, so that an instance
    /// that got one from an earlier version can still be renewed, drained and deregistered.
    pub(crate) fn check_priority(&self) -> Result<(), Error> {
        if let Some(Some(text)) = self.metadata.as_ref().and_then(|metadata| metadata.get(PRIORITY_KEY)) {
            parse_priority(text).map_err(|error| Error::Invalid(error.to_string()))?;
        }
        Ok(())
    }

    fn checked_metadata(&self) -> Result<Vec<(&str, &str)>, Error> {
        let entries = self.metadata.iter().flatten().filter_map(|(key, value)| Some((key.as_str(), value.as_deref()?)));
        let entries: Vec<_> = entries.collect();
        if entries.iter().any(|(key, _)| key.starts_with(RESERVED_PREFIX)) {
            return Err(Error::Invalid(format!("metadata keys that start with {RESERVED_PREFIX} are reserved")));
        }
        if entries.contains(&(ID_GENERATOR_KEY, "snowflake")) {
            return Err(Error::Invalid(format!(
                "{ID_GENERATOR_KEY}=snowflake is not supported; set instanceId instead"
            )));
        }
        let bytes: usize = entries.iter().map(|(key, value)| key.len() + value.len()).sum();
        if bytes > METADATA_BYTES_MAX || self.metadata.iter().flatten().count() > METADATA_KEYS_MAX {
            let limits = format!("{METADATA_BYTES_MAX} bytes and {METADATA_KEYS_MAX} keys");
            return Err(Error::Invalid(format!("metadata must have at most {limits}")));
        }
        Ok(entries)
    }

    fn liveness_check(&self, id: &InstanceId) -> Result<CheckSpec, Error> {
        let mut check = CheckSpec::new(liveness_check_id(id)?, "Nacos instance", CheckDefinition::default());
        if self.is_healthy() {
            check.status = HealthStatus::Passing;
        }
        if !self.is_ephemeral() {
            let (ip, port) = self.address()?;
            let target = if ip.parse::<Ipv6Addr>().is_ok() { format!("[{ip}]:{port}") } else { format!("{ip}:{port}") };
            check.definition.tcp = target.into();
            check.definition.interval = Some(PROBE_INTERVAL);
            check.definition.timeout = Some(PROBE_INTERVAL);
        }
        Ok(check)
    }

    fn disabled_check(&self, id: &InstanceId) -> Result<CheckSpec, Error> {
        // A saved check needs a definition. A TTL that nobody renews keeps it critical.
        let ttl = (!self.is_ephemeral()).then_some(PROBE_INTERVAL);
        let id = CheckId::new(format!("{DISABLED_CHECK_PREFIX}{id}"))?;
        let check =
            CheckSpec::new(id, "Nacos instance disabled", CheckDefinition { ttl, ..CheckDefinition::default() });
        Ok(CheckSpec { notes: "The instance is disabled or has weight 0.".into(), ..check })
    }
}

/// Returns the ID of the check that says whether an instance is alive.
pub(crate) fn liveness_check_id(id: &InstanceId) -> Result<CheckId, Error> {
    Ok(CheckId::new(format!("{INSTANCE_CHECK_PREFIX}{id}"))?)
}

/// Spring Cloud Alibaba puts IPv6 addresses in brackets.
fn without_brackets(ip: &str) -> &str {
    ip.strip_prefix('[').and_then(|ip| ip.strip_suffix(']')).filter(|ip| !ip.is_empty()).unwrap_or(ip)
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::operator::MetadataEdit;

    fn convert(mut fields: Value) -> Result<InstanceRegistration, Error> {
        for (key, value) in [("ip", json!("10.0.0.9")), ("port", json!(80))] {
            fields.as_object_mut().unwrap().entry(key).or_insert(value);
        }
        serde_json::from_value::<NacosInstance>(fields).unwrap().to_registration(&ServiceName::new("web").unwrap())
    }

    #[test]
    fn fields_become_tags_weights_and_metadata() {
        let fields = json!({"clusterName": "east", "weight": 2.5, "metadata": {"a.b": "c", "none": null}});
        let InstanceRegistration { instance, checks } = convert(fields).unwrap();
        assert_eq!((instance.id.as_str(), &instance.tags[..]), ("web-10.0.0.9-80-east", &["east".into()][..]));
        assert_eq!(instance.weights, ServiceWeights { passing: 3, warning: 3 });
        let meta: Vec<String> = instance.meta.iter().map(|(key, value)| format!("{key}={value}")).collect();
        assert_eq!(
            meta,
            ["a.b=c", "nacos-cluster=east", "nacos-enabled=true", "nacos-ephemeral=true", "nacos-weight=2.5"]
        );
        assert_eq!(checks.iter().map(|it| it.status).collect::<Vec<_>>(), [HealthStatus::Passing]);
    }

    #[test]
    fn an_instance_without_traffic_gets_a_critical_check() {
        for fields in [json!({"weight": 0}), json!({"enabled": false}), json!({"enabled": false, "ephemeral": false})] {
            let check = convert(fields).unwrap().checks.pop().unwrap();
            assert_eq!(
                (check.id.as_str(), check.status),
                ("nacos-disabled:web-10.0.0.9-80-DEFAULT", HealthStatus::Critical)
            );
        }
    }

    #[test]
    fn a_persistent_instance_is_probed() {
        for ip in ["::1", "[::1]"] {
            let checks = convert(json!({"ip": ip, "ephemeral": false})).unwrap().checks;
            assert_eq!(checks[0].definition.tcp, "[::1]:80");
        }
    }

    #[test]
    fn invalid_fields_are_rejected() {
        for fields in [
            json!({"ip": ""}),
            json!({"ip": "a b"}),
            json!({"port": null}),
            json!({"weight": -1}),
            json!({"metadata": {"preserved.instance.id.generator": "snowflake"}}),
            json!({"weight": 10_001}),
            json!({"clusterName": "a,b"}),
            json!({"clusterName": "x".repeat(490)}),
            json!({"metadata": {"nacos-ephemeral": "false"}}),
            json!({"metadata": {"a": "x".repeat(METADATA_BYTES_MAX)}}),
        ] {
            assert!(matches!(convert(fields.clone()), Err(Error::Invalid(_))), "{fields}");
        }
    }

    #[test]
    fn an_invalid_priority_cannot_be_set_but_a_stored_one_does_not_block_updates() {
        let fields = json!({"ip": "10.0.0.9", "port": 80, "metadata": {"tribune-priority": "high"}});
        let invalid: NacosInstance = serde_json::from_value(fields.clone()).unwrap();
        assert!(matches!(invalid.check_priority(), Err(Error::Invalid(_))));
        assert!(convert(fields).is_ok());

        let update = |edit| OperatorValues::default().updated(&invalid, edit);
        assert!(update(MetadataEdit::Add).is_err() && update(MetadataEdit::Replace).is_err());
        assert!(update(MetadataEdit::Remove).is_ok());
    }

    #[test]
    fn the_applications_values_are_recovered_from_an_overridden_registration() {
        let fields = json!({
            "instanceId": "mine", "ip": "[::1]", "port": 80, "clusterName": "east", "weight": 3, "enabled": true,
            "ephemeral": false, "metadata": {"a": "1", "b": "1"},
        });
        let application: NacosInstance = serde_json::from_value(fields).unwrap();
        let operator = OperatorValues::decode(Some(r#"{"revision": 1, "metadata": {"b": "2", "c": "2"}}"#), None);
        let service = ServiceName::new("web").unwrap();
        let current = application.to_overridden_registration(&service, &operator).unwrap().instance;
        assert_eq!(["a", "b", "c"].map(|key| current.meta.get(key).unwrap().as_str()), ["1", "2", "2"]);
        assert_eq!(NacosInstance::as_registered(&current, &operator), application);
    }
}
