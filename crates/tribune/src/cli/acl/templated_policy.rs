//! `tribune acl templated-policy`: lists, shows and previews policy templates.

use std::collections::BTreeMap;

use anyhow::bail;
use serde_json::Value;
use tribune_client::acl::{self, PolicyTemplateBody};

use super::object_arguments::ObjectFormat;
use super::object_text::{ObjectText, PrintableObject};
use super::template_arguments::read_templated_policies;
use crate::cli::connection::ScopeArguments;
use crate::cli::output::CommandResult;

/// Shows and previews policy templates.
#[derive(Debug, clap::Subcommand)]
pub(in crate::cli) enum AclTemplatedPolicyCommand {
    List(TemplateListArguments),
    Preview(TemplatePreviewArguments),
    Read(TemplateReadArguments),
}

/// Lists all templates.
#[derive(Debug, clap::Args)]
pub(in crate::cli) struct TemplateListArguments {
    #[command(flatten)]
    format: ObjectFormat,
    #[command(flatten)]
    scope: ScopeArguments,
}

/// Shows the policy that a template generates, without storing it.
#[derive(Debug, clap::Args)]
pub(in crate::cli) struct TemplatePreviewArguments {
    /// The template, such as builtin/service.
    #[arg(long, value_name = "NAME", default_value = "", hide_default_value = true)]
    name: String,
    /// File with one templated policy and its variables, in HCL or JSON.
    #[arg(long, value_name = "FILE", default_value = "", hide_default_value = true)]
    file: String,
    /// A variable, such as name:web.
    #[arg(long, value_name = "VARIABLE:VALUE")]
    var: Vec<String>,
    #[command(flatten)]
    format: ObjectFormat,
    #[command(flatten)]
    scope: ScopeArguments,
}

/// Shows a template and its variables.
#[derive(Debug, clap::Args)]
pub(in crate::cli) struct TemplateReadArguments {
    /// The template, such as builtin/service.
    #[arg(long, value_name = "NAME", default_value = "", hide_default_value = true)]
    name: String,
    #[command(flatten)]
    format: ObjectFormat,
    #[command(flatten)]
    scope: ScopeArguments,
}

pub(super) fn run(command: &AclTemplatedPolicyCommand) -> CommandResult {
    match command {
        AclTemplatedPolicyCommand::List(TemplateListArguments { format, scope }) => {
            let all = scope.query("Failed to retrieve the templated policies list", acl::templated_policies())?;
            format.print_names(&all)
        }
        AclTemplatedPolicyCommand::Preview(arguments) => preview(arguments),
        AclTemplatedPolicyCommand::Read(TemplateReadArguments { name, format, scope }) => {
            require_name(name)?;
            format
                .print(&scope.query(&format!("Error reading templated policy {name:?}"), acl::templated_policy(name))?)
        }
    }
}

fn preview(arguments: &TemplatePreviewArguments) -> CommandResult {
    let TemplatePreviewArguments { name, file, var, format, scope } = arguments;
    let policies = read_templated_policies(name, file, var)?;
    let [policy] = policies.as_slice() else {
        bail!("Must specify exactly one templated policy, with -name or -file");
    };
    let variables = policy.template_variables.clone().unwrap_or_default();
    let preview = async |client: tribune_client::Client| {
        client.preview_templated_policy(&policy.template_name, &variables, scope.datacenter()).await
    };
    format.print(&scope.connection.send("Failed to generate the templated policy preview", preview)?)
}

fn require_name(name: &str) -> anyhow::Result<()> {
    if name.is_empty() {
        bail!("Must specify the -name parameter");
    }
    Ok(())
}

impl PrintableObject for PolicyTemplateBody {
    const HEADING: Option<&'static str> = Some("Name");
    const LABEL_WIDTH: usize = 17;

    fn describe(&self, meta: bool) -> ObjectText {
        let text = ObjectText::default().field("Name", &self.template_name);
        let text = text.field_if_set("Description", Some(&self.description));
        let variables = variables_of(&self.schema);
        let usage = if variables.is_empty() {
            format!("tribune acl token create -templated-policy {}", self.template_name)
        } else {
            format!("tribune acl token create -templated-policy {} -var name:VALUE", self.template_name)
        };
        let text = text.list("Input variables", variables).list("Example usage", vec![usage]);
        if !meta {
            return text;
        }
        text.ending(format!("Schema:\n{}\n\nRaw Template:\n{}\n", self.schema, self.template))
    }
}

/// Returns the names and descriptions of the variables in a JSON schema.
fn variables_of(schema: &str) -> Vec<String> {
    let schema: Value = serde_json::from_str(schema).unwrap_or_default();
    let properties: BTreeMap<String, Value> = serde_json::from_value(schema["properties"].clone()).unwrap_or_default();
    let describe = |(name, about): (&String, &Value)| match about["description"].as_str() {
        Some(text) => format!("{name}: {text}"),
        None => name.clone(),
    };
    properties.iter().map(describe).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn template_variables_are_read_from_the_schema() {
        let schema = r#"{"type":"object","properties":{"name":{"type":"string","description":"the service"}}}"#;
        assert_eq!(variables_of(schema), ["name: the service"]);
        assert!(variables_of("").is_empty());
    }
}
