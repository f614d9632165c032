//! Configurations, each stored as the value of one key. Nacos has no empty configurations, so an empty value counts as
//! missing.

mod search;
mod stored;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use http::{Method, StatusCode};
use serde_json::{Value, json};
use tribune_api::in_process::ApiResponse;
use tribune_api::kv::{KvPair, NACOS_ATTRIBUTES_SUFFIX};
use tribune_api::query_parameters::PercentEncoded;
use tribune_core::Authority;
use tribune_core::acl::{Access, Resource, TokenSecret};

use crate::agent_api::{AgentApi, NacosCaller, decode};
use crate::error::Error;
use crate::names::ConfigName;
use crate::watches::{FollowedSubject, WatchPosition};

pub(crate) use search::ConfigSearch;
pub(crate) use stored::{ConfigAttributes, StoredConfig};

/// Parameters that address a version of a configuration that only some clients get.
const VARIANT_PARAMETERS: [&str; 4] = ["tag", "betaIps", "grayName", "grayRuleExp"];

/// A request to store a configuration.
pub(crate) struct ConfigPublication<'a> {
    content: &'a str,
    /// Unless this is empty, the request fails if there is content with another MD5.
    expected_md5: &'a str,
    type_name: &'a str,
    attributes: ConfigAttributes,
}

impl<'a> ConfigPublication<'a> {
    /// `parameter` returns the request's other parameters by name, or an empty string.
    pub(crate) fn new(
        content: &'a str,
        expected_md5: &'a str,
        parameter: impl Fn(&str) -> &'a str,
    ) -> Result<Self, Error> {
        if content.is_empty() {
            return Err(Error::missing("content"));
        }
        refuse_variants(&parameter)?;
        Ok(Self {
            content,
            expected_md5,
            type_name: parameter("type"),
            attributes: ConfigAttributes::parse(&parameter)?,
        })
    }
}

impl ConfigName {
    /// Returns the content with its type and encryption key, or [`Error::NotFound`].
    pub(crate) async fn get(&self, api: &AgentApi, caller: &NacosCaller) -> Result<StoredConfig, Error> {
        let mut config = decode_config(&api.get_latest(&self.path(), caller.token.as_ref()).await?)?;
        if config.is_encrypted() {
            config = self.details(api, caller).await?;
        }
        if config.text.is_empty() {
            return Err(Error::NotFound(format!("key {} does not exist", self.key())));
        }
        Ok(config)
    }

    /// Returns the content and all attributes from one state.
    pub(crate) async fn details(&self, api: &AgentApi, caller: &NacosCaller) -> Result<StoredConfig, Error> {
        let key = self.key();
        let tree = read_tree(api, &key, caller.token.as_ref()).await?;
        if let Some(pair) = tree.iter().find(|pair| pair.key == key) {
            return StoredConfig::with_attributes(pair, &tree);
        }
        // A tree omits what the token may not read, whereas a read of one key fails.
        api.get(&format!("{}?stale", self.path()), caller.token.as_ref()).await?;
        Ok(StoredConfig::default())
    }

    /// Stores the content, its type and its attributes in one write.
    pub(crate) async fn publish(
        &self,
        api: &AgentApi,
        caller: &NacosCaller,
        publication: ConfigPublication<'_>,
    ) -> Result<(), Error> {
        let ConfigPublication { content, expected_md5, type_name, mut attributes } = publication;
        let current = self.read_for_write(api, caller).await?;
        let is_conditional = !expected_md5.is_empty();
        if is_conditional && !current.text.is_empty() && !current.md5().eq_ignore_ascii_case(expected_md5) {
            return Err(md5_conflict());
        }
        if current.has_attributes() {
            match self.details(api, caller).await {
                // Publishing repairs a configuration whose attributes were lost.
                Err(Error::Conflict(_)) => {}
                earlier => attributes.inherit(earlier?.attributes),
            }
        }

        let flags = attributes.flags(type_name);
        if current.has_attributes() || !attributes.is_empty() {
            let verb = if is_conditional { "cas" } else { "set" };
            let value = STANDARD.encode(content);
            let operation =
                json!({"Verb": verb, "Key": self.key(), "Value": value, "Flags": flags, "Index": current.modify_index});
            return self.write_with_attributes(api, caller, operation, &attributes).await;
        }

        // A transaction has a lower size limit, and needs permission for both keys.
        let condition = if is_conditional { format!("&cas={}", current.modify_index) } else { String::new() };
        let target = format!("{}?flags={flags}{condition}", self.path());
        let is_stored: bool = decode(&api.write(Method::PUT, &target, caller, content.to_owned().into()).await?)?;
        if is_stored { Ok(()) } else { Err(md5_conflict()) }
    }

