//! `tribune acl why`: explains which rule allows or denies an operation, or who may perform it.

mod holders;

use std::process::ExitCode;

use anyhow::{Context, bail};
use tribune_client::acl::{AclExplainRequest, AclExplanation, AclRuleSource, TokenEntry};
use tribune_client::{Client, Error};

use super::object;
use crate::cli::connection::ScopeArguments;
use crate::cli::output::{CommandResult, OutputFormat, succeed_with, succeed_with_json};

/// Exit code if the operation is denied. Exit code 1 means that there is no answer.
const DENIED: u8 = 2;

/// Explains which rule allows or denies an operation for a token, and how to change the outcome. Exits with 0 if it
/// is allowed, 2 if it is denied, and 1 on an error. With -who, lists everyone who may perform it.
#[derive(Debug, clap::Args)]
pub(in crate::cli) struct AclWhyArguments {
    /// Accessor ID of the token, or a unique prefix. Defaults to the token used for this request.
    #[arg(long, alias = "accessor-id", value_name = "ID", default_value = "", hide_default_value = true)]
    accessor: String,
    /// Lists the tokens, roles, policies and binding rules that have the permission. Needs acl:read.
    #[arg(long, conflicts_with = "accessor")]
    who: bool,
    /// The permission (key:write, service:read, operator:read …), then the resource's name if it has one.
    #[arg(value_name = "RESOURCE:ACCESS [NAME]")]
    words: Vec<String>,
    #[command(flatten)]
    format: OutputFormat,
    #[command(flatten)]
    scope: ScopeArguments,
}

pub(super) fn run(arguments: &AclWhyArguments) -> CommandResult {
    let AclWhyArguments { accessor, who, words, format, scope } = arguments;
    let mut request = parse_request(words)?;
    if *who {
        return holders::run(&words.join(" "), &request, format, scope);
    }
    if !accessor.is_empty() {
        request.accessor_id = object::determine_id::<TokenEntry>(scope, accessor)?;
    }
    let explain = async |client: Client| match client.explain_acl(&request, scope.datacenter()).await {
        Err(Error::Refused { status: 404, .. }) => Ok(None),
        explained => explained.map(Some),
    };
    let Some(explanation) = scope.connection.send("Error explaining the ACL decision", explain)? else {
        bail!("Error explaining the ACL decision: not supported by Consul");
    };
    let success = if format.is_json() {
        succeed_with_json(&explanation)?
    } else {
        succeed_with(format_explanation(&words.join(" "), &explanation))?
    };
    Ok(if explanation.allowed { success } else { ExitCode::from(DENIED) })
}

/// Parses arguments such as `key:write app/x`.
fn parse_request(words: &[String]) -> anyhow::Result<AclExplainRequest> {
    let (permission, name) = match words {
        [] => bail!("Error! Missing RESOURCE:ACCESS argument, such as key:write app/x"),
        [permission] => (permission, ""),
        [permission, name] => (permission, name.as_str()),
        several => bail!("Too many arguments (expected 1 or 2, got {})", several.len()),
    };
    let (resource, access) = permission
        .split_once(':')
        .with_context(|| format!("invalid permission {permission:?}: expected RESOURCE:ACCESS, such as key:write"))?;
    Ok(AclExplainRequest {
        resource: resource.to_owned(),
        access: access.to_owned(),
        segment: name.to_owned(),
        ..AclExplainRequest::default()
    })
}

fn format_explanation(requested: &str, explanation: &AclExplanation) -> String {
    let AclExplanation { allowed, rule, default_policy, granted_by, change } = explanation;
    let mut text = format!("{requested} is {}\n", if *allowed { "allowed" } else { "denied" });
    if rule.is_empty() {
        text.push_str(&format!("   because no rule of the token matches, and default_policy is {default_policy:?}\n"));
    } else {
        text.push_str(&format!("   because of the rule {rule}\n"));
        let sources =
            granted_by.iter().map(|source| format!("   which the token gets from {}\n", describe_source(source)));
        text.extend(sources);
    }

    let turned = if *allowed { "denied" } else { "allowed" };
    if let Some(old) = &change.replace {
        text.push_str(&format!("It would be {turned} with {} instead of {old}\n", change.add));
    } else if !change.add.is_empty() {
        text.push_str(&format!("It would be {turned} with {}\n", change.add));
    }
    text
}

fn describe_source(source: &AclRuleSource) -> String {
    let own = match (&source.policy, &source.templated_policy) {
        (Some(policy), _) => format!("the policy {:?}", policy.name),
        (None, Some(template)) if source.name.is_empty() => format!("the templated policy {template}"),
        (None, Some(template)) => format!("the templated policy {template} for {:?}", source.name),
        (None, None) => "itself".to_owned(),
    };
    match &source.role {
        Some(role) => format!("{own} of the role {:?}", role.name),
        None => own,
    }
}

#[cfg(test)]
mod tests {
    use tribune_client::acl::{AclLink, AclRuleChange};

    use super::*;

    #[test]
    fn permissions_are_parsed_in_the_format_of_denials() {
        let words = |line: &str| line.split(' ').map(str::to_owned).collect::<Vec<_>>();
        let requested = parse_request(&words("key:write app/x")).unwrap();
        assert_eq!(
            (requested.resource.as_str(), requested.access.as_str(), requested.segment.as_str()),
            ("key", "write", "app/x")
        );
        assert_eq!(parse_request(&words("operator:read")).unwrap().segment, "");
        for bad in ["key", "key:write a b"] {
            assert!(parse_request(&words(bad)).is_err(), "{bad}");
        }
        assert!(parse_request(&[]).is_err());
    }

    #[test]
    fn explanation_includes_the_rule_its_source_and_a_fix() {
        let link = |name: &str| Some(AclLink { name: name.into(), ..AclLink::default() });
        let source = AclRuleSource { role: link("dev"), policy: link("ops"), ..AclRuleSource::default() };
        let change = AclRuleChange { replace: Some("OLD".into()), add: "NEW".into() };
        let default_policy = "deny".to_owned();
        let explanation =
            AclExplanation { allowed: false, rule: "OLD".into(), default_policy, granted_by: vec![source], change };
        let expected = "\
key:write a is denied
   because of the rule OLD
   which the token gets from the policy \"ops\" of the role \"dev\"
It would be allowed with NEW instead of OLD
";
        assert_eq!(format_explanation("key:write a", &explanation), expected);
        let explanation = AclExplanation { rule: String::new(), change: AclRuleChange::default(), ..explanation };
        assert!(format_explanation("key:write a", &explanation).contains("default_policy is \"deny\""));
    }
}
