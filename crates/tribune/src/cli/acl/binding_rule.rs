//! `tribune acl binding-rule`: manages the permissions granted on login through an auth method.

use anyhow::bail;
use tribune_client::acl::{self, BindingRuleEntry};

use super::object::{self, ManagedObject, set_if_given};
use super::object_arguments::{ById, DeleteArguments, ListArguments, ObjectFormat, ReadArguments};
use super::object_text::{ObjectText, PrintableObject};
use super::template_arguments::parse_variables;
use crate::cli::connection::ScopeArguments;
use crate::cli::output::{CommandResult, row};

/// Manages binding rules, which grant permissions on login through an auth method.
#[derive(Debug, clap::Subcommand)]
pub(in crate::cli) enum AclBindingRuleCommand {
    Create(BindingRuleCreateArguments),
    /// Deletes a binding rule. Existing tokens keep what it granted.
    Delete(DeleteArguments<ById>),
    List(BindingRuleListArguments),
    /// Shows a binding rule.
    Read(ReadArguments<ById>),
    Update(BindingRuleUpdateArguments),
}

/// The fields of a binding rule.
#[derive(Debug, clap::Args)]
struct BindingRuleContent {
    /// Description of the binding rule.
    #[arg(long, value_name = "TEXT", default_value = "", hide_default_value = true)]
    description: String,
    /// Type of the binding: `service` (default for a new rule), `node`, `role`, `policy` or `templated-policy`.
    #[arg(long, value_name = "TYPE", default_value = "", hide_default_value = true)]
    bind_type: String,
    /// Name to bind to. ${…} interpolates values from the credential.
    #[arg(long, value_name = "NAME", default_value = "", hide_default_value = true)]
    bind_name: String,
    /// A variable of the templated policy, such as name=web.
    #[arg(long, value_name = "VARIABLE=VALUE")]
    bind_vars: Vec<String>,
    /// Expression that the credential must match. By default the rule applies to every login.
    #[arg(long, value_name = "EXPRESSION")]
    selector: Option<String>,
}

/// Creates a binding rule.
#[derive(Debug, clap::Args)]
pub(in crate::cli) struct BindingRuleCreateArguments {
    /// Name of the auth method.
    #[arg(long, value_name = "NAME", default_value = "", hide_default_value = true)]
    method: String,
    #[command(flatten)]
    content: BindingRuleContent,
    #[command(flatten)]
    format: ObjectFormat,
    #[command(flatten)]
    scope: ScopeArguments,
}

/// Lists binding rules.
#[derive(Debug, clap::Args)]
pub(in crate::cli) struct BindingRuleListArguments {
    /// Lists only the rules of this auth method.
    #[arg(long, value_name = "NAME", default_value = "", hide_default_value = true)]
    method: String,
    #[command(flatten)]
    list: ListArguments,
}

/// Updates a binding rule. Omitted fields are unchanged.
#[derive(Debug, clap::Args)]
pub(in crate::cli) struct BindingRuleUpdateArguments {
    /// ID of the binding rule, or a unique prefix.
    #[arg(long, value_name = "ID", default_value = "", hide_default_value = true)]
    id: String,
    #[command(flatten)]
    content: BindingRuleContent,
    /// Clears omitted fields.
    #[arg(long)]
    no_merge: bool,
    #[command(flatten)]
    format: ObjectFormat,
    #[command(flatten)]
    scope: ScopeArguments,
}

pub(super) fn run(command: &AclBindingRuleCommand) -> CommandResult {
    match command {
        AclBindingRuleCommand::Create(arguments) => create(arguments),
        AclBindingRuleCommand::Delete(arguments) => arguments.run::<BindingRuleEntry>(),
        AclBindingRuleCommand::List(BindingRuleListArguments { method, list }) => match method.as_str() {
            "" => list.run::<BindingRuleEntry>(),
            method => list.run_with(acl::binding_rules_of(method)),
        },
        AclBindingRuleCommand::Read(arguments) => arguments.run::<BindingRuleEntry>(),
        AclBindingRuleCommand::Update(arguments) => update(arguments),
    }
}

fn create(arguments: &BindingRuleCreateArguments) -> CommandResult {
    let BindingRuleCreateArguments { method, content, format, scope } = arguments;
    if method.is_empty() {
        bail!("Missing required '-method' flag");
    }
    let auth_method = method.clone();
    let bind_type = "service".to_owned();
    let mut rule = BindingRuleEntry { auth_method, bind_type, ..BindingRuleEntry::default() };
    content.apply_to(&mut rule)?;
    object::create(scope, format, &rule)
}

fn update(arguments: &BindingRuleUpdateArguments) -> CommandResult {
    let BindingRuleUpdateArguments { id, content, no_merge, format, scope } = arguments;
    let id = object::determine_id_for_update::<BindingRuleEntry>(scope, id)?;
    let current: BindingRuleEntry = object::read_current(scope, &id)?;
    let mut rule = if *no_merge {
        BindingRuleEntry { id, auth_method: current.auth_method, ..BindingRuleEntry::default() }
    } else {
        current
    };
    content.apply_to(&mut rule)?;
    object::update(scope, format, &rule)
}

impl BindingRuleContent {
    fn apply_to(&self, rule: &mut BindingRuleEntry) -> anyhow::Result<()> {
        set_if_given(&mut rule.description, &self.description);
        set_if_given(&mut rule.bind_type, &self.bind_type);
        set_if_given(&mut rule.bind_name, &self.bind_name);
        if let Some(selector) = &self.selector {
            rule.selector.clone_from(selector);
        }
        if !self.bind_vars.is_empty() {
            rule.bind_vars = parse_variables(&self.bind_vars, '=')?;
        } else if rule.bind_type != "templated-policy" {
            // The servers reject variables for every other type.
            rule.bind_vars = None;
        }
        for (flag, value) in [("bind-name", &rule.bind_name), ("bind-type", &rule.bind_type)] {
            if value.is_empty() {
                bail!("Missing required '-{flag}' flag");
            }
        }
        Ok(())
    }
}

impl ManagedObject for BindingRuleEntry {
    const NOUN: &'static str = "binding rule";
    const COLUMNS: &'static [&'static str] = &["ID", "AuthMethod", "BindType", "BindName", "Selector"];

    fn cells(&self) -> Vec<String> {
        row([&self.id, &self.auth_method, &self.bind_type, &self.bind_name, &self.selector])
    }
}

impl PrintableObject for BindingRuleEntry {
    const HEADING: Option<&'static str> = Some("ID");

    fn describe(&self, meta: bool) -> ObjectText {
        let text = ObjectText::default().field("ID", &self.id).field("AuthMethod", &self.auth_method);
        let text = text.field("Description", &self.description).field("BindType", &self.bind_type);
        let text = text.field("BindName", &self.bind_name);
        let variables = self.bind_vars.as_ref().map(|variables| format!("Name: {}", variables.name));
        let text = text.item_if_set("BindVars", variables).field("Selector", &self.selector);
        text.meta_if(meta, "", self.create_index, self.modify_index)
    }
}