    pub(crate) async fn remove(&self, api: &AgentApi, caller: &NacosCaller) -> Result<(), Error> {
        if self.read_for_write(api, caller).await?.has_attributes() {
            let operation = json!({"Verb": "delete", "Key": self.key()});
            return self.write_with_attributes(api, caller, operation, &ConfigAttributes::default()).await;
        }
        decode::<bool>(&api.write(Method::DELETE, &self.path(), caller, Bytes::new()).await?).map(drop)
    }

    async fn read_for_write(&self, api: &AgentApi, caller: &NacosCaller) -> Result<StoredConfig, Error> {
        decode_config(&api.get(&format!("{}?consistent", self.path()), caller.token.as_ref()).await?)
    }

    /// Applies a KV operation and replaces the attributes in one transaction.
    async fn write_with_attributes(
        &self,
        api: &AgentApi,
        caller: &NacosCaller,
        operation: Value,
        attributes: &ConfigAttributes,
    ) -> Result<(), Error> {
        let key = format!("{}{NACOS_ATTRIBUTES_SUFFIX}", self.key());
        let replacement = if attributes.is_empty() {
            json!({"Verb": "delete", "Key": key})
        } else {
            json!({"Verb": "set", "Key": key, "Value": STANDARD.encode(json!(attributes).to_string())})
        };
        let body = json!([{"KV": operation}, {"KV": replacement}]).to_string();
        decode::<Value>(&api.write(Method::PUT, "/v1/txn", caller, body.into()).await?).map(drop)
    }

    fn key(&self) -> String {
        self.key_parts().join("/")
    }

    fn path(&self) -> String {
        key_path(&self.key())
    }
}

impl FollowedSubject for ConfigName {
    /// The MD5 of the content.
    type Value = String;

    fn check_access(&self, authority: &Authority) -> Result<(), Error> {
        Ok(authority.require(Resource::Key, &self.key(), Access::Read)?)
    }

    async fn read(
        &self,
        api: &AgentApi,
        token: Option<&TokenSecret>,
        after: Option<WatchPosition>,
    ) -> Result<(String, WatchPosition), Error> {
        let response = match after {
            Some(after) => api.get(&format!("{}?stale&index={}", self.path(), after.index), token).await?,
            None => api.get_latest(&self.path(), token).await?,
        };
        let position = WatchPosition { index: response.index().max(1), depends_on_time: false };
        Ok((decode_config(&response)?.md5(), position))
    }

    fn bytes(md5: &String) -> usize {
        md5.len()
    }
}

/// Rejects a request for a variant. Serving, replacing or deleting the main content instead would defeat its purpose.
pub(crate) fn refuse_variants<'a>(parameter: impl Fn(&str) -> &'a str) -> Result<(), Error> {
    match VARIANT_PARAMETERS.into_iter().find(|name| !parameter(name).is_empty()) {
        Some(name) => Err(Error::Invalid(format!("{name} is not supported: a configuration has only one version"))),
        None => Ok(()),
    }
}

fn md5_conflict() -> Error {
    Error::Conflict("casMd5 does not match the configuration; read it again and retry".to_owned())
}

/// Returns the readable keys with a prefix, sorted.
async fn read_tree(api: &AgentApi, prefix: &str, token: Option<&TokenSecret>) -> Result<Vec<KvPair>, Error> {
    decode_pairs(&api.get_latest(&format!("{}?recurse", key_path(prefix)), token).await?)
}

fn key_path(key: &str) -> String {
    let parts: Vec<String> = key.split('/').map(|part| PercentEncoded(part).to_string()).collect();
    format!("/v1/kv/{}", parts.join("/"))
}

fn decode_config(response: &ApiResponse) -> Result<StoredConfig, Error> {
    Ok(decode_pairs(response)?.first().map(StoredConfig::new).unwrap_or_default())
}

fn decode_pairs(response: &ApiResponse) -> Result<Vec<KvPair>, Error> {
    if response.status() == StatusCode::NOT_FOUND { Ok(Vec::new()) } else { decode(response) }
}
