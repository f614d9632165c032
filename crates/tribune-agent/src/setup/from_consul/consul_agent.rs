//! The configuration of the Consul agent on this host, and what stands against putting Tribune in front of it.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, anyhow, bail, ensure};
use tribune_api::invitation::InvitationCode;
use tribune_core::acl::{DefaultPolicy, InvitedRole, TokenSecret};
use tribune_takeover::{ConsulApi, ConsulEndpoint};

use super::RECOVERY_TOKEN_FILE;
use super::redirect_rules::{CONSUL_API_PORT, CONSUL_DNS_PORT, OWN_SOURCES, RedirectRules};
use crate::acl::agent_tokens::AgentTokenStore;
use crate::config::settings::{AgentTokenPurpose, AgentTokenSet, Settings};
use crate::config::{ConfigSource, ConfigSources};
use crate::data_dir::AGENT_TOKENS_FILE;
use crate::data_dir::owned_files::{failed, write_prepared};
use crate::setup::FileOwner;
use crate::setup::host_config::MIGRATED_PORTS;
use crate::setup::host_files::new_secret;

/// The route of the marker with which a switch is recorded in Consul.
const MARKER_PATH: &str = "/v1/query";

/// A Consul agent, as its files and flags describe it.
#[derive(Debug)]
pub struct InstalledConsul {
    /// Its settings. Those of its cluster are only names: no certificate has been loaded.
    pub settings: Box<Settings>,
    /// The rules that send its clients to Tribune.
    pub rules: RedirectRules,
    /// Its data directory.
    pub data_dir: PathBuf,
    /// Its configuration files and directories, in order.
    pub config_paths: Vec<PathBuf>,
    pub(super) sources: ConfigSources,
    pub(super) working_dir: PathBuf,
    /// The tokens in its files and its data directory.
    saved_tokens: AgentTokenSet,
    persists_tokens: bool,
}

impl InstalledConsul {
    /// Reads the configuration of an agent with this command line, which runs in `working_dir`.
    ///
    /// # Errors
    ///
    /// Fails with the remedy if the agent cannot be migrated while it runs.
    pub fn read(mut sources: ConfigSources, working_dir: &Path) -> anyhow::Result<Self> {
        ensure!(!sources.is_dev, "Consul runs with -dev, and has nothing to migrate: use `tribune agent -dev`");
        ensure!(sources.format.is_none(), "Consul runs with -config-format: name its files *.hcl or *.json instead");
        sources.text_only = true;
        let mut config_paths = Vec::new();
        for source in &mut sources.files {
            if let ConfigSource::Path(path) = source {
                *path = working_dir.join(&path);
                config_paths.push(path.clone());
            }
        }

        let (settings, _) = Settings::read_keys_only(&sources).context("cannot read Consul's configuration")?;
        let config = sources.read();
        let data_dir = working_dir.join(config.peek::<String>("data_dir").context("Consul has no data_dir")?);
        // The default differs from Tribune's.
        let persists_tokens = config.peek("acl.enable_token_persistence") == Some(true);
        let store = AgentTokenStore::open(settings.acl.tokens.clone(), persists_tokens.then_some(data_dir.as_path()))?;
        let network = &settings.network;
        let consul = Self {
            rules: RedirectRules::new(&network.http, &network.https, &network.dns),
            saved_tokens: AgentTokenSet::clone(&store.load()),
            settings: Box::new(settings),
            working_dir: working_dir.to_owned(),
            data_dir,
            config_paths,
            sources,
            persists_tokens,
        };
        consul.require_redirectable_ports()?;
        consul.require_open_api()?;
        consul.require_no_ignored_tokens()?;
        consul.require_saved_tokens()?;
        Ok(consul)
    }

    /// Returns the DNS domain, without its final dot.
    pub fn domain(&self) -> String {
        self.settings.dns.zone.domain.to_string().trim_matches('.').to_owned()
    }

    /// Fails unless this host can be the first server of the primary datacenter.
    pub fn require_first_server(&self) -> anyhow::Result<()> {
        let Settings { datacenter, primary_datacenter, .. } = &*self.settings;
        ensure!(
            self.settings.cluster.is_server(),
            "Consul is a client agent on this host. Run this on one of its servers, and invite this host from there"
        );
        ensure!(
            datacenter == primary_datacenter,
            "Consul's primary datacenter is {primary_datacenter}. Run this on a server there, and invite this one with \
             `sudo tribune invite -datacenter={datacenter}`"
        );
        Ok(())
    }

