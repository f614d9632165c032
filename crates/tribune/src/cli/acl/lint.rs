//! `tribune acl lint`: checks a rules file for likely mistakes.

use std::process::ExitCode;

use anyhow::bail;
use tribune_api::acl::lint_rules;

use crate::cli::flag::read_text;
use crate::cli::output::{CommandResult, print};

/// Checks policy rules offline for misspelled names and rules that have no effect.
///
/// Consul accepts both silently. Exits with 1 if there are any findings.
#[derive(Debug, clap::Args)]
pub(in crate::cli) struct AclLintArguments {
    /// Rules files, or - for standard input.
    #[arg(value_name = "FILE")]
    files: Vec<String>,
}

pub(super) fn run(arguments: &AclLintArguments) -> CommandResult {
    if arguments.files.is_empty() {
        bail!("Error! Missing FILE argument");
    }
    let mut is_clean = true;
    for file in &arguments.files {
        let argument = if file == "-" { file.clone() } else { format!("@{file}") };
        let found = match lint_rules(&read_text("Error!", &argument)?, file) {
            Ok(warnings) => warnings.iter().map(|warning| format!("{warning}\n")).collect(),
            Err(error) => format!("{file}: {error}\n"),
        };
        is_clean &= found.is_empty();
        print(found)?;
    }
    Ok(if is_clean { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lint_succeeds_only_for_valid_rules() {
        let dir = tempfile::tempdir().unwrap();
        let lint = |text: &str| {
            let file = dir.path().join("rules.hcl");
            std::fs::write(&file, text).unwrap();
            run(&AclLintArguments { files: vec![file.to_string_lossy().into_owned()] }).unwrap()
        };
        assert_eq!(lint("key_prefix \"a/\" { policy = \"read\" }"), ExitCode::SUCCESS);
        assert_eq!(lint("kye_prefix \"a/\" { policy = \"read\" }"), ExitCode::FAILURE);
        assert_eq!(lint("key {"), ExitCode::FAILURE);
        assert!(run(&AclLintArguments { files: vec!["/no/such/file".into()] }).is_err());
    }
}
