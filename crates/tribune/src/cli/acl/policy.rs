//! `tribune acl policy`: manages policies, which are named sets of rules.

use anyhow::bail;
use tribune_api::acl::lint_rules;
use tribune_client::acl::PolicyEntry;

use super::object::{self, ManagedObject, set_if_given};
use super::object_arguments::{
    ByIdOrName, DeleteArguments, ListArguments, ObjectFormat, ObjectSelector, ReadArguments,
};
use super::object_text::{ObjectText, PrintableObject};
use crate::cli::connection::ScopeArguments;
use crate::cli::flag::read_text;
use crate::cli::output::{CommandResult, row};

/// Manages policies, which are named sets of rules.
#[derive(Debug, clap::Subcommand)]
pub(in crate::cli) enum AclPolicyCommand {
    Create(PolicyCreateArguments),
    /// Deletes a policy. Tokens and roles that link to it lose it immediately.
    Delete(DeleteArguments<ByIdOrName>),
    /// Lists all policies, without their rules.
    List(ListArguments),
    /// Shows a policy with its rules.
    Read(ReadArguments<ByIdOrName>),
    Update(PolicyUpdateArguments),
}

/// The fields of a policy.
#[derive(Debug, clap::Args)]
struct PolicyContent {
    /// Description of the policy.
    #[arg(long, value_name = "TEXT")]
    description: Option<String>,
    /// The rules as text, @file, or - for standard input.
    #[arg(long, value_name = "RULES")]
    rules: Option<String>,
    /// Datacenter in which the policy applies. Defaults to all. Can be repeated.
    #[arg(long, value_name = "DATACENTER")]
    valid_datacenter: Vec<String>,
}

/// Creates a policy.
#[derive(Debug, clap::Args)]
pub(in crate::cli) struct PolicyCreateArguments {
    /// Name of the policy.
    #[arg(long, value_name = "NAME", default_value = "", hide_default_value = true)]
    name: String,
    #[command(flatten)]
    content: PolicyContent,
    #[command(flatten)]
    format: ObjectFormat,
    #[command(flatten)]
    scope: ScopeArguments,
}

/// Updates a policy. Omitted fields are unchanged. Pass both -id and -name to rename it.
#[derive(Debug, clap::Args)]
pub(in crate::cli) struct PolicyUpdateArguments {
    #[command(flatten)]
    selector: ByIdOrName,
    #[command(flatten)]
    content: PolicyContent,
    /// Clears omitted fields.
    #[arg(long)]
    no_merge: bool,
    #[command(flatten)]
    format: ObjectFormat,
    #[command(flatten)]
    scope: ScopeArguments,
}

pub(super) fn run(command: &AclPolicyCommand) -> CommandResult {
    match command {
        AclPolicyCommand::Create(arguments) => create(arguments),
        AclPolicyCommand::Delete(arguments) => arguments.run::<PolicyEntry>(),
        AclPolicyCommand::List(arguments) => arguments.run::<PolicyEntry>(),
        AclPolicyCommand::Read(arguments) => arguments.run::<PolicyEntry>(),
        AclPolicyCommand::Update(arguments) => update(arguments),
    }
}

fn create(arguments: &PolicyCreateArguments) -> CommandResult {
    let PolicyCreateArguments { name, content, format, scope } = arguments;
    if name.is_empty() {
        bail!("Missing require '-name' flag");
    }
    let mut policy = PolicyEntry { name: name.clone(), ..PolicyEntry::default() };
    content.apply_to(&mut policy)?;
    object::create(scope, format, &policy)
}

fn update(arguments: &PolicyUpdateArguments) -> CommandResult {
    let PolicyUpdateArguments { selector, content, no_merge, format, scope } = arguments;
    let id = selector.find::<PolicyEntry>(scope)?;
    let mut policy =
        if *no_merge { PolicyEntry { id, ..PolicyEntry::default() } } else { object::read_current(scope, &id)? };
    set_if_given(&mut policy.name, &selector.name);
    content.apply_to(&mut policy)?;
    object::update(scope, format, &policy)
}

impl PolicyContent {
    fn apply_to(&self, policy: &mut PolicyEntry) -> anyhow::Result<()> {
        if let Some(description) = &self.description {
            policy.description.clone_from(description);
        }
        if let Some(rules) = &self.rules {
            let text = read_text("Error loading rules:", rules)?;
            // The server refuses rules that cannot be parsed.
            for warning in lint_rules(&text, rules.strip_prefix('@').unwrap_or("-rules")).unwrap_or_default() {
                eprintln!("warning: {warning}");
            }
            policy.rules = Some(text);
        }
        if !self.valid_datacenter.is_empty() {
            policy.datacenters = Some(self.valid_datacenter.clone());
        }
        Ok(())
    }
}

impl ManagedObject for PolicyEntry {
    const NOUN: &'static str = "policy";
    const ALIASES: &'static [(&'static str, &'static str)] = &[
        ("global-management", "00000000-0000-0000-0000-000000000001"),
        ("builtin/global-read-only", "00000000-0000-0000-0000-000000000002"),
    ];
    const COLUMNS: &'static [&'static str] = &["ID", "Name", "Datacenters", "Description"];

    fn cells(&self) -> Vec<String> {
        let datacenters = self.datacenters.as_deref().unwrap_or_default().join(", ");
        row([&self.id, &self.name, if datacenters.is_empty() { "all" } else { &datacenters }, &self.description])
    }

    fn name(&self) -> &str {
        &self.name
    }
}

impl PrintableObject for PolicyEntry {
    const HEADING: Option<&'static str> = Some("Name");

    fn describe(&self, meta: bool) -> ObjectText {
        let datacenters = self.datacenters.as_deref().unwrap_or_default().join(", ");
        let text = ObjectText::default().field("ID", &self.id).field("Name", &self.name);
        let text = text.field("Description", &self.description).field("Datacenters", datacenters);
        let text = text.meta_if(meta, &self.hash, self.create_index, self.modify_index);
        match &self.rules {
            Some(rules) => text.ending(format!("Rules:\n{rules}")),
            None => text,
        }
    }
}
