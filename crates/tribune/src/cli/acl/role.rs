//! `tribune acl role`: manages roles, which are named sets of grants.

use anyhow::bail;
use tribune_client::acl::{self, GrantsEntry, RoleEntry};

use super::grants::{AppendedDirectGrantArguments, GrantArguments, GrantUpdate, summarize_grants};
use super::object::{self, ManagedObject, set_if_given};
use super::object_arguments::{ByIdOrName, DeleteArguments, ListArguments, ObjectFormat, ReadArguments};
use super::object_text::{ObjectText, PrintableObject};
use super::template_arguments::{TemplateArguments, TemplateUpdateArguments};
use crate::cli::connection::ScopeArguments;
use crate::cli::output::{CommandResult, row};

/// Manages roles, which are named sets of policies and identities.
#[derive(Debug, clap::Subcommand)]
pub(in crate::cli) enum AclRoleCommand {
    Create(RoleCreateArguments),
    /// Deletes a role. Tokens that link to it lose it immediately.
    Delete(DeleteArguments<ByIdOrName>),
    /// Lists all roles.
    List(ListArguments),
    /// Shows a role.
    Read(ReadArguments<ByIdOrName>),
    Update(RoleUpdateArguments),
}

/// Creates a role.
#[derive(Debug, clap::Args)]
pub(in crate::cli) struct RoleCreateArguments {
    /// Name of the role.
    #[arg(long, value_name = "NAME", default_value = "", hide_default_value = true)]
    name: String,
    /// Description of the role.
    #[arg(long, value_name = "TEXT", default_value = "", hide_default_value = true)]
    description: String,
    #[command(flatten)]
    grants: GrantArguments,
    #[command(flatten)]
    templates: TemplateArguments,
    #[command(flatten)]
    format: ObjectFormat,
    #[command(flatten)]
    scope: ScopeArguments,
}

/// Updates a role. Omitted fields are unchanged. The -append flags add grants, as for a token. As in Consul,
/// -policy-name and the like also add to a role, although they replace a token's list. To replace, use -no-merge.
#[derive(Debug, clap::Args)]
pub(in crate::cli) struct RoleUpdateArguments {
    /// ID of the role, or a unique prefix.
    #[arg(long, value_name = "ID", default_value = "", hide_default_value = true)]
    id: String,
    /// Name of the role. With -id, its new name.
    #[arg(long, value_name = "NAME", default_value = "", hide_default_value = true)]
    name: String,
    /// Description of the role.
    #[arg(long, value_name = "TEXT", default_value = "", hide_default_value = true)]
    description: String,
    #[command(flatten)]
    grants: GrantArguments,
    #[command(flatten)]
    appended: AppendedDirectGrantArguments,
    #[command(flatten)]
    templates: TemplateUpdateArguments,
    /// Clears omitted fields.
    #[arg(long)]
    no_merge: bool,
    #[command(flatten)]
    format: ObjectFormat,
    #[command(flatten)]
    scope: ScopeArguments,
}

pub(super) fn run(command: &AclRoleCommand) -> CommandResult {
    match command {
        AclRoleCommand::Create(arguments) => create(arguments),
        AclRoleCommand::Delete(arguments) => arguments.run::<RoleEntry>(),
        AclRoleCommand::List(arguments) => arguments.run::<RoleEntry>(),
        AclRoleCommand::Read(arguments) => read(arguments),
        AclRoleCommand::Update(arguments) => update(arguments),
    }
}

fn create(arguments: &RoleCreateArguments) -> CommandResult {
    let RoleCreateArguments { name, description, grants, templates, format, scope } = arguments;
    if name.is_empty() {
        bail!("Missing require '-name' flag");
    }
    let grants = GrantsEntry { templated_policies: templates.read()?, ..grants.resolve(scope)? };
    if grants == GrantsEntry::default() {
        bail!(
            "Cannot create a role without specifying -policy-name, -policy-id, -service-identity, -node-identity, \
             -templated-policy-file or -templated-policy at least once"
        );
    }
    let name = name.clone();
    let description = description.clone();
    let role = RoleEntry { name, description, grants, ..RoleEntry::default() };
    object::create(scope, format, &role)
}

/// Shows a role. Names are resolved by the servers, which ignore case.
fn read(arguments: &ReadArguments<ByIdOrName>) -> CommandResult {
    let ReadArguments { selector: ByIdOrName { id, name }, format, scope } = arguments;
    if !id.is_empty() || name.is_empty() {
        return arguments.run::<RoleEntry>();
    }
    format.print(&read_named(scope, name)?)
}

fn read_named(scope: &ScopeArguments, name: &str) -> anyhow::Result<RoleEntry> {
    object::query_one(scope, &format!("Error reading role {name:?}"), acl::read_by_name(name), "name", name)
}

fn update(arguments: &RoleUpdateArguments) -> CommandResult {
    let RoleUpdateArguments { id, name, description, grants, appended, templates, no_merge, format, scope } = arguments;
    let appended = appended.resolve(scope)?;
    if *no_merge && appended != GrantsEntry::default() {
        bail!("Cannot use -no-merge with the -append flags: it would remove the existing grants");
    }
    let mut role = if id.is_empty() && !name.is_empty() {
        let found = read_named(scope, name)?;
        if *no_merge { RoleEntry { id: found.id, name: found.name, ..RoleEntry::default() } } else { found }
    } else {
        let id = object::determine_id_for_update::<RoleEntry>(scope, id)?;
        let mut role =
            if *no_merge { RoleEntry { id, ..RoleEntry::default() } } else { object::read_current(scope, &id)? };
        set_if_given(&mut role.name, name);
        role
    };
    set_if_given(&mut role.description, description);
    GrantUpdate::MERGE.apply(&mut role.grants, grants.resolve(scope)?);
    GrantUpdate::MERGE.apply(&mut role.grants, appended);
    templates.apply_to(&mut role.grants)?;
    object::update(scope, format, &role)
}

impl ManagedObject for RoleEntry {
    const NOUN: &'static str = "role";
    const COLUMNS: &'static [&'static str] = &["ID", "Name", "Description", "Grants"];

    fn cells(&self) -> Vec<String> {
        row([&self.id, &self.name, &self.description, &summarize_grants(&self.grants)])
    }

    fn name(&self) -> &str {
        &self.name
    }
}

impl PrintableObject for RoleEntry {
    const HEADING: Option<&'static str> = Some("Name");

    fn describe(&self, meta: bool) -> ObjectText {
        let text = ObjectText::default().field("ID", &self.id).field("Name", &self.name);
        let text = text.field("Description", &self.description);
        text.meta_if(meta, &self.hash, self.create_index, self.modify_index).grants(&self.grants)
    }
}
