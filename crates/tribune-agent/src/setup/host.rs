//! `init` and `join` on one host: decides from its files what remains to be done, and checks the resulting
//! configuration before an invitation is used.

mod repetition;
pub(super) mod restore;
pub(super) mod running_inviter;
mod running_original;

use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, anyhow, bail, ensure};
use tribune_api::invitation::InvitationCode;
use tribune_core::DatacenterName;
use tribune_core::acl::{EnrollmentRefusal, InvitedRole, SecretHash, TokenSecret};
use tribune_net::{HostKey, TlsCredentials, authorities_hash};

use self::running_inviter::RunningInviter;
use super::generated_config::GeneratedConfig;
use super::host_address::require_own_address;
use super::host_config::{HostConfig, has_migrated_port};
use super::host_files::{
    CA_CERTIFICATE_FILE, FileOwner, HostContent, HostFiles, HostSecrets, MANAGEMENT_TOKEN_FILE, new_secret,
};
use super::setup_file::{FirstTokens, InvitingPrimary, PendingSetup};
use crate::backup::backup_secret::generate_backup_secret;
use crate::config::reset_advice::reset_command;
use crate::config::settings::{AgentTokenPurpose, KeptAddress, Settings};
use crate::config::{ConfigSource, ConfigSources};
use crate::data_dir::host_file::HostKeyFile;
use crate::data_dir::{
    CA_FILE, ENROLLED_CONFIG_FILE, HOST_KEY_FILE, RAFT_DIR, SECRETS_FILE, check_free_for, read_ca_file,
};
use crate::host_port::named_addresses;
use crate::identity::ca::trusted_roots::read_history;
use crate::identity::hosts::enrollment_messages::{ApplicantClaims, check_node_labels};
use crate::identity::hosts::enrollment_service::REHEARSAL_NEVER_FEDERATES;
use crate::identity::hosts::port_check::PortCheck;
use crate::identity::hosts::redemption::{JoinChecks, Redemption, RedemptionError, check_and_redeem};

/// A host to set up.
#[derive(Debug, Clone)]
pub struct HostSetup {
    /// The configuration besides the generated file, which it overrides.
    pub sources: ConfigSources,
    /// The directory for the generated file, as an absolute path.
    pub config_dir: PathBuf,
    /// The data directory, if the user has chosen one.
    pub data_dir: Option<PathBuf>,
    /// The data directory of a host for which neither the user nor the sources name one.
    pub default_data_dir: Option<PathBuf>,
    /// The node name, unless it is the host name.
    pub node: Option<String>,
    /// The address to advertise, if the user has chosen one.
    pub advertise: Option<String>,
    /// The user that runs the agent, unless it is the current one.
    pub owner: Option<FileOwner>,
    /// How long to try while no server responds.
    pub patience: Duration,
    /// Whether to check the host's address, ports and clock first.
    pub verifies: bool,
    /// Whether a starting agent sets itself up, and so can wait for an address that the host lacks.
    pub is_unattended: bool,
    /// Whether the running server follows another datacenter, whatever its configuration names as the primary.
    pub follows_other_primary: bool,
    /// Whether the running server has a link of its own to the datacenter that sent the invitation.
    pub is_linked_to_inviter: bool,
    /// The datacenter of that name, if the running server reaches one in any way.
    pub running_inviter: Option<RunningInviter>,
}

/// The result of setting up a host.
#[derive(Debug)]
pub struct HostOutcome {
    /// Whether anything was done. `false` if the host had been set up in this way before.
    pub is_new: bool,
    /// Whether the address of a host that was set up before has changed, so that its agent must restart.
    pub has_new_address: bool,
    /// Whether a management token was written.
    pub has_management_token: bool,
    /// The host's settings.
    pub settings: Box<Settings>,
}

/// A configuration that has been validated but not written.
struct HostPlan {
    config: HostConfig,
    settings: Box<Settings>,
    files: HostFiles,
}

