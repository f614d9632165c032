//! The top-level help, which says where to start and lists the commands by task. clap can only list them under one
//! heading.

use clap::Command;
use terminal_size::{Width, terminal_size};

use crate::columns::wrap_text;

/// The first commands of a new user, who cannot pick them out of the full list. It fits 80 columns.
const WHERE_TO_START: &str = "\
Where to start:
  tribune demo                          Try it on this machine, without root
  sudo tribune init -datacenter=dc1     Set up the first server
  sudo tribune invite -client > FILE    There, invite another host (or -server)
  sudo tribune join -invite-file=FILE   On that host, join with the invitation
  sudo tribune status                   See what is wrong, and what to do
";

/// The headings and their commands, most used first.
const GROUPS: [(&str, &[&str]); 8] = [
    (
        "Diagnostic commands",
        &["status", "health", "history", "alerts", "members", "monitor", "info", "rtt", "debug", "troubleshoot"],
    ),
    ("Service commands", &["catalog", "services", "maint", "traffic", "callers", "query", "config", "xds"]),
    ("Key/value and coordination commands", &["kv", "lock", "session", "watch", "event"]),
    ("Directory commands", &["apply", "export"]),
    ("Agent commands", &["agent", "demo", "validate", "reload", "leave", "force-leave", "reset"]),
    (
        "Cluster commands",
        &["init", "invite", "join", "expel", "operator", "federation", "peering", "backup", "snapshot", "takeover"],
    ),
    ("Security commands", &["acl", "login", "logout", "tls", "keygen", "keyring"]),
    ("Other commands", &["version", "completion", "man"]),
];

/// Width of the column of names, including the indentation and the gap.
const NAME_COLUMNS: usize = 16;

/// Width of the help without a terminal or `COLUMNS`, as in clap.
const COLUMNS_DEFAULT: usize = 100;

/// Replaces the help of the root command with one that groups its subcommands.
pub(in crate::cli) fn with_groups(tree: Command) -> Command {
    let columns = terminal_size().map(|(Width(columns), _)| usize::from(columns));
    let columns = columns.or_else(|| std::env::var("COLUMNS").ok()?.parse().ok()).unwrap_or(COLUMNS_DEFAULT);
    let mut template = format!("{{about}}\n\n{WHERE_TO_START}\n{{usage-heading}} {{usage}}\n");
    for (heading, names) in GROUPS {
        template.push_str(&format!("\n{heading}:\n"));
        for command in names.iter().filter_map(|name| tree.find_subcommand(name)) {
            let lines = wrap_text(&super::summary(command), columns.saturating_sub(NAME_COLUMNS));
            let summary = lines.join(&format!("\n{:NAME_COLUMNS$}", ""));
            template.push_str(&format!("{:NAME_COLUMNS$}{summary}\n", format!("  {}", command.get_name())));
        }
    }
    tree.help_template(template + "\nFor the flags and examples of a command: tribune COMMAND -h\n")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::build_command_tree;

    #[test]
    fn every_command_is_in_one_group() {
        let tree = build_command_tree();
        let mut all: Vec<&str> = tree.get_subcommands().map(Command::get_name).collect();
        let mut grouped = GROUPS.map(|(_, names)| names).concat();
        all.sort_unstable();
        grouped.sort_unstable();
        assert_eq!(grouped, all);
        let help = crate::cli::help::text(tree, &[]);
        assert!(help.contains("\n\nDiagnostic commands:\n  status        Shows "), "{help}");
    }

    #[test]
    fn the_help_begins_with_where_to_start() {
        let help = crate::cli::help::text(build_command_tree(), &[]);
        assert_eq!(help.split("\n\n").nth(1), Some(WHERE_TO_START.trim_end()), "{help}");
    }
}
