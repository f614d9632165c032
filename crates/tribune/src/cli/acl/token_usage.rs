//! What `acl token list` and `acl token delete` add to Consul's commands: origins, last uses and dependents.

use tribune_api::diagnosis::list_names;
use tribune_client::acl::{self, TokenDependent, TokenEntry, TokenUsageBody};

use super::object;
use super::object_arguments::ListArguments;
use crate::cli::connection::ScopeArguments;
use crate::cli::output::{CommandResult, format_table, row};

pub(super) fn list(arguments: &ListArguments) -> CommandResult {
    let mut tokens: Vec<TokenEntry> = arguments.fetch(acl::list())?;
    let usage = read_usage(&arguments.scope, None);
    tokens.iter_mut().for_each(|token| usage.annotate(token));
    let code = arguments.print(&tokens)?;
    if !usage.gaps.is_empty() {
        eprintln!("Later uses may be missing: {}.", list_names(usage.gaps));
    }
    Ok(code)
}

/// Deletes without a question, as scripts expect.
pub(super) fn delete(scope: &ScopeArguments, accessor: &str) -> CommandResult {
    let usage = read_usage(scope, Some(accessor));
    let code = object::delete::<TokenEntry>(scope, accessor)?;
    if !usage.dependents.is_empty() {
        eprint!("Warning: these used the token:\n{}", format_dependents(&usage.dependents));
    }
    eprint!("{}", format_unknown_dependents(&usage.unreported, &usage.gaps));
    Ok(code)
}

/// A failure becomes a gap, because the command itself works without this.
fn read_usage(scope: &ScopeArguments, accessor: Option<&str>) -> TokenUsageBody {
    let query = scope.apply_to(acl::token_usage(accessor));
    let read =
        scope.connection.send("Error reading the use of tokens", async |client| match client.query(&query).await {
            // Neither Consul nor version 0.1 keeps a record.
            Err(error) if matches!(error.error_response(), Some((404, _))) => Ok(TokenUsageBody::default()),
            response => Ok(response?.value),
        });
    read.unwrap_or_else(|error| TokenUsageBody { gaps: vec![error.to_string()], ..TokenUsageBody::default() })
}

/// Formats a table of dependents, and what to do about them.
pub(super) fn format_dependents(dependents: &[TokenDependent]) -> String {
    let rows = dependents.iter().map(|it| row([&it.datacenter, &it.kind, &it.name, &it.node, &it.accessor_id]));
    format_table(&["Datacenter", "Kind", "Name", "Node", "Token"], rows)
        + "Give each a new token. Until an instance is registered again with one, it cannot recover from a failure.\n"
}

/// Says why further dependents may exist. Empty if none can.
pub(super) fn format_unknown_dependents(unreported: &[String], gaps: &[String]) -> String {
    let mut reasons = gaps.to_vec();
    if !unreported.is_empty() {
        reasons.push(format!("no report has come from {}", list_names(unreported.to_vec())));
    }
    if reasons.is_empty() {
        return String::new();
    }
    format!("Not every use of a token is known: {}.\n", list_names(reasons))
}