impl HostSetup {
    /// Makes this host the first server of a new primary datacenter.
    pub fn init(&self, datacenter: &DatacenterName, domain: &str) -> anyhow::Result<HostOutcome> {
        let current = self.current_settings()?;
        if is_set_up(&current) {
            let is_same = current.cluster.is_server()
                && [&current.datacenter, &current.primary_datacenter] == [datacenter; 2]
                && current.has_domain(domain);
            ensure!(is_same, self.already_set_up(&current));
            return self.unchanged(current);
        }
        let plan = self.plan_first_server(self.new_config(datacenter, datacenter, domain, true))?;
        let secrets = HostSecrets::generate(&plan.settings)?;
        plan.install_first_server(secrets, None)
    }

    /// Redeems an invitation, unless this host already has its role. `force` lets a client agent move to a datacenter
    /// with another CA, and a datacenter replace its running primary.
    ///
    /// # Errors
    ///
    /// The error is a [`RedemptionError`] if the invitation was presented and not accepted.
    pub async fn join(&self, code: &InvitationCode, force: bool) -> anyhow::Result<HostOutcome> {
        let generated = GeneratedConfig::read(&self.config_dir)?;
        let current = self.current_settings()?;
        if matches!(code.role, InvitedRole::Datacenter { .. }) && is_set_up(&current) {
            ensure!(!is_rehearsal(&current)?, REHEARSAL_NEVER_FEDERATES);
        }
        // The inviter counts this datacenter as a member even if its server has ignored the invitation.
        let replaces_primary = force && self.require_same_inviter(code, &current).is_err();
        if is_set_up(&current) && !replaces_primary && Box::pin(self.has_joined(code, &current)).await? {
            return self.unchanged(current);
        }
        match (&code.role, is_set_up(&current)) {
            (InvitedRole::Datacenter { name, is_restricted }, true) => {
                return self.federate_again(code, current, name, *is_restricted, force).await;
            }
            (InvitedRole::Datacenter { name, is_restricted }, false) => {
                return self.join_as_datacenter(code, name, *is_restricted).await;
            }
            (_, false) if generated.is_none() => return self.join_as_host(code).await,
            (_, false) => {}
            (role, true) => {
                ensure!(*role == InvitedRole::Client && !current.cluster.is_server(), self.already_set_up(&current));
                ensure!(
                    force || knows_ca_of(&current, code)?,
                    "the invitation belongs to another datacenter than the one that this host has joined, because its \
                     CA differs. If {} was rebuilt, or this host has missed a CA rotation, add -force to trust the \
                     invitation's CA",
                    code.datacenter
                );
            }
        }
        self.continuing(&current, generated.as_ref()).join_as_host(code).await
    }

    /// Returns whether the generated file names this invitation or backup as its origin.
    fn was_set_up_by(&self, origin: &str) -> anyhow::Result<bool> {
        Ok(GeneratedConfig::read(&self.config_dir)?.is_some_and(|generated| generated.origin() == Some(origin)))
    }

    /// Returns this setup with the values of an earlier one, where it has none itself.
    fn continuing(&self, current: &Settings, generated: Option<&GeneratedConfig>) -> Self {
        let advertise =
            generated.and_then(|it| it.value("advertise_addr")).map(|_| current.network.advertise.to_string());
        Self {
            node: self.node.clone().or_else(|| Some(current.identity.name.to_string())),
            advertise: self.advertise.clone().or(advertise),
            default_data_dir: current.data_dir.clone(),
            ..self.clone()
        }
    }

    /// Returns the outcome of a repeated command, which may change the address and nothing else.
    fn unchanged(&self, settings: Box<Settings>) -> anyhow::Result<HostOutcome> {
        let file = self.config_dir.join(ENROLLED_CONFIG_FILE);
        let generated = GeneratedConfig::read(&self.config_dir)?;
        // Another file may have overridden the flag from the start.
        let data_dirs =
            [settings.data_dir.as_deref(), generated.as_ref().and_then(|it| it.value("data_dir")).map(Path::new)];
        let keeps_data_dir = self.data_dir.is_none() || data_dirs.contains(&self.data_dir.as_deref());
        let keeps_node = self.node.as_ref().is_none_or(|node| node == settings.identity.name.as_str());
        let reset = reset_command(&self.config_dir, None);
        for (flag, is_kept) in [("-node", keeps_node), ("-data-dir", keeps_data_dir)] {
            ensure!(
                is_kept,
                "this host is already set up with another {flag}: edit {}, or start over with `{reset}`",
                file.display()
            );
        }
        let outcome = HostOutcome { is_new: false, has_new_address: false, has_management_token: false, settings };
        let Some(address) = &self.advertise else { return Ok(outcome) };
        let generated = generated.context("this host was set up by hand: set advertise_addr instead of -advertise")?;

        let corrected = generated.with_address(address);
        let sources = ConfigSources { base: Some(corrected.clone()), text_only: true, ..self.sources.clone() };
        let (settings, _) = Settings::read(&sources)?;
        let effective = settings.network.advertise;
        let is_overridden = address.parse::<IpAddr>().is_ok_and(|chosen| chosen != effective);
        ensure!(!is_overridden, "another file in {} sets advertise_addr: change it there", self.config_dir.display());
        if effective == outcome.settings.network.advertise {
            return Ok(outcome);
        }
        self.check_chosen_address(&settings)?;
        self.files(&settings)?.replace_config(&corrected)?;
        Ok(HostOutcome { has_new_address: true, settings: Box::new(settings), ..outcome })
    }

