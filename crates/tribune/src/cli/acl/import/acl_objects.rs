//! All policies, roles and tokens of a datacenter.

use anyhow::bail;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use tribune_client::acl::{self, AclEntry, PolicyEntry, RoleEntry, TokenEntry};
use tribune_client::{Client, Error};

use crate::cli::output::{error_text, request_failed};

/// Maximum number of concurrent reads. Each object is read separately, because lists omit rules and, on older servers,
/// secrets.
const REQUESTS_MAX: usize = 16;

/// The placeholder for a secret in responses to callers without acl:write.
const REDACTED: &str = "<hidden>";

#[derive(Debug, Default)]
pub(super) struct AclObjects {
    pub(super) policies: Vec<PolicyEntry>,
    pub(super) roles: Vec<RoleEntry>,
    pub(super) tokens: Vec<TokenEntry>,
    /// Number of auth methods, which are not imported.
    pub(super) auth_methods: usize,
}

impl AclObjects {
    pub(super) async fn read(client: &Client) -> anyhow::Result<Self> {
        let policies = read_whole(client, list(client).await?).await?;
        let tokens: Vec<TokenEntry> = read_whole(client, list(client).await?).await?;
        if tokens.iter().any(|token| token.secret_id.as_deref().is_none_or(|secret| secret == REDACTED)) {
            bail!("the token cannot read secrets: acl:write is required");
        }
        let auth_methods = list::<acl::AuthMethodEntry>(client).await?.len();
        Ok(Self { policies, roles: list(client).await?, tokens, auth_methods })
    }
}

async fn list<T: AclEntry>(client: &Client) -> anyhow::Result<Vec<T>> {
    match client.query(&acl::list()).await {
        Ok(answer) => Ok(answer.require_fresh()?),
        Err(error) => Err(request_failed(&format!("Failed to retrieve the {}", T::LIST_PATH), &error)),
    }
}

/// Reads each listed object in full. Skips objects that were deleted in the meantime.
async fn read_whole<T: AclEntry>(client: &Client, listed: Vec<T>) -> anyhow::Result<Vec<T>> {
    let read = async |object: T| match client.query(&acl::read::<T>(object.key())).await {
        Ok(answer) => Ok(Some(answer.value)),
        Err(Error::Refused { message, .. }) if message.contains("ACL not found") => Ok(None),
        Err(error) => bail!("Error reading {} {:?}: {}", T::PATH, object.key(), error_text(&error)),
    };
    stream::iter(listed).map(read).buffered(REQUESTS_MAX).try_filter_map(async |found| Ok(found)).try_collect().await
}
