//! `tribune acl auth-method`: manages how external credentials, such as JWTs, are exchanged for tokens.

use std::collections::BTreeMap;

use anyhow::{anyhow, bail};
use serde_json::Value;
use tribune_api::GoDuration;
use tribune_client::acl::AuthMethodEntry;

use super::object::{self, ManagedObject, set_if_given};
use super::object_arguments::{ByName, DeleteArguments, ListArguments, ObjectFormat, ReadArguments};
use super::object_text::{ObjectText, PrintableObject};
use crate::cli::connection::ScopeArguments;
use crate::cli::flag::{parse_duration_with_days, read_text};
use crate::cli::output::{CommandResult, row};

/// Manages auth methods, with which people sign in and programs log in.
#[derive(Debug, clap::Subcommand)]
pub(in crate::cli) enum AclAuthMethodCommand {
    Create(AuthMethodCreateArguments),
    /// Deletes an auth method, its binding rules and all tokens that it issued.
    Delete(DeleteArguments<ByName>),
    /// Lists all auth methods, without their configuration.
    List(ListArguments),
    /// Shows an auth method.
    Read(ReadArguments<ByName>),
    Update(AuthMethodUpdateArguments),
}

/// The fields of an auth method.
#[derive(Debug, clap::Args)]
struct AuthMethodContent {
    /// Name of the auth method.
    #[arg(long, value_name = "NAME", default_value = "", hide_default_value = true)]
    name: String,
    /// Description of the auth method.
    #[arg(long, value_name = "TEXT", default_value = "", hide_default_value = true)]
    description: String,
    /// Human-readable name.
    #[arg(long, value_name = "NAME", default_value = "", hide_default_value = true)]
    display_name: String,
    /// Lifetime of issued tokens, such as 12h. Defaults to 8h for `oidc`, and otherwise to no limit.
    #[arg(long, value_name = "DURATION", value_parser = parse_duration_with_days)]
    max_token_ttl: Option<GoDuration>,
    /// Scope of issued tokens: `local` (this datacenter) or `global`. Defaults to global only for `oidc`.
    #[arg(long, value_name = "LOCALITY", default_value = "", hide_default_value = true)]
    token_locality: String,
    /// Configuration of the auth method: JSON, @file, or - for standard input.
    #[arg(long, value_name = "JSON", default_value = "", hide_default_value = true)]
    config: String,
    /// Address of the Kubernetes API. Defaults to the cluster in which the servers run.
    #[arg(long, value_name = "ADDRESS", default_value = "", hide_default_value = true)]
    kubernetes_host: String,
    /// The CA certificate of the Kubernetes API: PEM text, or @file.
    #[arg(long, value_name = "PEM", default_value = "", hide_default_value = true)]
    kubernetes_ca_cert: String,
    /// JWT of a Kubernetes service account that is allowed to validate other JWTs.
    #[arg(long, value_name = "JWT", default_value = "", hide_default_value = true)]
    kubernetes_service_account_jwt: String,
}

/// Creates an auth method.
#[derive(Debug, clap::Args)]
pub(in crate::cli) struct AuthMethodCreateArguments {
    /// Type of the auth method: `oidc` for people, or `jwt` or `kubernetes` for programs.
    #[arg(long = "type", value_name = "TYPE", default_value = "", hide_default_value = true)]
    method_type: String,
    #[command(flatten)]
    content: AuthMethodContent,
    #[command(flatten)]
    format: ObjectFormat,
    #[command(flatten)]
    scope: ScopeArguments,
}

/// Updates an auth method. Omitted fields are unchanged. The configuration is replaced as a whole.
#[derive(Debug, clap::Args)]
pub(in crate::cli) struct AuthMethodUpdateArguments {
    #[command(flatten)]
    content: AuthMethodContent,
    /// Clears omitted fields.
    #[arg(long)]
    no_merge: bool,
    #[command(flatten)]
    format: ObjectFormat,
    #[command(flatten)]
    scope: ScopeArguments,
}

pub(super) fn run(command: &AclAuthMethodCommand) -> CommandResult {
    match command {
        AclAuthMethodCommand::Create(arguments) => create(arguments),
        AclAuthMethodCommand::Delete(arguments) => arguments.run::<AuthMethodEntry>(),
        AclAuthMethodCommand::List(arguments) => arguments.run::<AuthMethodEntry>(),
        AclAuthMethodCommand::Read(arguments) => arguments.run::<AuthMethodEntry>(),
        AclAuthMethodCommand::Update(arguments) => update(arguments),
    }
}

fn create(arguments: &AuthMethodCreateArguments) -> CommandResult {
    let AuthMethodCreateArguments { method_type, content, format, scope } = arguments;
    for (flag, value) in [("type", method_type), ("name", &content.name)] {
        if value.is_empty() {
            bail!("Missing required '-{flag}' flag");
        }
    }
    let mut method = AuthMethodEntry { method_type: method_type.clone(), ..AuthMethodEntry::default() };
    content.apply_to(&mut method)?;
    object::create(scope, format, &method)
}