    fn check_chosen_address(&self, settings: &Settings) -> anyhow::Result<()> {
        if self.verifies && self.advertise.is_some() {
            require_own_address(settings.network.advertise)?;
        }
        Ok(())
    }

    async fn join_as_host(&self, code: &InvitationCode) -> anyhow::Result<HostOutcome> {
        let is_server = code.role == InvitedRole::Server;
        let config = self.new_config(&code.datacenter, &code.datacenter, &code.domain, is_server);
        let advertise = self.choose_address(code).await?;
        let has_migrated_ports = has_migrated_port(&code.addresses);
        let plan =
            self.plan(HostConfig { invitation: Some(code.id.clone()), advertise, has_migrated_ports, ..config })?;
        let node = plan.settings.identity.name.clone();
        let claims = |secrets: &HostSecrets| {
            Ok(ApplicantClaims::Host { node: node.clone(), is_server, token: secrets.key.token(), is_returning: false })
        };
        let (secrets, redemption) = self.redeem_with_secrets(code, &plan.settings, claims).await?;

        let grant = redemption.grant.filter(|grant| grant.ca.is_some() == is_server);
        let grant = grant.context("the server's response is incomplete; run the same version on all hosts")?;
        let config = HostConfig {
            primary_datacenter: grant.primary_datacenter,
            // Only servers with the built-in CA confirm each other.
            has_builtin_ca: !grant.confirmed.is_empty(),
            servers: grant.servers,
            server_names: named_addresses(&code.addresses),
            gossip_key: grant.gossip_key,
            ..plan.config
        };
        // The data directory keeps a detected address instead, so that it can follow its interface.
        let is_kept = config.has_builtin_ca && KeptAddress::of(plan.settings.network.advertise).is_some();
        let config =
            HostConfig { advertise: if is_kept { self.advertise.clone() } else { config.advertise }, ..config };
        let authorities = redemption.authorities;
        let setup = PendingSetup::default();
        plan.files.install(&HostContent {
            host: key_file(&plan.settings, secrets.key),
            address: plan.settings.network.advertise,
            config,
            authorities,
            ca: grant.ca,
            backup_secret: grant.backup_secret,
            restored_state: None,
            servers: grant.confirmed,
            management_token: None,
            setup,
        })?;
        Ok(HostOutcome { is_new: true, has_new_address: false, has_management_token: false, settings: plan.settings })
    }

    async fn join_as_datacenter(
        &self,
        code: &InvitationCode,
        name: &DatacenterName,
        is_restricted: bool,
    ) -> anyhow::Result<HostOutcome> {
        let config = self.new_config(name, &code.datacenter, &code.domain, true);
        let advertise = self.choose_address(code).await?;
        let plan = self.plan_first_server(HostConfig { invitation: Some(code.id.clone()), advertise, ..config })?;
        ensure!(plan.settings.network.wan.is_some(), "a datacenter needs its WAN port: remove ports.serf_wan");
        let claims = |secrets: &HostSecrets| {
            let authorities = vec![secrets.ca.certificate_der()?];
            Ok(ApplicantClaims::Datacenter { name: name.clone(), is_restricted, authorities })
        };
        let (secrets, redemption) = self.redeem_with_secrets(code, &plan.settings, claims).await?;
        plan.install_first_server(secrets, Some(InvitingPrimary::new(code, redemption.authorities)))
    }

