//! Help output. Flags are shown with one dash, as in the documentation, although two are also accepted.

mod examples;
mod groups;

use clap::Command;

pub(super) use self::examples::with_examples;
pub(super) use self::groups::with_groups;

/// Returns the help for the command at `path`, or the top-level help if it is empty.
pub(super) fn text(mut tree: Command, path: &[String]) -> String {
    tree.build();
    let mut command = tree;
    for name in path {
        let child = command.find_subcommand(name).cloned();
        command = child.unwrap_or(command);
    }
    with_one_dash(&command.render_help().to_string())
}

/// Returns the first sentence of a command's description.
pub(super) fn summary(command: &Command) -> String {
    let about = command.get_about().map(ToString::to_string).unwrap_or_default();
    about.split(". ").next().unwrap_or_default().to_owned()
}

/// Rewrites every flag in `text` with one dash, keeping descriptions aligned.
pub(super) fn with_one_dash(text: &str) -> String {
    let shorten_line = |line: &str| {
        let indent = line.len() - line.trim_start().len();
        match line[indent..].find("  ") {
            Some(end) if line[indent..].starts_with('-') => {
                let (flag, about) = line.split_at(indent + end);
                let width = flag.chars().count();
                format!("{:width$}{}", shorten_flags(flag), shorten_flags(about))
            }
            _ => shorten_flags(line),
        }
    };
    text.split_inclusive('\n').map(shorten_line).collect()
}

fn shorten_flags(text: &str) -> String {
    let mut rendered = String::with_capacity(text.len());
    let mut rest = text;
    while let Some((before, behind)) = rest.split_once("--") {
        let begins = !before.ends_with(|last: char| last.is_alphanumeric() || last == '-');
        let is_flag = begins && behind.starts_with(|first: char| first.is_ascii_lowercase());
        rendered.push_str(before);
        rendered.push_str(if is_flag { "-" } else { "--" });
        rest = behind;
    }
    rendered + rest
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::build_command_tree;

    #[test]
    fn flags_have_one_dash() {
        assert_eq!(with_one_dash("--a [--b-c=<X>] x--y -- z"), "-a [-b-c=<X>] x--y -- z");
        let members = text(build_command_tree(), &["members".to_owned()]);
        assert!(members.contains("Usage: tribune members ") && members.contains("  -detailed"), "{members}");
        assert!(!members.contains("--"), "{members}");
    }

    #[test]
    fn flag_descriptions_are_aligned() {
        let help =
            with_one_dash("  -h, --help   Shows\n               this\n      --a <B>  With --c\n               and d\n");
        assert_eq!(help, "  -h, -help    Shows\n               this\n      -a <B>   With -c\n               and d\n");
    }
}
