//! Configurations, each stored as the value of one key. Nacos has no empty configurations, so an empty value counts as
//! missing.

use http::{Method, StatusCode};
use md5::{Digest, Md5};
use tribune_api::in_process::ApiResponse;
use tribune_api::kv::KvPair;
use tribune_api::query_parameters::PercentEncoded;
use tribune_core::Authority;
use tribune_core::acl::{Access, Resource, TokenSecret};

use crate::agent_api::{AgentApi, NacosCaller, decode};
use crate::error::Error;
use crate::names::ConfigName;
use crate::watches::{FollowedSubject, WatchPosition};

/// The content of a configuration, which is empty if it does not exist.
#[derive(Debug, Default)]
pub(crate) struct StoredContent {
    pub(crate) text: String,
    /// The key's `ModifyIndex`, or 0 if there is no key.
    modify_index: u64,
}

impl StoredContent {
    fn from_response(response: &ApiResponse) -> Result<Self, Error> {
        let pair =
            if response.status() == StatusCode::NOT_FOUND { None } else { decode::<Vec<KvPair>>(response)?.pop() };
        let read =
            |pair: KvPair| Self { text: String::from_utf8_lossy(&pair.value).into(), modify_index: pair.modify_index };
        Ok(pair.map(read).unwrap_or_default())
    }

    /// Returns the MD5 that clients compare, in lowercase hex, or an empty string if there is no content.
    pub(crate) fn md5(&self) -> String {
        if self.text.is_empty() { String::new() } else { format!("{:x}", Md5::digest(&self.text)) }
    }
}

impl ConfigName {
    /// Returns the content, or [`Error::NotFound`].
    pub(crate) async fn get(&self, api: &AgentApi, caller: &NacosCaller) -> Result<StoredContent, Error> {
        let content = StoredContent::from_response(&api.get_latest(&self.path(), caller.token.as_ref()).await?)?;
        if content.text.is_empty() {
            return Err(Error::NotFound(format!("key {} does not exist", self.key_parts().join("/"))));
        }
        Ok(content)
    }

    /// Stores the content. Unless `expected_md5` is empty, fails if there is content with another MD5.
    pub(crate) async fn publish(
        &self,
        api: &AgentApi,
        caller: &NacosCaller,
        content: String,
        expected_md5: &str,
    ) -> Result<(), Error> {
        if content.is_empty() {
            return Err(Error::missing("content"));
        }

        let conflict = || Error::Failed("casMd5 does not match the configuration; read it again and retry".to_owned());
        let mut target = self.path();
        if !expected_md5.is_empty() {
            let response = api.get(&format!("{target}?consistent"), caller.token.as_ref()).await?;
            let current = StoredContent::from_response(&response)?;
            if !current.text.is_empty() && !current.md5().eq_ignore_ascii_case(expected_md5) {
                return Err(conflict());
            }
            target = format!("{target}?cas={}", current.modify_index);
        }

        let is_stored: bool = decode(&api.write(Method::PUT, &target, caller, content.into()).await?)?;
        if is_stored { Ok(()) } else { Err(conflict()) }
    }

    pub(crate) async fn remove(&self, api: &AgentApi, caller: &NacosCaller) -> Result<(), Error> {
        decode::<bool>(&api.write(Method::DELETE, &self.path(), caller, bytes::Bytes::new()).await?).map(drop)
    }

    fn path(&self) -> String {
        format!("/v1/kv/{}", self.key_parts().map(|part| PercentEncoded(part).to_string()).join("/"))
    }
}

impl FollowedSubject for ConfigName {
    /// The MD5 of the content.
    type Value = String;

    fn check_access(&self, authority: &Authority) -> Result<(), Error> {
        Ok(authority.require(Resource::Key, &self.key_parts().join("/"), Access::Read)?)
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
        Ok((StoredContent::from_response(&response)?.md5(), position))
    }

    fn bytes(md5: &String) -> usize {
        md5.len()
    }
}
