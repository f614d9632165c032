//! Lookup, write and error handling shared by the commands for tokens, policies, roles, auth methods and binding rules.

use anyhow::{anyhow, bail};
use tribune_client::acl::{self, AclEntry};
use tribune_client::{ApiQuery, Client, Error};

use super::object_arguments::ObjectFormat;
use super::object_text::PrintableObject;
use crate::cli::connection::ScopeArguments;
use crate::cli::datacenter_names::warn_about_names_in;
use crate::cli::output::{CommandResult, succeed_with};

/// Length of a full UUID. A shorter ID is treated as a prefix.
const UUID_LENGTH: usize = 36;

/// Accessor ID of the anonymous token.
pub(super) const ANONYMOUS_ID: &str = "00000000-0000-0000-0000-000000000002";

/// A kind of object that commands can create, update and delete.
pub(in crate::cli) trait ManagedObject: AclEntry + PrintableObject {
    /// The name of the kind in messages.
    const NOUN: &'static str;
    /// The name of the key field in messages.
    const KEY_NAME: &'static str = "ID";
    /// The flag that selects an object by its ID.
    const ID_FLAG: &'static str = "id";
    /// The aliases of built-in objects, with their IDs.
    const ALIASES: &'static [(&'static str, &'static str)] = &[];
    /// The column headings of a table of such objects.
    const COLUMNS: &'static [&'static str];

    /// Returns the object's cells in the order of [`Self::COLUMNS`]. They never contain a secret.
    fn cells(&self) -> Vec<String>;

    /// Returns the object's name, if it has one in addition to its key.
    fn name(&self) -> &str {
        ""
    }
}

/// Returns the full ID of the object whose ID starts with `start`.
pub(super) fn find_id<T: ManagedObject>(scope: &ScopeArguments, failure: &str, start: &str) -> anyhow::Result<String> {
    // An unset shell variable would otherwise match the only object.
    if start.is_empty() {
        bail!("{failure}: the ID is empty");
    }
    if let Some(&(_, id)) = T::ALIASES.iter().find(|(alias, _)| *alias == start) {
        return Ok(id.to_owned());
    }
    if start.len() == UUID_LENGTH {
        return Ok(start.to_owned());
    }
    let all: Vec<T> = scope.query(failure, acl::list())?;
    let short = T::NOUN.rsplit(' ').next().unwrap_or(T::NOUN);
    let mut matching = all.iter().filter(|object| object.key().starts_with(start));
    match (matching.next(), matching.next()) {
        (Some(object), None) => Ok(object.key().to_owned()),
        (Some(_), Some(_)) => bail!("{failure}: Partial {short} ID is not unique"),
        (None, _) => bail!("{failure}: No such {short} ID with prefix: {start}"),
    }
}

/// Resolves the `-id` flag to a full ID.
pub(super) fn determine_id<T: ManagedObject>(scope: &ScopeArguments, start: &str) -> anyhow::Result<String> {
    find_id::<T>(scope, &format!("Error determining {} ID", T::NOUN), start)
}

/// Resolves the `-id` flag of an update, where it is required.
pub(super) fn determine_id_for_update<T: ManagedObject>(scope: &ScopeArguments, start: &str) -> anyhow::Result<String> {
    if start.is_empty() {
        bail!("Cannot update a {} without specifying the -{} parameter", T::NOUN, T::ID_FLAG);
    }
    determine_id::<T>(scope, start)
}

/// Reads the object with this key. Fails with a "not found" message if it does not exist.
pub(super) fn read<T: ManagedObject>(scope: &ScopeArguments, failure: &str, key: &str) -> anyhow::Result<T> {
    query_one(scope, failure, acl::read(key), T::KEY_NAME, key)
}

/// Reads the current version of an object before an update.
pub(super) fn read_current<T: ManagedObject>(scope: &ScopeArguments, key: &str) -> anyhow::Result<T> {
    read(scope, &format!("Error when retrieving current {}", T::NOUN), key)
}

/// Queries a single object. `field` and `value` name it in the "not found" message.
pub(super) fn query_one<T: ManagedObject>(
    scope: &ScopeArguments,
    failure: &str,
    query: ApiQuery<T>,
    field: &str,
    value: &str,
) -> anyhow::Result<T> {
    let query = scope.apply_to(query);
    let found = scope.connection.send(failure, async |client| match client.query(&query).await {
        Ok(response) => Ok(Some(response.value)),
        Err(Error::Refused { status: 404, .. }) => Ok(None),
        Err(error) => Err(error),
    })?;
    found.ok_or_else(|| anyhow!("{} not found with {field} {value:?}", capitalize(T::NOUN)))
}

/// Creates an object and prints the result.
pub(super) fn create<T: ManagedObject>(scope: &ScopeArguments, format: &ObjectFormat, object: &T) -> CommandResult {
    let create = async |client: Client| client.create_acl_object(object, scope.datacenter()).await;
    let created = scope.connection.send(&format!("Failed to create new {}", T::NOUN), create)?;
    warn_about_names_in(&scope.connection, object);
    format.print(&created)
}

/// Updates an object and prints the result.
pub(super) fn update<T: ManagedObject>(scope: &ScopeArguments, format: &ObjectFormat, object: &T) -> CommandResult {
    let update = async |client: Client| client.update_acl_object(object, scope.datacenter()).await;
    let updated = scope.connection.send(&format!("Error updating {} {:?}", T::NOUN, object.key()), update)?;
    warn_about_names_in(&scope.connection, object);
    format.print(&updated)
}

pub(super) fn delete<T: ManagedObject>(scope: &ScopeArguments, key: &str) -> CommandResult {
    let delete = async |client: Client| client.delete_acl_object::<T>(key, scope.datacenter()).await;
    scope.connection.send(&format!("Error deleting {} {key:?}", T::NOUN), delete)?;
    succeed_with(format!("{} {key:?} deleted successfully\n", capitalize(T::NOUN)))
}

fn capitalize(noun: &str) -> String {
    noun[..1].to_uppercase() + &noun[1..]
}

/// Sets `field` to the flag's value, unless that is empty.
pub(super) fn set_if_given(field: &mut String, given: &str) {
    if !given.is_empty() {
        given.clone_into(field);
    }
}
