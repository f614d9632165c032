//! `tribune completion`: generates shell completion scripts.

use clap_complete::Shell;

use super::help::with_one_dash;
use super::output::{CommandResult, succeed_with};

/// Prints a shell completion script. Source it from your shell's startup file.
#[derive(Debug, clap::Args)]
pub(super) struct CompletionArguments {
    /// The shell to generate the script for.
    #[arg(value_enum)]
    shell: Shell,
}

pub(super) fn run(arguments: &CompletionArguments, mut tree: clap::Command) -> CommandResult {
    let mut script = Vec::new();
    clap_complete::generate(arguments.shell, &mut tree, "tribune", &mut script);
    succeed_with(complete_one_dash(arguments.shell, &String::from_utf8(script)?))
}

/// Rewrites the script for single-dash flags, as used in the documentation. `clap_complete` only generates two dashes.
fn complete_one_dash(shell: Shell, script: &str) -> String {
    let script = with_one_dash(script);
    match shell {
        // Also complete flags that were typed with two dashes.
        Shell::Bash => script.replace(r#"-- "${cur}""#, r#"-- "${cur/#--/-}""#),
        // In fish, -l declares a double-dash flag and -o a single-dash flag.
        Shell::Fish => script.replace(" -l ", " -o "),
        // With -s, zsh would treat each letter after a single dash as a separate flag.
        Shell::Zsh => script.replace("_arguments_options=(-s ", "_arguments_options=("),
        _ => script,
    }
}