    /// Fails unless an invitation gives this host the place that it has in Consul.
    pub fn require_invited(&self, code: &InvitationCode) -> anyhow::Result<()> {
        let settings = &self.settings;
        let own = &settings.datacenter;
        let invited = match &code.role {
            InvitedRole::Datacenter { name, .. } => name,
            InvitedRole::Client | InvitedRole::Server => &code.datacenter,
        };
        ensure!(invited == own, "the invitation is for datacenter {invited}, but Consul on this host is in {own}");
        let role = if settings.cluster.is_server() { InvitedRole::Server } else { InvitedRole::Client };
        ensure!(
            (code.role == InvitedRole::Client) == (role == InvitedRole::Client),
            "the invitation is for a {}, but Consul on this host is a {role}",
            code.role
        );
        ensure!(
            settings.has_domain(&code.domain),
            "the invitation is for the domain {}, but Consul's is {}",
            code.domain,
            self.domain()
        );
        let primary = &settings.primary_datacenter;
        if matches!(code.role, InvitedRole::Datacenter { .. }) && settings.acl.enabled && *primary != code.datacenter {
            bail!(
                "Consul's tokens come from {primary}, and would be replaced by those of {}. Invite this datacenter \
                 from {primary}. If it is its own primary, migrate it alone with `tribune init -from-consul`",
                code.datacenter
            );
        }
        Ok(())
    }

    /// Returns whether HTTPS has a certificate from `auto_encrypt`, which exists only in the memory of Consul's agent.
    pub fn has_issued_certificate(&self) -> bool {
        self.rules.https.is_some() && self.settings.tls.https_awaits_certificate()
    }

    /// Returns the certificate for HTTPS that Tribune will present too.
    pub fn kept_certificate(&self) -> Option<PathBuf> {
        self.rules.https.as_ref()?;
        Some(self.working_dir.join(self.settings.tls.https_files.as_ref()?.cert_file.as_ref()?))
    }

    /// Asks the Consul agent in the `takeover` block of Tribune's `settings` whether Tribune may be in charge.
    pub async fn has_begun_to_switch(settings: &Settings) -> anyhow::Result<bool> {
        let (api, url) = settings.takeover.own_consul().context("takeover.http is not set")?;
        let endpoint = ConsulEndpoint { url: url.clone(), tls: api.read_tls(url)? };
        let consul = ConsulApi::new(&endpoint).map_err(|reason| anyhow!(reason))?;
        consul.has_begun_to_switch().await.map_err(|reason| anyhow!(reason))
    }

    /// Fails if requests without a token get one that is in no file, so that neither a reload nor Tribune would keep it.
    pub fn require_saved_default_token(&self, in_use: &TokenSecret) -> anyhow::Result<()> {
        let saved = self.saved_tokens.for_use(AgentTokenPurpose::Default);
        ensure!(saved == *in_use, self.unsaved_token(AgentTokenPurpose::Default));
        Ok(())
    }

    /// With ACLs, Tribune needs a token to inspect and reload Consul's agent. If there is none, adds one to Consul's
    /// configuration, in a file of `owner`.
    pub fn provide_recovery_token(&self, owner: FileOwner) -> anyhow::Result<()> {
        if !self.settings.acl.enabled || self.saved_tokens.get(AgentTokenPurpose::AgentRecovery).is_some() {
            return Ok(());
        }
        let secret = new_secret();
        let text = format!(
            "# Lets Tribune inspect and reload this agent. `tribune takeover clean-up` removes this file.\n\
             acl {{\n  tokens {{\n    agent_recovery = \"{}\"\n  }}\n}}\n",
            secret.expose_secret()
        );
        write_prepared(&self.recovery_token_file()?, text.as_bytes(), |file| {
            std::os::unix::fs::lchown(file, Some(owner.user), Some(owner.group)).map_err(|error| failed(file, error))
        })
    }

    fn recovery_token_file(&self) -> anyhow::Result<PathBuf> {
        let advice = "Consul has no -config-dir: set acl.tokens.agent_recovery to a new secret there, and reload it";
        Ok(self.config_paths.iter().find(|path| path.is_dir()).context(advice)?.join(RECOVERY_TOKEN_FILE))
    }