fn update(arguments: &AuthMethodUpdateArguments) -> CommandResult {
    let AuthMethodUpdateArguments { content, no_merge, format, scope } = arguments;
    if content.name.is_empty() {
        bail!("Cannot update an auth method without specifying the -name parameter");
    }
    let current: AuthMethodEntry = object::read_current(scope, &content.name)?;
    let mut method = if *no_merge {
        AuthMethodEntry { method_type: current.method_type, ..AuthMethodEntry::default() }
    } else {
        current
    };
    content.apply_to(&mut method)?;
    object::update(scope, format, &method)
}

impl AuthMethodContent {
    fn apply_to(&self, method: &mut AuthMethodEntry) -> anyhow::Result<()> {
        set_if_given(&mut method.name, &self.name);
        set_if_given(&mut method.description, &self.description);
        set_if_given(&mut method.display_name, &self.display_name);
        set_if_given(&mut method.token_locality, &self.token_locality);
        if let Some(ttl) = self.max_token_ttl {
            method.max_token_ttl = Some(ttl.to_string());
        }

        let kubernetes = self.read_kubernetes_config()?;
        if !self.config.is_empty() {
            if !kubernetes.is_empty() {
                bail!("Cannot use command line arguments with '-config' flags");
            }
            let json = read_text("Error loading configuration file:", &self.config)?;
            let config = serde_json::from_str(&json);
            let config = config.map_err(|error| anyhow!("Error parsing JSON configuration file: {error}"))?;
            require_units(&config)?;
            method.config = Some(config);
        } else if method.method_type == "kubernetes" {
            let config = method.config.get_or_insert_default();
            config.extend(kubernetes);
            // Without any of them, the servers use the cluster that they run in.
            let names_cluster = KUBERNETES_FLAGS.iter().any(|(key, _)| config.contains_key(*key));
            for (key, flag) in KUBERNETES_FLAGS {
                if names_cluster && !config.contains_key(key) {
                    bail!("Missing required '-{flag}' flag");
                }
            }
        }
        Ok(())
    }

    /// Returns the configuration specified by the Kubernetes flags.
    fn read_kubernetes_config(&self) -> anyhow::Result<BTreeMap<String, Value>> {
        let authority = read_text("Error loading the CA certificate:", &self.kubernetes_ca_cert)?;
        let values = [self.kubernetes_host.clone(), authority, self.kubernetes_service_account_jwt.clone()];
        let given = KUBERNETES_FLAGS.into_iter().zip(values).filter(|(_, value)| !value.is_empty());
        Ok(given.map(|((key, _), value)| (key.to_owned(), value.into())).collect())
    }
}

/// Fails for a duration without a unit, which the API would take as nanoseconds. Zero and less are switches.
fn require_units(config: &BTreeMap<String, Value>) -> anyhow::Result<()> {
    for (key, value) in config {
        let is_duration = DURATION_KEYS.iter().any(|known| known.eq_ignore_ascii_case(key));
        if is_duration && value.as_f64().is_some_and(|number| number > 0.0) {
            bail!("Error parsing JSON configuration file: {key} needs a unit and quotes, such as \"{value}s\"");
        }
    }
    Ok(())
}

/// The durations in the configuration of a JWT method.
const DURATION_KEYS: [&str; 3] = ["ExpirationLeeway", "NotBeforeLeeway", "ClockSkewLeeway"];

/// The required Kubernetes settings and their flags.
const KUBERNETES_FLAGS: [(&str, &str); 3] = [
    ("Host", "kubernetes-host"),
    ("CACert", "kubernetes-ca-cert"),
    ("ServiceAccountJWT", "kubernetes-service-account-jwt"),
];

impl ManagedObject for AuthMethodEntry {
    const NOUN: &'static str = "auth method";
    const KEY_NAME: &'static str = "name";
    const COLUMNS: &'static [&'static str] = &["Name", "Type", "Description"];

    fn cells(&self) -> Vec<String> {
        row([&self.name, &self.method_type, &self.description])
    }
}

impl PrintableObject for AuthMethodEntry {
    const HEADING: Option<&'static str> = Some("Name");
    const LABEL_WIDTH: usize = 15;

    fn describe(&self, meta: bool) -> ObjectText {
        let text = ObjectText::default().field("Name", &self.name).field("Type", &self.method_type);
        let text = text.field_if_set("DisplayName", Some(&self.display_name)).field("Description", &self.description);
        // The entries of a list have no configuration, and omit the settings for tokens too.
        let Some(config) = &self.config else { return text.meta_if(meta, "", self.create_index, self.modify_index) };
        let text = text.field_if_set("MaxTokenTTL", self.max_token_ttl.as_deref());
        let text = text.field_if_set("TokenLocality", Some(&self.token_locality));
        text.meta_if(meta, "", self.create_index, self.modify_index).ending_json("Config", config)
    }
}
