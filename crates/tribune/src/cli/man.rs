//! `tribune man`: generates manual pages from the command help, for packaging or direct reading.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::Context;
use clap::Command;
use clap_mangen::Man;
use jiff::Timestamp;
use tribune_agent::version;

use super::output::{CommandResult, succeed_with};

/// Prints the main manual page, or writes the pages of all commands to a directory (tribune.1, tribune-kv.1 and so on).
#[derive(Debug, clap::Args)]
pub(super) struct ManArguments {
    /// Output directory. Created if it does not exist.
    #[arg(value_name = "DIR")]
    dir: Option<PathBuf>,
}

pub(super) fn run(arguments: &ManArguments, mut tree: Command) -> CommandResult {
    tree.build();
    let Some(dir) = &arguments.dir else { return succeed_with(page(&tree)?) };
    fs::create_dir_all(dir).with_context(|| format!("cannot create the directory {}", dir.display()))?;
    let count = write_pages(&tree, dir)?;
    succeed_with(format!("Wrote {count} manual pages to {}\n", dir.display()))
}

/// Writes the pages of a command and its subcommands. Returns the number of pages.
fn write_pages(command: &Command, dir: &Path) -> anyhow::Result<usize> {
    let name = command.get_display_name().unwrap_or_else(|| command.get_name());
    let file = dir.join(format!("{name}.1"));
    fs::write(&file, page(command)?).with_context(|| format!("cannot write {}", file.display()))?;
    let children = command.get_subcommands().filter(|child| !child.is_hide_set());
    children.map(|child| write_pages(child, dir)).sum::<anyhow::Result<usize>>().map(|below| below + 1)
}

/// Renders one page, with single-dash flags.
fn page(command: &Command) -> anyhow::Result<String> {
    let mut page = Vec::new();
    let source = format!("Tribune {}", version::TRIBUNE);
    let man = Man::new(command.clone()).date(page_date(version::SOURCE_DATE)).source(source).manual("Tribune");
    man.render(&mut page)?;
    Ok(String::from_utf8(page)?.replace(r"\-\-", r"\-"))
}

/// Returns the source date, so that the pages of a version are reproducible.
fn page_date(source_date: Option<&str>) -> String {
    let time = source_date.and_then(|seconds| Timestamp::from_second(seconds.parse().ok()?).ok());
    // An empty date would be omitted, and the version would shift into its place.
    time.map_or_else(|| " ".to_owned(), |time| time.strftime("%Y-%m-%d").to_string())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::build_command_tree;

    #[test]
    fn every_command_has_a_page() {
        let dir = tempfile::tempdir().unwrap();
        let mut tree = build_command_tree();
        tree.build();
        assert!(write_pages(&tree, dir.path()).unwrap() > 30);
        let page = fs::read_to_string(dir.path().join("tribune-kv-put.1")).unwrap();
        assert!(page.contains(r"\-modify\-index") && !page.contains(r"\-\-"), "{page}");
        assert!(fs::read_to_string(dir.path().join("tribune.1")).unwrap().contains(r"tribune\-members(1)"));
    }

    #[test]
    fn man_pages_include_date_and_version() {
        assert_eq!([Some("1800000000"), None].map(page_date), ["2027-01-15", " "]);
        let page = page(&build_command_tree()).unwrap();
        let title = page.lines().find(|line| line.starts_with(".TH")).unwrap();
        let version = format!("\"Tribune {}\" Tribune", version::TRIBUNE);
        assert!(title.starts_with(".TH tribune 1 ") && title.ends_with(&version), "{title}");
        assert!(!title.contains("1  "), "the date was left out: {title}");
    }
}
