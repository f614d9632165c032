//! The error messages for an unknown command, service or node, which suggest a similar name.

use clap::Command;
use tribune_api::hcl::nearest_name;

use super::help::summary;
use super::output::replace_controls;

/// Exit code for an unknown command, as in Consul and in shells.
pub(super) const EXIT_CODE: u8 = 127;

/// Consul commands and subcommands for features that this version does not support.
const UNSUPPORTED: &[&str] = &["connect", "exec", "intention", "resource", "proxy", "upstreams", "license"];

/// Returns the message for `name`, which is not a subcommand of `tree`. It lists them unless one is similar.
pub(super) fn message(tree: &Command, name: &str) -> String {
    let mut text = if UNSUPPORTED.contains(&name) {
        format!("{:?} is not supported in this version of Tribune.\n", name)
    } else if let Some(nearest) = nearest_name(name, tree.get_subcommands().map(Command::get_name)) {
        return format!("Unknown command {name:?}. Did you mean {nearest}?\n");
    } else {
        format!("Unknown command {name:?}.\n")
    };
    text.push_str("\nAvailable commands are:\n");

    let commands: Vec<_> = tree.get_subcommands().collect();
    let width = commands.iter().map(|command| command.get_name().len()).max().unwrap_or(0);
    let mut lines: Vec<String> =
        commands.iter().map(|command| format!("    {:width$}    {}\n", command.get_name(), summary(command))).collect();
    lines.sort_unstable();
    text.extend(lines);
    text
}

/// Returns the error for a service or node that is not among the `known` ones. ACLs hide names, so it may still exist.
pub(super) fn no_such<'a>(noun: &str, name: &str, known: impl Iterator<Item = &'a str>) -> anyhow::Error {
    let next = match nearest_name(name, known) {
        Some(nearest) => format!("Did you mean {}?", replace_controls(nearest)),
        None => format!("To list the {noun}s: tribune catalog {noun}s"),
    };
    anyhow::anyhow!("No such {noun} {name:?}, or the token may not read it. {next}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_commands_are_listed_in_order() {
        let tree = Command::new("tribune")
            .subcommand(Command::new("watch").about("Follows"))
            .subcommand(Command::new("members").about("Lists"));
        let text = message(&tree, "connect");
        assert!(text.starts_with("\"connect\" is not supported in this version of Tribune.\n"));
        assert!(text.ends_with("are:\n    members    Lists\n    watch      Follows\n"), "{text}");
        assert!(message(&tree, "foo").starts_with("Unknown command \"foo\".\n"));
        assert_eq!(message(&tree, "memebers"), "Unknown command \"memebers\". Did you mean members?\n");
    }
}
