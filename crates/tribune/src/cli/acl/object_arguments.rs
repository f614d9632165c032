//! Flags shared by the commands for all ACL object kinds: object selection and output format.

use std::collections::BTreeMap;
use std::io::{self, IsTerminal};

use anyhow::bail;
use tribune_api::json;
use tribune_client::acl;

use super::object::{self, ManagedObject};
use super::object_text::{PrintableObject, format_list};
use crate::cli::connection::ScopeArguments;
use crate::cli::output::{CommandResult, format_table, replace_controls, succeed_with};

/// Output options. An unknown format is rejected before any request is sent.
#[derive(Debug, clap::Args)]
pub(in crate::cli) struct ObjectFormat {
    /// Output format: `pretty` or `json`.
    #[arg(long, value_name = "FORMAT", default_value = "pretty", value_parser = parse_format)]
    format: FormatName,
    /// Also shows hashes and Raft indexes.
    #[arg(long)]
    meta: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum FormatName {
    Pretty,
    Json,
}

fn parse_format(name: &str) -> Result<FormatName, String> {
    match name {
        "pretty" => Ok(FormatName::Pretty),
        "json" => Ok(FormatName::Json),
        _ => Err(format!("Unknown format: {name}")),
    }
}

impl ObjectFormat {
    pub(super) fn print<T: PrintableObject>(&self, object: &T) -> CommandResult {
        match self.format {
            FormatName::Json => succeed_with(String::from_utf8(json::to_vec(object, json::Layout::Pretty)?)?),
            FormatName::Pretty => succeed_with(object.describe(self.meta).format(T::LABEL_WIDTH) + "\n"),
        }
    }

    /// Prints the keys of a map, or all of it as JSON.
    pub(super) fn print_names<T: PrintableObject>(&self, objects: &BTreeMap<String, T>) -> CommandResult {
        match self.format {
            FormatName::Json => succeed_with(String::from_utf8(json::to_vec(objects, json::Layout::Pretty)?)?),
            FormatName::Pretty => {
                let names: String = objects.keys().map(|name| replace_controls(name) + "\n").collect();
                succeed_with(names + "\n")
            }
        }
    }

