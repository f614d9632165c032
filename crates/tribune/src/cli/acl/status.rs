//! `tribune acl status`: lists the permissions that tokens lack, now or under `default_policy = "deny"`.

use jiff::Timestamp;
use tribune_api::diagnosis::format_age;
use tribune_client::acl::{self, RefusalBody, RefusalsBody};

use super::object::ANONYMOUS_ID;
use crate::cli::connection::ConnectionArguments;
use crate::cli::output::{CommandResult, OutputFormat};
use crate::columns::align_columns;

/// Maximum number of names shown per row. The API response has all of them.
const NAMES_MAX: usize = 3;

/// Shows ACL denials of the last hour by token, including requests that default_policy = "deny" would deny.
///
/// First enable ACLs with acl.enabled = true and default_policy = "allow". Nothing is denied then, but every request
/// that "deny" would reject is counted here. Set default_policy = "deny" once the list is empty.
#[derive(Debug, clap::Args)]
pub(in crate::cli) struct AclStatusArguments {
    #[command(flatten)]
    format: OutputFormat,
    #[command(flatten)]
    connection: ConnectionArguments,
}

pub(super) fn run(arguments: &AclStatusArguments) -> CommandResult {
    let refusals = arguments.connection.query("Error querying ACL denials", acl::refusals())?;
    arguments.format.print(&refusals, |refusals| format_status(refusals, Timestamp::now()))
}

fn format_status(status: &RefusalsBody, now: Timestamp) -> String {
    let (would, did): (Vec<_>, Vec<_>) = status.refusals.iter().partition(|refusal| refusal.dry_run);
    let mut text = format!("ACLs are enabled with default_policy = {:?}.\n", status.default_policy);
    if !would.is_empty() {
        text.push_str("\nRequests in the last hour that \"deny\" would reject:\n\n");
        text.push_str(&table(&would, now));
    }
    if !did.is_empty() {
        text.push_str("\nDenied in the last hour:\n\n");
        text.push_str(&table(&did, now));
    }
    for server in &status.unanswered {
        text.push_str(&format!("\nNo report from {server}\n"));
    }
    text.push_str(&next_steps(status));
    text
}

fn table(refusals: &[&RefusalBody], now: Timestamp) -> String {
    let header = ["Token", "Lacks", "On", "Count", "Last"].map(str::to_owned).to_vec();
    let rows = refusals.iter().map(|refusal| {
        let last = refusal.last.parse().map_or_else(|_| refusal.last.clone(), |last| format_age(last, now) + " ago");
        let permission = format!("{}:{}", refusal.resource, refusal.access);
        vec![describe_token(refusal), permission, describe_names(&refusal.names), refusal.count.to_string(), last]
    });
    align_columns(&[header].into_iter().chain(rows).collect::<Vec<_>>())
}

fn describe_token(refusal: &RefusalBody) -> String {
    if refusal.accessor_id == ANONYMOUS_ID {
        return "(none)".to_owned();
    }
    let id = refusal.accessor_id.split('-').next().unwrap_or_default();
    format!("{id} {}", refusal.description).trim_end().to_owned()
}

fn describe_names(names: &[String]) -> String {
    let shown = names.iter().take(NAMES_MAX).map(|name| if name.is_empty() { "(all)" } else { name });
    let more = if names.len() > NAMES_MAX { ", …" } else { "" };
    format!("{}{more}", shown.collect::<Vec<_>>().join(", "))
}

/// Returns suggested fixes, each with a command.
fn next_steps(status: &RefusalsBody) -> String {
    let mut steps = Vec::new();
    let (without, with): (Vec<_>, Vec<_>) =
        status.refusals.iter().partition(|refusal| refusal.accessor_id == ANONYMOUS_ID);
    if !without.is_empty() {
        steps.push("To create tokens for applications: tribune acl token create -h".to_owned());
        steps.push("If a host was set up without init or an invitation, give it tokens: tribune acl setup".to_owned());
    }

    if let Some(first) = with.first() {
        let id = &first.accessor_id;
        let name = first.names.first().map_or("", String::as_str);
        steps.push(format!(
            "To see which rule a token lacks: tribune acl why -accessor={id} {}:{} {name}",
            first.resource, first.access
        ));
    }

    if steps.is_empty() && status.default_policy == "allow" && status.unanswered.is_empty() {
        return "\nNo request in the last hour would be rejected by \"deny\".\nIf all applications ran in that time, \
             set acl.default_policy = \"deny\" on all agents and restart the servers one at a time.\n"
            .to_owned();
    }
    if steps.is_empty() {
        return "\nNo requests were denied in the last hour.\n".to_owned();
    }
    let steps: String = steps.iter().map(|step| format!("   {}\n", step.trim_end())).collect();
    format!("\nNext steps:\n{steps}   A fixed entry disappears immediately, or an hour after it was last seen.\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn refusal(accessor: &str, permission: (&str, &str), names: &[&str], dry_run: bool) -> RefusalBody {
        RefusalBody {
            accessor_id: accessor.to_owned(),
            description: if accessor == ANONYMOUS_ID { "Anonymous Token" } else { "CI" }.to_owned(),
            resource: permission.0.to_owned(),
            access: permission.1.to_owned(),
            names: names.iter().map(ToString::to_string).collect(),
            count: 12,
            last: "2026-01-01T00:00:00Z".to_owned(),
            dry_run,
        }
    }

    fn check(default_policy: &str, refusals: Vec<RefusalBody>, expected: &str) {
        let body = RefusalsBody { default_policy: default_policy.to_owned(), refusals, ..RefusalsBody::default() };
        let text = format_status(&body, "2026-01-01T00:02:00Z".parse().unwrap());
        assert_eq!(text, expected);
    }

    #[test]
    fn denials_are_listed_with_next_steps() {
        let refusals = vec![
            refusal(ANONYMOUS_ID, ("node", "read"), &["", "n1"], true),
            refusal("5f6a4fa9-d1e2-4d1a-8f0a-ecdcbd94a800", ("key", "write"), &["a", "b", "c", "d"], true),
        ];
        let expected = "\
ACLs are enabled with default_policy = \"allow\".

Requests in the last hour that \"deny\" would reject:

Token        Lacks      On          Count  Last
(none)       node:read  (all), n1   12     2 min ago
5f6a4fa9 CI  key:write  a, b, c, …  12     2 min ago

Next steps:
   To create tokens for applications: tribune acl token create -h
   If a host was set up without init or an invitation, give it tokens: tribune acl setup
   To see which rule a token lacks: tribune acl why -accessor=5f6a4fa9-d1e2-4d1a-8f0a-ecdcbd94a800 key:write a
   A fixed entry disappears immediately, or an hour after it was last seen.
";
        check("allow", refusals, expected);
    }

    #[test]
    fn status_without_denials_suggests_default_deny() {
        let expected = "\
ACLs are enabled with default_policy = \"allow\".

No request in the last hour would be rejected by \"deny\".
If all applications ran in that time, set acl.default_policy = \"deny\" on all agents and restart the servers one at a time.
";
        check("allow", vec![], expected);
        let expected =
            "ACLs are enabled with default_policy = \"deny\".\n\nNo requests were denied in the last hour.\n";
        check("deny", vec![], expected);
    }
}
