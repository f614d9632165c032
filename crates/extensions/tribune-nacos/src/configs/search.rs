//! Searches for configurations. There is no index: a search reads all keys with the prefix that its names allow.

use tribune_api::kv::KvPair;
use tribune_core::acl::{Access, Resource, TokenSecret};
use tribune_core::federation::matches_cased_pattern;

use super::{StoredConfig, read_tree};
use crate::agent_api::AgentApi;
use crate::error::Error;
use crate::names::{ConfigName, DEFAULT_NAMESPACE, check_name, or_default};

/// The conditions of a search. An empty one matches everything, except that an empty tenant is the default one.
pub(crate) struct ConfigSearch<'a> {
    /// Whether `*` in the three names stands for any text.
    pub(crate) has_patterns: bool,
    pub(crate) tenant: &'a str,
    pub(crate) group: &'a str,
    pub(crate) data_id: &'a str,
    pub(crate) app_name: &'a str,
    /// Comma-separated alternatives.
    pub(crate) tags: &'a str,
    /// Comma-separated alternatives.
    pub(crate) types: &'a str,
    /// A pattern for the whole content.
    pub(crate) content: &'a str,
}

impl ConfigSearch<'_> {
    /// Returns the matches that the token may read, oldest first, so that a new one does not shift the pages.
    pub(crate) async fn run(
        &self,
        api: &AgentApi,
        token: Option<&TokenSecret>,
    ) -> Result<Vec<(ConfigName, StoredConfig)>, Error> {
        for condition in [self.tenant, self.group, self.data_id, self.tags, self.types, self.content] {
            check_name("a search condition", condition)?;
        }
        let prefix = self.key_prefix();
        let tree = read_tree(api, &prefix, token).await?;
        if tree.is_empty() {
            api.authorize(token).await?.require(Resource::Key, &prefix, Access::Read)?;
        }

        let mut found = Vec::new();
        for pair in &tree {
            let Some(name) = self.matching_name(pair) else { continue };
            let config = StoredConfig::with_attributes(pair, &tree)?;
            if self.matches(&config) {
                found.push((name, config));
            }
        }
        found.sort_by_key(|(_, config)| config.create_index);
        Ok(found)
    }

    fn names(&self) -> [&str; 3] {
        [or_default(self.tenant, DEFAULT_NAMESPACE), self.group, self.data_id]
    }

    fn key_prefix(&self) -> String {
        let mut prefix = "nacos".to_owned();
        for name in self.names() {
            // A prefix that ends in a dot segment would not be a valid URL path.
            let literal = name.split(['*', '/']).next().filter(|it| !matches!(*it, "." | "..")).unwrap_or_default();
            prefix.extend(["/", literal]);
            if name.is_empty() || literal != name {
                break;
            }
        }
        prefix
    }

    fn matching_name(&self, pair: &KvPair) -> Option<ConfigName> {
        let parts: Vec<&str> = pair.key.split('/').collect();
        let [_, tenant, group, data_id] = parts[..] else { return None };
        let matches = |(wanted, name): (&str, &str)| {
            wanted.is_empty() || wanted == name || (self.has_patterns && matches_cased_pattern(wanted, name))
        };
        if parts.contains(&"") || !self.names().into_iter().zip([tenant, group, data_id]).all(matches) {
            return None;
        }
        ConfigName::new(if self.tenant.is_empty() { "" } else { tenant }, group, data_id).ok()
    }

    fn matches(&self, config: &StoredConfig) -> bool {
        !config.text.is_empty()
            && (self.app_name.is_empty() || self.app_name == config.attributes.app_name)
            && has_any(&config.attributes.config_tags, self.tags)
            && has_any(config.type_name, self.types)
            && (self.content.is_empty() || matches_cased_pattern(self.content, &config.text))
    }
}

/// Returns whether nothing is wanted, or the two comma-separated lists have a common item.
fn has_any(items: &str, wanted: &str) -> bool {
    wanted.is_empty() || items.split(',').any(|item| !item.is_empty() && wanted.split(',').any(|it| it == item))
}
