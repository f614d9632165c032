//! The `federation` block: which datacenters a server links with and caches.

use std::time::Duration;

use tribune_core::DatacenterName;

use super::naming;
use crate::config::Config;

/// Long enough for an outage that lasts overnight.
const MAX_STALE: Duration = Duration::from_secs(24 * 3600);

/// Stands for all trusted datacenters in `replicate_from`.
const ALL_TRUSTED: &str = "*";

const VIA: &str = "federation.via";
const REPLICATE_FROM: &str = "federation.replicate_from";
const MAX_STALE_KEY: &str = "federation.max_stale";

/// A server's relations with other datacenters.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WanSettings {
    /// The only datacenters to connect to. Empty means all.
    pub via: Vec<DatacenterName>,
    /// The datacenters whose services are cached whether they are queried or not.
    pub replicate_from: Vec<DatacenterName>,
    /// Whether those include all trusted datacenters.
    pub replicates_trusted: bool,
    /// Whether the other datacenters are cached service by service, because the operator has left them out.
    pub caches_only_used: bool,
    /// Maximum age of cached services. Zero disables the cache.
    pub max_stale: Duration,
    /// Whether `primary_datacenter` is set.
    pub has_configured_primary: bool,
}

impl WanSettings {
    /// Returns the datacenters that these settings name, each with its key.
    pub(crate) fn written_names(&self) -> Vec<(&'static str, DatacenterName)> {
        let relays = self.via.iter().map(|name| (VIA, name.clone()));
        // The relays are also the default of the other list.
        let cached = self.replicate_from.iter().filter(|name| !self.via.contains(name));
        relays.chain(cached.map(|name| (REPLICATE_FROM, name.clone()))).collect()
    }
}

pub(super) fn resolve_federation(config: &mut Config, own: &DatacenterName, is_server: bool) -> WanSettings {
    let description = "the only datacenters that this server connects to; they relay to the others. Empty means all";
    let texts = config.get(VIA, Vec::<String>::new(), description);
    // A hub may share the file of its spokes.
    let is_spoke = !texts.is_empty() && !texts.iter().any(|text| text.eq_ignore_ascii_case(own.as_str()));
    let via = parse_datacenters(config, VIA, own, texts);
    let description =
        "datacenters that are cached before their first use; by default those in `via`, or else `*`: all trusted ones";
    let mut texts = config.get(REPLICATE_FROM, Vec::<String>::new(), description);
    let is_default = !config.is_written(REPLICATE_FROM);
    let replicates_trusted = if is_default { !is_spoke } else { texts.iter().any(|text| text == ALL_TRUSTED) };
    texts.retain(|text| text != ALL_TRUSTED);
    let mut replicate_from = parse_datacenters(config, REPLICATE_FROM, own, texts);
    let description = "maximum age of the cached services of an unreachable datacenter; 0s disables the cache";
    let max_stale = config.get(MAX_STALE_KEY, MAX_STALE, description);
    if max_stale.is_zero() && !replicate_from.is_empty() {
        config.warn(REPLICATE_FROM, "has no effect, because federation.max_stale = \"0s\" disables the cache");
    }
    if is_default && is_spoke {
        // If all spokes followed each other, the work of a hub would grow with the square of their number.
        replicate_from.clone_from(&via);
    }

    for key in [VIA, REPLICATE_FROM, MAX_STALE_KEY] {
        if !is_server && config.is_written(key) {
            config.warn(key, "has no effect on a client agent: set it on the servers");
        }
    }
    let has_configured_primary = config.peek::<String>("primary_datacenter").is_some();
    let caches_only_used = !is_default && !replicates_trusted;
    WanSettings { via, replicate_from, replicates_trusted, caches_only_used, max_stale, has_configured_primary }
}

/// Ignores the local datacenter, so that all datacenters can share one file.
fn parse_datacenters(config: &mut Config, key: &str, own: &DatacenterName, texts: Vec<String>) -> Vec<DatacenterName> {
    let mut names = Vec::new();
    for text in texts {
        match naming::parse_datacenter(&text) {
            Ok(name) if name == *own || names.contains(&name) => {}
            Ok(name) => names.push(name),
            Err(reason) => config.refuse(key, &reason),
        }
    }
    names
}

#[cfg(test)]
mod tests {
    use crate::config::settings::Settings;
    use crate::config::{ConfigError, ConfigSource, ConfigSources};

    fn read(text: &str) -> Result<Settings, ConfigError> {
        let files = vec![ConfigSource::Fragment(text.to_owned())];
        Settings::read(&ConfigSources { files, is_dev: true, ..ConfigSources::default() }).map(|read| read.0)
    }

    #[test]
    fn names_are_normalized_and_checked() {
        let settings = read(r#"federation { via = ["Hub", "hub", "dc1"] }"#).unwrap();
        assert_eq!(settings.federation.via, [tribune_core::DatacenterName::new("hub").unwrap()]);
        assert!(!settings.federation.has_configured_primary);
        assert!(read(r#"acl_datacenter = "dc1""#).unwrap().federation.has_configured_primary);
        for text in [r#"federation { via = ["a*"] }"#, r#"datacenter = "_all""#] {
            assert!(read(text).is_err(), "{text}");
        }
    }

    #[test]
    fn a_configured_restriction_is_refused_with_the_command() {
        let error = read(r#"federation { restricted = ["a"] }"#).unwrap_err().to_string();
        assert!(error.contains("tribune federation restrict"), "{error}");
    }

    #[test]
    fn trusted_datacenters_are_replicated_unless_the_list_omits_the_wildcard() {
        assert!(read("").unwrap().federation.replicates_trusted);
        for (list, expected) in [("[]", (false, 0)), (r#"["hub"]"#, (false, 1)), (r#"["*", "shop"]"#, (true, 1))] {
            let settings = read(&format!("federation {{ replicate_from = {list} }}")).unwrap().federation;
            assert_eq!((settings.replicates_trusted, settings.replicate_from.len()), expected, "{list}");
        }
    }

    #[test]
    fn a_spoke_replicates_only_its_hubs_by_default() {
        for (block, expected) in [
            (r#"via = ["hub"]"#, (false, 1)),
            (r#"via = ["hub", "DC1"]"#, (true, 0)),
            ("via = [\"hub\"]\nreplicate_from = []", (false, 0)),
            ("via = [\"hub\"]\nreplicate_from = [\"*\"]", (true, 0)),
        ] {
            let settings = read(&format!("federation {{\n{block}\n}}")).unwrap().federation;
            assert_eq!((settings.replicates_trusted, settings.replicate_from.len()), expected, "{block}");
        }
    }
}