    fn require_redirectable_ports(&self) -> anyhow::Result<()> {
        let network = &self.settings.network;
        let downtime = format!("Otherwise see {}", tribune_api::manual::manual_section("From Consul with downtime"));
        if let Some(socket) = network.http_sockets.iter().chain(&network.https_sockets).next() {
            bail!(
                "Consul listens on {}, whose clients no rule can send to Tribune. Move them to TCP, and restart Consul \
                 without the socket. {downtime}",
                socket.display()
            );
        }
        ensure!(
            self.rules.http.is_some() || self.kept_certificate().is_some(),
            "Tribune needs Consul's API on this host: enable ports.http on 127.0.0.1, and restart Consul. {downtime}"
        );

        let mut needed = vec![CONSUL_API_PORT, CONSUL_DNS_PORT];
        needed.extend(MIGRATED_PORTS);
        needed.extend(self.rules.ports().map(|port| port.own));
        let mut taken = vec![network.rpc.port(), network.lan.port()];
        taken.extend(network.wan.map(|address| address.port()));
        taken.extend(self.rules.ports().map(|port| port.usual));
        if let Some(port) = taken.iter().find(|port| needed.contains(port)) {
            bail!("Consul uses the port {port}, which Tribune needs: move it to another one. {downtime}");
        }
        for port in [self.rules.api(), self.rules.dns()].into_iter().flatten() {
            ensure!(
                port.local_address().is_some(),
                "Consul's port {} has no IPv4 address: add 127.0.0.1 to its addresses, and restart Consul",
                port.usual
            );
        }
        Ok(())
    }

    fn require_open_api(&self) -> anyhow::Result<()> {
        let http = &self.settings.http;
        let allowed = &http.allow_write_from;
        ensure!(
            allowed.is_empty() || allowed.iter().any(|network| network.contains(&ipnet::IpNet::V4(OWN_SOURCES))),
            "Consul would refuse the writes that Tribune passes on: add {OWN_SOURCES} to its \
             http_config.allow_write_http_from, and restart it"
        );
        if let Some(prefix) = http.block_endpoints.iter().find(|prefix| MARKER_PATH.starts_with(prefix.as_str())) {
            bail!(
                "a switch is recorded in a prepared query: remove {prefix} from Consul's http_config.block_endpoints, \
                 and restart it"
            );
        }
        Ok(())
    }

    /// Tribune adopts the tokens in Consul's data directory, even those that Consul no longer reads.
    fn require_no_ignored_tokens(&self) -> anyhow::Result<()> {
        let file = self.data_dir.join(AGENT_TOKENS_FILE);
        ensure!(
            self.persists_tokens || !file.exists(),
            "Consul ignores {}, because acl.enable_token_persistence is off, but Tribune would use it: delete it",
            file.display()
        );
        Ok(())
    }

    /// Consul forgets the tokens that were only set through its API when it is reloaded, and the migration reloads it.
    fn require_saved_tokens(&self) -> anyhow::Result<()> {
        let settings = &self.settings;
        if !settings.acl.enabled {
            return Ok(());
        }
        if self.saved_tokens.get(AgentTokenPurpose::AgentRecovery).is_none() {
            self.recovery_token_file()?;
        }

        let is_server = settings.cluster.is_server();
        let replicates = is_server && settings.datacenter != settings.primary_datacenter;
        let registers_itself = !is_server && settings.acl.default_policy == DefaultPolicy::Deny;
        if replicates && self.saved_tokens.get(AgentTokenPurpose::Replication).is_none() {
            bail!(self.unsaved_token(AgentTokenPurpose::Replication));
        }
        let lacks_agent_token = self.saved_tokens.for_use(AgentTokenPurpose::Agent) == TokenSecret::ANONYMOUS;
        if registers_itself && lacks_agent_token && !self.persists_tokens {
            bail!(self.unsaved_token(AgentTokenPurpose::Agent));
        }
        Ok(())
    }

    fn unsaved_token(&self, purpose: AgentTokenPurpose) -> String {
        let name = purpose.name();
        let remedy = if self.persists_tokens {
            format!("run `consul acl set-agent-token {name}` again")
        } else {
            format!("set {} in its files, and reload it", purpose.key())
        };
        format!("Consul's {name} token is in no file, so the migration would lose it: {remedy}")
    }
}