    /// Exchanges the CAs of an existing datacenter and its primary. The server applies the result, even while it runs.
    async fn federate_again(
        &self,
        code: &InvitationCode,
        current: Box<Settings>,
        name: &DatacenterName,
        is_restricted: bool,
        force: bool,
    ) -> anyhow::Result<HostOutcome> {
        let is_invited = current.cluster.is_server() && current.datacenter == *name;
        ensure!(is_invited && current.has_domain(&code.domain), self.already_set_up(&current));
        let reset = reset_command(&self.config_dir, None);
        ensure!(
            current.acl.enabled && (current.primary_datacenter != *name || self.follows_other_primary),
            "{name} is its own primary datacenter. If {0} was promoted in its place, first run `sudo tribune \
             federation primary -force {0}` on a server of {name}, and keep this one running. If {name} has data, \
             enable ACLs, set primary_datacenter = \"{0}\" on its servers, and restart them. If it is new and empty, \
             undo `tribune init` with `{reset} -force`, and repeat this join: a datacenter that joins needs no init",
            code.datacenter
        );

        if !force {
            self.require_same_inviter(code, &current)?;
        }

        let files = self.files(&current)?;
        let pending = PendingSetup::read(&files.data_dir)?;
        let authorities = read_authorities(&current)?;
        let claims = |_: &HostSecrets| {
            Ok(ApplicantClaims::Datacenter { name: name.clone(), is_restricted, authorities: authorities.clone() })
        };
        let (_, redemption) = self.redeem_with_secrets(code, &current, claims).await?;
        let primary = Some(InvitingPrimary { is_forced: force, ..InvitingPrimary::new(code, redemption.authorities) });
        files.write_setup(&PendingSetup { primary, ..pending })?;
        files.forget_secrets()?;
        Ok(HostOutcome { is_new: true, has_new_address: false, has_management_token: false, settings: current })
    }

    /// Stores the host's secrets before the request, and removes them again if that has had no effect.
    async fn redeem_with_secrets(
        &self,
        code: &InvitationCode,
        settings: &Settings,
        claims: impl Fn(&HostSecrets) -> anyhow::Result<ApplicantClaims>,
    ) -> anyhow::Result<(HostSecrets, Redemption)> {
        // A site needs no open port, because its link can carry requests in both directions.
        let is_site = matches!(code.role, InvitedRole::Datacenter { .. });
        let ports = if self.verifies && !is_site { PortCheck::bind(settings).await? } else { None };
        let checks = JoinChecks { compares_clocks: self.verifies, ports: ports.as_ref() };
        let files = self.files(settings)?;
        let mut stored = files.store_secrets(settings)?;
        let mut has_new_key = false;
        let outcome = loop {
            let key = (!is_site).then_some(&stored.secrets.key);
            match Box::pin(check_and_redeem(code, claims(&stored.secrets)?, key, self.patience, checks)).await {
                // The invitation admits the machine again, but not whoever has a copy of its old key.
                Err(RedemptionError::Refused(EnrollmentRefusal::KeyRevoked)) if !has_new_key => {
                    stored.secrets.key = HostKey::generate()?;
                    files.write_data(SECRETS_FILE, &serde_json::to_vec(&stored.secrets)?)?;
                    has_new_key = true;
                }
                outcome => break outcome,
            }
        };
        match outcome {
            Ok(redemption) => Ok((stored.secrets, redemption)),
            Err(error @ RedemptionError::Unreachable { may_have_arrived: true, .. }) => Err(error.into()),
            Err(error) => {
                stored.discard();
                Err(error.into())
            }
        }
    }

    /// Returns the settings as they are before this command, which may be incomplete.
    pub fn current_settings(&self) -> anyhow::Result<Box<Settings>> {
        let mut sources = ConfigSources { text_only: true, ..self.sources.clone() };
        let generated = self.config_dir.join(ENROLLED_CONFIG_FILE);
        if generated.try_exists().with_context(|| format!("cannot read {}; run this as root", generated.display()))? {
            sources.files.insert(0, ConfigSource::Path(generated));
        }
        let (settings, _) = Settings::read_keys_only(&sources)?;
        Ok(Box::new(settings))
    }

