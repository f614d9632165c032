//! The tokens that agents need: one per node, and a shared one for DNS.

use anyhow::bail;
use tribune_api::acl::HIDDEN;
use tribune_client::acl::{self, AclLink, GrantsEntry, NodeIdentityBody, PolicyEntry, TokenEntry};
use tribune_client::agent::AgentTokenKind;
use tribune_client::{Client, Error};

use super::replication::wait_for_token;
use crate::cli::acl::object::ANONYMOUS_ID;
use crate::cli::output::{print, request_failed};

/// Name of the DNS policy, which grants read access to all nodes, services and prepared queries.
const DNS_POLICY: &str = "dns-lookups";
const DNS_RULES: &str = "\
node_prefix \"\" {
  policy = \"read\"
}
service_prefix \"\" {
  policy = \"read\"
}
query_prefix \"\" {
  policy = \"read\"
}
";
/// Description of the DNS token, by which later runs find it.
const DNS_TOKEN: &str = "DNS lookups of all agents";

/// The tokens of a datacenter's agents.
pub(super) struct AgentTokens<'a> {
    manager: &'a Client,
    /// The tokens that existed before this run.
    known: Vec<TokenEntry>,
    dns_secret: String,
}

impl<'a> AgentTokens<'a> {
    /// Creates the DNS policy and token unless they exist.
    pub(super) async fn prepare(manager: &'a Client) -> anyhow::Result<Self> {
        make_dns_policy(manager).await?;
        let known = manager.query(&acl::list::<TokenEntry>()).await;
        let known = known.map_err(|error| request_failed("Failed to retrieve the token list", &error))?.value;
        let mut tokens = Self { manager, known, dns_secret: String::new() };
        let grants = GrantsEntry { policies: vec![dns_policy_link()], ..GrantsEntry::default() };
        tokens.dns_secret = tokens.find_or_make(DNS_TOKEN.to_owned(), grants).await?;
        Ok(tokens)
    }

    /// Sets the tokens on the agent, which runs `node`.
    pub(super) async fn assign(&self, node: &str, datacenter: &str) -> anyhow::Result<()> {
        let failure = format!("Failed to set the tokens of {node}");
        let secret = self.node_secret(node, datacenter).await?;
        let set = self.manager.set_agent_token(AgentTokenKind::Agent, &secret).await;
        set.map_err(|error| request_failed(&failure, &error))?;

        let mut text = format!("{node}: agent token set.\n");
        match self.manager.set_agent_token(AgentTokenKind::Dns, &self.dns_secret).await {
            Ok(()) => text = format!("{node}: agent and DNS tokens set.\n"),
            // Older Consul agents answer DNS queries with the permissions of requests that have no token.
            Err(Error::Refused { status: 404, .. }) => {
                self.open_catalog().await?;
                text.push_str(
                    "   This agent does not support a DNS token, so the anonymous token can now read the catalog.\n",
                );
            }
            Err(error) => return Err(request_failed(&failure, &error)),
        }
        print(text)
    }

    /// Adds the DNS policy to the anonymous token.
    async fn open_catalog(&self) -> anyhow::Result<()> {
        let failed = |error| request_failed("Failed to update the anonymous token", &error);
        let mut anonymous = self.manager.query(&acl::read::<TokenEntry>(ANONYMOUS_ID)).await.map_err(failed)?.value;
        if !anonymous.grants.policies.iter().any(|link| link.name == DNS_POLICY) {
            anonymous.grants.policies.push(dns_policy_link());
            self.manager.update_acl_object(&anonymous, None).await.map_err(failed)?;
        }
        Ok(())
    }

    /// Returns the secret of a node's agent token.
    async fn node_secret(&self, node: &str, datacenter: &str) -> anyhow::Result<String> {
        let identity = NodeIdentityBody { node_name: node.to_owned(), datacenter: datacenter.to_owned() };
        let grants = GrantsEntry { node_identities: vec![identity], ..GrantsEntry::default() };
        self.find_or_make(format!("Agent of {node} in {datacenter}"), grants).await
    }

    /// Returns the secret of the token with this description, creating the token if necessary.
    async fn find_or_make(&self, description: String, grants: GrantsEntry) -> anyhow::Result<String> {
        // A promoted datacenter has only the hashes of the tokens that were created before its promotion.
        let is_readable = |token: &TokenEntry| token.secret_id.as_deref() != Some(HIDDEN);
        let known = self.known.iter().find(|token| token.description == description && is_readable(token));
        let token = match known {
            // Older Consul servers omit secrets from the list.
            Some(token) => {
                self.manager.query(&acl::read::<TokenEntry>(&token.accessor_id)).await.map(|read| read.value)
            }
            None => {
                let token = TokenEntry { description, grants, ..TokenEntry::default() };
                self.manager.create_acl_object(&token, None).await
            }
        };
        let token = token.map_err(|error| request_failed("Failed to create new token", &error))?;
        if !is_readable(&token) {
            bail!("the primary datacenter did not return the secret of token {}: run this again", token.accessor_id);
        }
        if known.is_none() {
            wait_for_token(self.manager, &token.accessor_id).await?;
        }
        Ok(token.secret_id.unwrap_or_default())
    }
}

fn dns_policy_link() -> AclLink {
    AclLink { name: DNS_POLICY.to_owned(), ..AclLink::default() }
}

async fn make_dns_policy(manager: &Client) -> anyhow::Result<()> {
    let known = manager.query(&acl::list::<PolicyEntry>()).await;
    let known = known.map_err(|error| request_failed("Failed to retrieve the policy list", &error))?.value;
    if let Some(policy) = known.iter().find(|policy| policy.name == DNS_POLICY) {
        let rules = manager.query(&acl::read::<PolicyEntry>(&policy.id)).await;
        let rules = rules.map_err(|error| request_failed("Error reading policy", &error))?.value.rules;
        if rules.as_deref() != Some(DNS_RULES) {
            bail!("policy {DNS_POLICY:?} already exists with different rules: rename it and run this command again");
        }
        return Ok(());
    }

    let policy = PolicyEntry {
        name: DNS_POLICY.to_owned(),
        description: "Permissions that agents need to answer DNS queries".to_owned(),
        rules: Some(DNS_RULES.to_owned()),
        ..PolicyEntry::default()
    };
    let created = manager.create_acl_object(&policy, None).await;
    created.map(drop).map_err(|error| request_failed("Failed to create new policy", &error))
}
