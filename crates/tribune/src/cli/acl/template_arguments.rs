//! The flags and files that attach templated policies to tokens and roles.

use anyhow::{Context as _, bail, ensure};
use tribune_api::hcl::{self, ConfigFormat, ConfigNode, ConfigValue};
use tribune_client::acl::{GrantsEntry, TemplatedPolicyEntry, TemplatedPolicyVariables};

use super::grants::GrantUpdate;
use crate::cli::flag::read_text;

/// The templated policies of a new token or role.
#[derive(Debug, clap::Args)]
pub(super) struct TemplateArguments {
    /// Name of a templated policy, such as builtin/service.
    #[arg(long, value_name = "NAME", default_value = "", hide_default_value = true)]
    templated_policy: String,
    /// File with templated policies and their variables, in HCL or JSON.
    #[arg(long, value_name = "FILE", default_value = "", hide_default_value = true)]
    templated_policy_file: String,
    /// A variable of the templated policy, such as name:web.
    #[arg(long, value_name = "VARIABLE:VALUE")]
    var: Vec<String>,
}

/// A change to the templated policies of a token or role.
#[derive(Debug, clap::Args)]
pub(super) struct TemplateUpdateArguments {
    /// Adds a templated policy, such as builtin/service.
    #[arg(long, value_name = "NAME", default_value = "", hide_default_value = true)]
    append_templated_policy: String,
    /// Adds the templated policies in this file.
    #[arg(long, value_name = "FILE", default_value = "", hide_default_value = true)]
    append_templated_policy_file: String,
    /// Replaces all templated policies with this one.
    #[arg(long, value_name = "NAME", default_value = "", hide_default_value = true)]
    replace_templated_policy: String,
    /// Replaces all templated policies with those in this file.
    #[arg(long, value_name = "FILE", default_value = "", hide_default_value = true)]
    replace_templated_policy_file: String,
    /// A variable of the templated policy, such as name:web.
    #[arg(long, value_name = "VARIABLE:VALUE")]
    var: Vec<String>,
}

impl TemplateArguments {
    pub(super) fn read(&self) -> anyhow::Result<Vec<TemplatedPolicyEntry>> {
        read_templated_policies(&self.templated_policy, &self.templated_policy_file, &self.var)
    }
}

impl TemplateUpdateArguments {
    pub(super) fn apply_to(&self, grants: &mut GrantsEntry) -> anyhow::Result<()> {
        let appends = !self.append_templated_policy.is_empty() || !self.append_templated_policy_file.is_empty();
        let replaces = !self.replace_templated_policy.is_empty() || !self.replace_templated_policy_file.is_empty();
        if appends && replaces {
            bail!("Cannot both append and replace templated policies: use only one of these flags");
        }
        let templated_policies = if replaces {
            grants.templated_policies.clear();
            read_templated_policies(&self.replace_templated_policy, &self.replace_templated_policy_file, &self.var)?
        } else {
            read_templated_policies(&self.append_templated_policy, &self.append_templated_policy_file, &self.var)?
        };
        GrantUpdate::MERGE.apply(grants, GrantsEntry { templated_policies, ..GrantsEntry::default() });
        Ok(())
    }
}

/// Returns the templated policy `name` with its `variables`, or those in `file`. An empty string is an omitted flag.
pub(super) fn read_templated_policies(
    name: &str,
    file: &str,
    variables: &[String],
) -> anyhow::Result<Vec<TemplatedPolicyEntry>> {
    let template_variables = parse_variables(variables, ':')?;
    if !name.is_empty() {
        ensure!(file.is_empty(), "Cannot combine the name of a templated policy with a file: add it to the file");
        let template_name = name.to_owned();
        return Ok(vec![TemplatedPolicyEntry { template_name, template_variables, datacenters: Vec::new() }]);
    }
    ensure!(template_variables.is_none(), "-var requires the name of a templated policy");
    if file.is_empty() {
        return Ok(Vec::new());
    }
    parse_file(&read_text("Error loading templated policies:", &format!("@{file}"))?, file)
}

/// Parses `name`, the only variable that templates have, followed by `separator` and its value.
pub(super) fn parse_variables(texts: &[String], separator: char) -> anyhow::Result<Option<TemplatedPolicyVariables>> {
    let mut found = None;
    for text in texts {
        match text.split_once(separator) {
            Some((variable, value)) if variable.eq_ignore_ascii_case("name") && !value.is_empty() => {
                found = Some(TemplatedPolicyVariables { name: value.to_owned() });
            }
            _ => bail!("invalid templated policy variable {text:?}: expected name{separator}VALUE"),
        }
    }
    Ok(found)
}

/// Parses blocks such as `TemplatedPolicy "builtin/service" { Name = "web" }`. Unknown keys are errors, because a
/// misspelled file would otherwise replace the policies of a token with none.
fn parse_file(text: &str, source: &str) -> anyhow::Result<Vec<TemplatedPolicyEntry>> {
    let document = hcl::parse(text, source, ConfigFormat::Hcl)?;
    let mut policies = Vec::new();
    for (key, templates) in entries_of(&document)? {
        ensure!(key.eq_ignore_ascii_case("TemplatedPolicy"), "{}: expected TemplatedPolicy", templates.location);
        for (name, uses) in entries_of(templates)? {
            // JSON has a list where HCL repeats the block.
            let blocks = match &uses.value {
                ConfigValue::List(blocks) => blocks.as_slice(),
                _ => std::slice::from_ref(uses),
            };
            for block in blocks {
                policies.push(parse_block(name, block)?);
            }
        }
    }
    Ok(policies)
}

fn parse_block(template_name: &str, block: &ConfigNode) -> anyhow::Result<TemplatedPolicyEntry> {
    let mut template_variables = None;
    for (key, node) in entries_of(block)? {
        match &node.value {
            ConfigValue::Text(name) if key.eq_ignore_ascii_case("name") => {
                template_variables = Some(TemplatedPolicyVariables { name: name.clone() });
            }
            _ => bail!("{}: expected Name = \"VALUE\", the only variable that templates have", node.location),
        }
    }
    Ok(TemplatedPolicyEntry { template_name: template_name.to_owned(), template_variables, datacenters: Vec::new() })
}

fn entries_of(node: &ConfigNode) -> anyhow::Result<Vec<&(String, ConfigNode)>> {
    node.value.block_entries().with_context(|| format!("{}: expected a block", node.location))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::acl::grants::summarize_grants;

    #[test]
    fn a_file_can_use_a_template_several_times() {
        let hcl = "TemplatedPolicy \"s\" { Name = \"a\" }\nTemplatedPolicy \"s\" { name = \"b\" }\n\
                   TemplatedPolicy \"d\" {}";
        let json = r#"{"TemplatedPolicy": {"s": [{"Name": "a"}, {"Name": "b"}], "d": {}}}"#;
        for text in [hcl, json] {
            let grants = GrantsEntry { templated_policies: parse_file(text, "f").unwrap(), ..GrantsEntry::default() };
            assert_eq!(summarize_grants(&grants), "s:a, s:b, d", "{text}");
        }
    }

    #[test]
    fn unknown_keys_and_variables_are_rejected() {
        for text in ["Templated \"s\" {}", "TemplatedPolicy \"s\" { Nme = \"a\" }", "TemplatedPolicy = 1"] {
            assert!(parse_file(text, "f").unwrap_err().to_string().starts_with("f:1:"), "{text}");
        }
        assert_eq!(parse_variables(&["Name=a:b".into()], '=').unwrap().unwrap().name, "a:b");
        assert!(parse_variables(&["nme:web".into()], ':').is_err());
    }
}