    pub(super) fn print_list<T: PrintableObject>(&self, objects: &[T]) -> CommandResult {
        match self.format {
            FormatName::Json => succeed_with(String::from_utf8(json::to_vec(objects, json::Layout::Pretty)?)?),
            FormatName::Pretty => succeed_with(format_list(objects, self.meta)),
        }
    }
}

/// Flags that select an object.
pub(in crate::cli) trait ObjectSelector: clap::Args {
    /// Returns the key of the selected object.
    fn find<T: ManagedObject>(&self, scope: &ScopeArguments) -> anyhow::Result<String>;
}

/// Selects an object by ID.
#[derive(Debug, clap::Args)]
pub(in crate::cli) struct ById {
    /// ID of the object, or a unique prefix.
    #[arg(long, value_name = "ID", default_value = "", hide_default_value = true)]
    id: String,
}

impl ObjectSelector for ById {
    fn find<T: ManagedObject>(&self, scope: &ScopeArguments) -> anyhow::Result<String> {
        if self.id.is_empty() {
            bail!("Must specify the -id parameter");
        }
        object::determine_id::<T>(scope, &self.id)
    }
}

/// Selects an object by ID or name.
#[derive(Debug, clap::Args)]
pub(in crate::cli) struct ByIdOrName {
    /// ID of the object, or a unique prefix.
    #[arg(long, value_name = "ID", default_value = "", hide_default_value = true)]
    pub(super) id: String,
    /// Name of the object.
    #[arg(long, value_name = "NAME", default_value = "", hide_default_value = true)]
    pub(super) name: String,
}

impl ObjectSelector for ByIdOrName {
    fn find<T: ManagedObject>(&self, scope: &ScopeArguments) -> anyhow::Result<String> {
        if !self.id.is_empty() {
            return object::determine_id::<T>(scope, &self.id);
        }
        if self.name.is_empty() {
            bail!("Must specify either the -id or -name parameters");
        }
        let failure = format!("Error determining {} ID", T::NOUN);
        let all: Vec<T> = scope.query(&failure, acl::list())?;
        match all.iter().find(|object| object.name() == self.name) {
            Some(object) => Ok(object.key().to_owned()),
            None => bail!("{failure}: No such {} with name {}", T::NOUN, self.name),
        }
    }
}

/// Selects an object whose key is its name.
#[derive(Debug, clap::Args)]
pub(in crate::cli) struct ByName {
    /// Name of the object.
    #[arg(long, value_name = "NAME", default_value = "", hide_default_value = true)]
    name: String,
}

impl ObjectSelector for ByName {
    fn find<T: ManagedObject>(&self, _: &ScopeArguments) -> anyhow::Result<String> {
        if self.name.is_empty() {
            bail!("Must specify the -name parameter");
        }
        Ok(self.name.clone())
    }
}

/// Flags of a command that shows one object.
#[derive(Debug, clap::Args)]
pub(in crate::cli) struct ReadArguments<S: clap::Args> {
    #[command(flatten)]
    pub(super) selector: S,
    #[command(flatten)]
    pub(super) format: ObjectFormat,
    #[command(flatten)]
    pub(super) scope: ScopeArguments,
}

impl<S: ObjectSelector> ReadArguments<S> {
    pub(super) fn run<T: ManagedObject>(&self) -> CommandResult {
        let key = self.selector.find::<T>(&self.scope)?;
        self.format.print(&object::read::<T>(&self.scope, &format!("Error reading {} {key:?}", T::NOUN), &key)?)
    }
}

/// Flags of a command that deletes an object.
#[derive(Debug, clap::Args)]
pub(in crate::cli) struct DeleteArguments<S: clap::Args> {
    #[command(flatten)]
    pub(super) selector: S,
    #[command(flatten)]
    pub(super) scope: ScopeArguments,
}

impl<S: ObjectSelector> DeleteArguments<S> {
    pub(super) fn run<T: ManagedObject>(&self) -> CommandResult {
        object::delete::<T>(&self.scope, &self.selector.find::<T>(&self.scope)?)
    }
}

/// Flags of a command that lists objects.
#[derive(Debug, clap::Args)]
pub(in crate::cli) struct ListArguments {
    /// Output format. Defaults to table on a terminal, and otherwise to pretty, which is Consul's format.
    #[arg(long, value_parser = ["table", "pretty", "json"])]
    format: Option<String>,
    /// Also shows hashes and Raft indexes. Makes pretty the default format, because the table omits them.
    #[arg(long)]
    meta: bool,
    #[command(flatten)]
    pub(super) scope: ScopeArguments,
}

impl ListArguments {
    pub(super) fn run<T: ManagedObject>(&self) -> CommandResult {
        self.run_with::<T>(acl::list())
    }

    pub(super) fn run_with<T: ManagedObject>(&self, query: tribune_client::ApiQuery<Vec<T>>) -> CommandResult {
        self.print(&self.fetch(query)?)
    }

    pub(super) fn fetch<T: ManagedObject>(&self, query: tribune_client::ApiQuery<Vec<T>>) -> anyhow::Result<Vec<T>> {
        self.scope.query(&format!("Failed to retrieve the {} list", T::NOUN), query)
    }

    pub(super) fn print<T: ManagedObject>(&self, objects: &[T]) -> CommandResult {
        let default = if io::stdout().is_terminal() && !self.meta { "table" } else { "pretty" };
        let format = match self.format.as_deref().unwrap_or(default) {
            "table" => return succeed_with(format_table(T::COLUMNS, objects.iter().map(T::cells))),
            "json" => FormatName::Json,
            _ => FormatName::Pretty,
        };
        ObjectFormat { format, meta: self.meta }.print_list(objects)
    }
}