    fn new_config(&self, own: &DatacenterName, primary: &DatacenterName, domain: &str, is_server: bool) -> HostConfig {
        HostConfig {
            invitation: None,
            backup: None,
            datacenter: own.clone(),
            primary_datacenter: primary.clone(),
            domain: domain.to_owned(),
            is_server,
            has_builtin_ca: true,
            node: self.node.clone(),
            advertise: self.advertise.clone(),
            data_dir: self.data_dir.clone().or_else(|| self.default_data_dir.clone()),
            ca_file: self.config_dir.join(CA_CERTIFICATE_FILE),
            servers: Vec::new(),
            server_names: Vec::new(),
            gossip_key: tribune_gossip::generate_key(),
            has_migrated_ports: false,
        }
    }

    /// A server whose disk is missing must not start a second datacenter, or overwrite the management token.
    fn plan_first_server(&self, config: HostConfig) -> anyhow::Result<HostPlan> {
        let file = self.config_dir.join(ENROLLED_CONFIG_FILE);
        let reset = reset_command(&self.config_dir, None);
        ensure!(
            !file.exists(),
            "this host was a server, but its data directory is empty. First check that its disk is mounted. If the \
             data is lost and its datacenter has other servers, run `tribune join` with an invitation for a server \
             that has -replace and this host's name. Otherwise save {MANAGEMENT_TOKEN_FILE}, run `{reset}`, and \
             restore a backup with `tribune init -restore`. To start a new, empty datacenter instead, repeat this \
             command after the reset"
        );
        let plan = self.plan(config)?;
        self.check_chosen_address(&plan.settings)?;
        Ok(plan)
    }

    /// Validates a configuration together with the other sources, and checks that the data directory suits it.
    fn plan(&self, mut config: HostConfig) -> anyhow::Result<HostPlan> {
        let sources = ConfigSources { base: Some(config.to_hcl()), text_only: true, ..self.sources.clone() };
        let (settings, _) = Settings::read(&sources)?;
        if let Some(missing) = &settings.network.awaited_address
            && !self.is_unattended
        {
            bail!("this host does not have {missing}");
        }
        if let Some(key) = overridden_key(&config, &settings) {
            bail!(
                "the existing configuration sets {key}, which would override the value that `init` or `join` \
                 generates: remove that key"
            );
        }

        let files = self.files(&settings)?;
        ensure!(files.data_dir != files.config_dir, "the configuration and the data need separate directories");
        let reset = reset_command(&self.config_dir, Some(&files.data_dir));
        ensure!(
            !files.data_dir.join(RAFT_DIR).exists(),
            "data_dir {} has the data of a server. To replace that server, first run `{reset}`",
            files.data_dir.display()
        );
        check_free_for(&files.data_dir, &config.datacenter, &reset)?;
        check_node_labels(&settings.identity.name)?;
        // The key is for this name, even if the host is renamed.
        config.node = Some(settings.identity.name.to_string());
        Ok(HostPlan { config, settings: Box::new(settings), files })
    }

    fn files(&self, settings: &Settings) -> anyhow::Result<HostFiles> {
        let data_dir = match &settings.data_dir {
            Some(dir) if !settings.is_dev => dir.clone(),
            _ => bail!("an agent with -dev cannot enroll"),
        };
        Ok(HostFiles { config_dir: self.config_dir.clone(), data_dir, owner: self.owner })
    }

    fn already_set_up(&self, current: &Settings) -> anyhow::Error {
        let reset = reset_command(&self.config_dir, None);
        anyhow!(
            "this host is already a {} of datacenter {}. To start over, run `{reset}`",
            if current.cluster.is_server() { "server" } else { "client agent" },
            current.datacenter
        )
    }
}

