//! How a configuration is stored. The value of its key is the plain content, so that all KV tools work with it, and the
//! key's flags hold its type. Any further attributes are JSON in a second key, which counts only while the flags say
//! so. Content that `tribune kv put` has replaced is never served with an earlier encryption key.

use md5::{Digest, Md5};
use serde::{Deserialize, Serialize};
use tribune_api::kv::{KvPair, NACOS_ATTRIBUTES_SUFFIX};
use tribune_core::nacos_flags::{HAS_ATTRIBUTES, IS_ENCRYPTED, TYPE_MASK, own_flags};

use crate::error::Error;
use crate::json::decode_flat;
use crate::names::or_default;

/// The types. Flags hold the position, counted from 1, or 0 for the type that the data ID's extension names.
const TYPES: [&str; 7] = ["text", "properties", "yaml", "json", "xml", "html", "toml"];

/// Maximum length of an encrypted data key. It is sent as a header, and many proxies limit those to 8 KiB in total.
const DATA_KEY_BYTES_MAX: usize = 4096;

/// A configuration. Its text is empty if it does not exist.
#[derive(Debug, Default)]
pub(crate) struct StoredConfig {
    pub(crate) text: String,
    pub(crate) type_name: &'static str,
    /// Empty until [`StoredConfig::with_attributes`] has added them.
    pub(crate) attributes: ConfigAttributes,
    pub(crate) create_index: u64,
    /// 0 if there is no key.
    pub(super) modify_index: u64,
    flags: u64,
}

/// What a publisher can store besides the content and its type, named as in responses.
#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct ConfigAttributes {
    pub(crate) encrypted_data_key: String,
    pub(crate) app_name: String,
    /// Comma-separated.
    pub(crate) config_tags: String,
    create_user: String,
    desc: String,
    r#use: String,
    effect: String,
    schema: String,
}

impl StoredConfig {
    pub(super) fn new(pair: &KvPair) -> Self {
        let flags = own_flags(pair.flags);
        let by_extension = || type_position(pair.key.rsplit('.').next().unwrap_or_default());
        Self {
            text: String::from_utf8_lossy(&pair.value).into(),
            type_name: TYPES[((flags & TYPE_MASK) as usize).checked_sub(1).unwrap_or_else(by_extension)],
            attributes: ConfigAttributes::default(),
            create_index: pair.create_index,
            modify_index: pair.modify_index,
            flags,
        }
    }

    /// Like `new`, with the attributes from `tree`: the sorted result of the read that returned `pair`.
    pub(super) fn with_attributes(pair: &KvPair, tree: &[KvPair]) -> Result<Self, Error> {
        let mut config = Self::new(pair);
        if config.has_attributes() {
            let key = format!("{}{NACOS_ATTRIBUTES_SUFFIX}", pair.key);
            let found = tree.binary_search_by(|it| it.key.cmp(&key)).ok();
            let attributes = found.and_then(|at| decode_flat(&key, &tree[at].value).ok());
            let reason = || format!("key {key} is missing, invalid or not readable with this token");
            config.attributes = attributes.ok_or_else(|| Error::Conflict(reason()))?;
            if !config.is_encrypted() {
                config.attributes.encrypted_data_key.clear();
            }
        }
        Ok(config)
    }

    pub(super) fn has_attributes(&self) -> bool {
        self.flags & HAS_ATTRIBUTES != 0
    }

    pub(super) fn is_encrypted(&self) -> bool {
        self.flags & IS_ENCRYPTED != 0
    }

    /// Returns the MD5 that clients compare, in lowercase hex, or an empty string if there is no content.
    pub(crate) fn md5(&self) -> String {
        if self.text.is_empty() { String::new() } else { hex::encode(Md5::digest(&self.text)) }
    }
}

impl ConfigAttributes {
    /// Reads the parameters of a publication. The API versions spell two of them differently.
    pub(super) fn parse<'a>(parameter: impl Fn(&str) -> &'a str) -> Result<Self, Error> {
        let data_key = parameter("encryptedDataKey");
        if data_key.len() > DATA_KEY_BYTES_MAX || !data_key.bytes().all(|byte| byte.is_ascii_graphic()) {
            return Err(Error::Invalid(format!(
                "encryptedDataKey must have at most {DATA_KEY_BYTES_MAX} visible ASCII characters"
            )));
        }
        Ok(Self {
            encrypted_data_key: data_key.to_owned(),
            app_name: parameter("appName").to_owned(),
            config_tags: or_default(parameter("config_tags"), parameter("configTags")).to_owned(),
            create_user: or_default(parameter("src_user"), parameter("srcUser")).to_owned(),
            desc: parameter("desc").to_owned(),
            r#use: parameter("use").to_owned(),
            effect: parameter("effect").to_owned(),
            schema: parameter("schema").to_owned(),
        })
    }

    /// Keeps the attributes that searches select by, unless the publication has its own.
    pub(super) fn inherit(&mut self, earlier: Self) {
        if self.app_name.is_empty() {
            self.app_name = earlier.app_name;
        }
        if self.config_tags.is_empty() {
            self.config_tags = earlier.config_tags;
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// Returns the flags of a configuration with these attributes.
    pub(super) fn flags(&self, type_name: &str) -> u64 {
        let has_attributes = if self.is_empty() { 0 } else { HAS_ATTRIBUTES };
        let is_encrypted = if self.encrypted_data_key.is_empty() { 0 } else { IS_ENCRYPTED };
        (type_position(type_name) as u64 + 1) | has_attributes | is_encrypted
    }
}

/// As in Nacos, an unknown type is `text`.
fn type_position(name: &str) -> usize {
    let name = if name.eq_ignore_ascii_case("yml") { "yaml" } else { name };
    TYPES.iter().position(|known| known.eq_ignore_ascii_case(name)).unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_type_comes_from_the_flags_or_else_from_the_extension() {
        let published = |name| ConfigAttributes::default().flags(name);
        for (key, flags, expected) in [
            ("g/a.yml", 0, "yaml"),
            ("g.json/a", 0, "text"),
            ("g/a.json", u64::MAX, "json"),
            ("g/a.json", published(""), "text"),
            ("g/a.json", published("TOML"), "toml"),
        ] {
            let pair = KvPair { key: key.to_owned(), flags, ..KvPair::default() };
            assert_eq!(StoredConfig::with_attributes(&pair, &[]).unwrap().type_name, expected, "{key} {flags}");
        }
    }
}
