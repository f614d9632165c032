//! `tribune acl why -who`: lists everything that has a permission, and says what the list cannot include.

use anyhow::bail;
use tribune_client::acl::{AclExplainRequest, AclRuleSource, BindingHolderBody, HolderBody, HoldersBody};
use tribune_client::{Client, Error};

use crate::cli::connection::ScopeArguments;
use crate::cli::output::{
    CommandResult, OutputFormat, format_table, printable, replace_controls, row, succeed_with, succeed_with_json,
};

const FAILED: &str = "Error listing who has the permission";

/// Maximum number of tokens in the table, which is more than anyone reads. JSON has all.
const TABLE_TOKENS_MAX: usize = 200;

pub(super) fn run(
    requested: &str,
    request: &AclExplainRequest,
    format: &OutputFormat,
    scope: &ScopeArguments,
) -> CommandResult {
    let tokens_max = (!format.is_json()).then_some(TABLE_TOKENS_MAX);
    let list = async |client: Client| match client.permission_holders(request, tokens_max, scope.datacenter()).await {
        Err(Error::Refused { status: 404, .. }) => Ok(None),
        listed => listed.map(Some),
    };
    let Some(holders) = scope.connection.send(FAILED, list)? else {
        bail!("{FAILED}: the agent and its servers must run Tribune 0.2.0 or later");
    };
    if format.is_json() {
        return succeed_with_json(&holders);
    }
    succeed_with(format_holders(requested, &holders) + &describe_omissions(request, &holders))
}

fn format_holders(requested: &str, holders: &HoldersBody) -> String {
    let HoldersBody { datacenter, default_policy, token_count, tokens, .. } = holders;
    let noun = if *token_count == 1 { "token has" } else { "tokens have" };
    let mut text = replace_controls(&format!("{token_count} {noun} {requested} in {datacenter}.")) + "\n";
    let by_default = if holders.allowed_by_default { "allows it to every token" } else { "does not allow it" };
    text += &replace_controls(&format!("Without a rule for it, default_policy {default_policy:?} {by_default}."));
    let anonymous = if holders.anonymous { "allows" } else { "denies" };
    text += &format!("\nThe anonymous token {anonymous} it to requests without a token.\n");

    text += &section(&["Token", "Person", "Description", "Through"], tokens.iter().map(token_row).collect());
    if tokens.len() < *token_count {
        text += &format!("… and {} more, which -format=json lists\n", token_count - tokens.len());
    }
    let roles = holders.roles.iter().map(|role| row([&role.name, &describe_sources(role)]));
    text += &section(&["Role", "Through"], roles.collect());
    text += &section(&["Policy", "Rule"], holders.policies.iter().map(|it| row([&it.name, &it.rule])).collect());
    let bindings = holders.binding_rules.iter().map(binding_row).collect();
    text + &section(&["Binding rule", "Auth method", "Selector", "Grants"], bindings)
}

/// Formats a table after an empty line, or nothing if it has no rows.
fn section(headings: &[&str], rows: Vec<Vec<String>>) -> String {
    if rows.is_empty() { String::new() } else { format!("\n{}", format_table(headings, rows)) }
}

fn token_row(token: &HolderBody) -> Vec<String> {
    let person = token.person.as_ref().map(|person| format!("{} ({})", person.name, person.auth_method));
    vec![token.id.clone(), person.unwrap_or_default(), printable(&token.name), describe_sources(token)]
}

fn binding_row(rule: &BindingHolderBody) -> Vec<String> {
    let mut grant = format!("{} {}", rule.bind_type, rule.granting_name);
    if rule.bind_name.contains("${") {
        grant += &format!(", from {}", rule.bind_name);
    }
    let selector = if rule.selector.is_empty() { "(every login)" } else { &rule.selector };
    row([&rule.id, &rule.auth_method, selector, &grant])
}

fn describe_sources(holder: &HolderBody) -> String {
    if holder.rule.is_empty() {
        return "default_policy".to_owned();
    }
    let describe = |source: &AclRuleSource| {
        let own = match (&source.policy, &source.templated_policy) {
            (Some(policy), _) => format!("policy {}", policy.name),
            (None, template) => format!("{} {}", template.as_deref().unwrap_or_default(), source.name),
        };
        let role = source.role.as_ref().map(|role| format!(" of role {}", role.name));
        own.trim_end().to_owned() + &role.unwrap_or_default()
    };
    holder.granted_by.iter().map(describe).collect::<Vec<_>>().join(", ")
}

fn describe_omissions(request: &AclExplainRequest, holders: &HoldersBody) -> String {
    let mut text = "\nNot listed:\n  Tokens with acl:write, which can grant themselves any permission.\n".to_owned();
    if !holders.unseen_datacenters.is_empty() {
        let others = replace_controls(&holders.unseen_datacenters.join(", "));
        text += &format!("  The local tokens and binding rules of {others}. Ask each with -datacenter.\n");
    }
    if ["agent", "node"].contains(&request.resource.as_str()) {
        text += "  The recovery tokens in the configuration of agents.\n";
    }
    text
}