impl HostPlan {
    fn install_first_server(
        self,
        secrets: HostSecrets,
        primary: Option<InvitingPrimary>,
    ) -> anyhow::Result<HostOutcome> {
        let management = self.settings.acl.initial_management.clone().unwrap_or_else(new_secret);
        // These forms stand for other tokens, so the secret would not work.
        ensure!(
            management != TokenSecret::ANONYMOUS && !management.is_of_host(),
            "acl.tokens.initial_management has a reserved value: set it to a random UUID"
        );
        // No client could send such a token in a header.
        ensure!(
            management.expose_secret().bytes().all(|byte| byte.is_ascii_graphic()),
            "acl.tokens.initial_management must have only printable ASCII characters, and no space or line break"
        );
        let first_tokens = FirstTokens { management: SecretHash::of(&management), host: secrets.key.credential() };
        self.files.install(&HostContent {
            host: key_file(&self.settings, secrets.key),
            address: self.settings.network.advertise,
            config: self.config,
            servers: Vec::new(),
            authorities: vec![secrets.ca.certificate_der()?],
            ca: Some(secrets.ca),
            backup_secret: Some(generate_backup_secret()),
            restored_state: None,
            management_token: Some(management),
            setup: PendingSetup { first_tokens: Some(first_tokens), primary },
        })?;
        Ok(HostOutcome { is_new: true, has_new_address: false, has_management_token: true, settings: self.settings })
    }
}

fn key_file(settings: &Settings, key: HostKey) -> HostKeyFile {
    let domain = settings.dns.zone.domain.to_string().trim_matches('.').to_owned();
    HostKeyFile { key, node: settings.identity.name.clone(), domain }
}

/// Returns whether a host already has a CA, and the keys that go with it. One that has lost its data directory has not.
fn is_set_up(settings: &Settings) -> bool {
    let has = |name| settings.data_dir.as_ref().is_some_and(|dir| dir.join(name).try_exists().unwrap_or(true));
    let trust = settings.tls.trust;
    settings.tls.files.is_some()
        && (!trust.has_ca_key() || has(CA_FILE))
        && (!trust.is_enrolled() || has(HOST_KEY_FILE))
}

/// Returns whether a host is a server of a copy from `init -restore -rehearse`.
fn is_rehearsal(settings: &Settings) -> anyhow::Result<bool> {
    let Some(data_dir) = &settings.data_dir else { return Ok(false) };
    Ok(read_ca_file(data_dir)?.is_some_and(|ca| ca.is_rehearsal))
}

/// Returns a key that the enrollment depends on and that another source overrides.
fn overridden_key(config: &HostConfig, settings: &Settings) -> Option<&'static str> {
    let ca_file = settings.tls.files.as_ref().and_then(|files| files.ca_file.as_ref());
    let gossip_key = settings.cluster.gossip_key.as_ref().map(|keyring| keyring.primary());
    // The servers of the primary may share a file. Any other host would only hold a secret that it must not have.
    let may_have_management = config.is_server && config.primary_datacenter == config.datacenter;
    let keys = [
        ("datacenter", settings.datacenter == config.datacenter),
        ("domain", settings.has_domain(&config.domain)),
        ("server", settings.cluster.is_server() == config.is_server),
        ("node_name", config.node.as_ref().is_none_or(|node| node == settings.identity.name.as_str())),
        ("ca_file", ca_file == Some(&config.ca_file)),
        ("encrypt", gossip_key == Some(&config.gossip_key)),
        ("acl.enabled", settings.acl.enabled),
        ("acl.tokens.agent", settings.acl.tokens.get(AgentTokenPurpose::Agent).is_none()),
        ("acl.tokens.initial_management", may_have_management || settings.acl.initial_management.is_none()),
    ];
    keys.into_iter().find(|(_, is_kept)| !is_kept).map(|(key, _)| key)
}

/// Returns whether an invitation names the CA of this host, in its current or an earlier generation.
fn knows_ca_of(settings: &Settings, code: &InvitationCode) -> anyhow::Result<bool> {
    match settings.data_dir.as_deref().map(read_history).transpose()?.flatten() {
        Some(history) => Ok(history.roots().chunks(1).any(|root| authorities_hash(root) == code.ca_hash)),
        None => Ok(authorities_hash(&read_authorities(settings)?) == code.ca_hash),
    }
}

fn read_authorities(settings: &Settings) -> anyhow::Result<Vec<Vec<u8>>> {
    if let Some(history) = settings.data_dir.as_deref().map(read_history).transpose()?.flatten() {
        return Ok(vec![history.root]);
    }
    let files = settings.tls.files.as_ref().context("ca_file is not set")?;
    Ok(TlsCredentials::load(files, &settings.dns.zone.domain.to_string())?.authority_certificates())
}
