//! Generates `commands.md` from the help of every command.

use super::page::{Page, escape};

/// Identifies the section of the help that all commands share which connect to an agent.
const CONNECTION_FLAG: &str = "-http-addr";

/// An option, argument or subcommand, and its description.
type HelpRow = (String, String);

/// A paragraph of the help.
enum HelpBlock {
    Text(String),
    Verbatim(String),
    Commands(Vec<HelpRow>),
    Options(Vec<HelpRow>),
    Connection(Vec<HelpRow>),
}

struct CommandHelp {
    /// The command as it is typed, such as `tribune kv get`.
    name: String,
    blocks: Vec<HelpBlock>,
}

#[test]
fn the_page_describes_every_command() {
    let commands = read_commands("tribune");
    assert!(commands.len() > 50, "only {} commands were found in the help", commands.len());
    let sections = commands.iter().flat_map(|command| &command.blocks).filter_map(|block| match block {
        HelpBlock::Connection(rows) => Some(rows),
        _ => None,
    });
    let mut connection: Vec<HelpRow> = Vec::new();
    for row in sections.clone().flatten() {
        if !connection.contains(row) {
            connection.push(row.clone());
        }
    }

    let mut universal = connection.clone();
    universal.retain(|row| sections.clone().all(|rows| rows.contains(row)));
    Page::read("commands.md").expect_regions(|region| match region.trim() {
        "index" => commands[0].render_index(),
        "connection" => render_options(&connection),
        "commands" => commands[1..].iter().map(|command| command.render(&universal)).collect(),
        other => panic!("unknown region {other}"),
    });
}

/// Returns the help of a command, followed by that of all commands below it.
fn read_commands(name: &str) -> Vec<CommandHelp> {
    let arguments: Vec<_> = name.split(' ').skip(1).chain(["-h"]).collect();
    let blocks: Vec<_> = crate::reference::tribune(&arguments).trim_end().split("\n\n").map(parse_block).collect();
    let help = CommandHelp { name: name.to_owned(), blocks };
    let below: Vec<_> =
        help.children().iter().flat_map(|(child, _)| read_commands(&format!("{name} {child}"))).collect();
    std::iter::once(help).chain(below).collect()
}

fn parse_block(text: &str) -> HelpBlock {
    if let Some(usage) = text.strip_prefix("Usage: ") {
        return HelpBlock::Verbatim(usage.lines().map(str::trim).collect::<Vec<_>>().join("\n"));
    }
    let (heading, body) = text.split_once(":\n").unwrap_or_default();
    let rows = body.lines().map(|line| line.trim().split_once("  ").unwrap_or((line.trim(), "")));
    let rows = rows.filter(|(name, _)| *name != "-h, -help");
    let rows: Vec<_> = rows.map(|(name, description)| (name.to_owned(), description.trim().to_owned())).collect();
    if heading.to_lowercase().ends_with("commands") {
        HelpBlock::Commands(rows)
    } else if rows.iter().any(|(name, _)| name.starts_with(CONNECTION_FLAG)) {
        HelpBlock::Connection(rows)
    } else if heading == "Arguments" || heading.to_lowercase().ends_with("options") {
        HelpBlock::Options(rows)
    } else if text.contains('\n') || text.starts_with(' ') {
        HelpBlock::Verbatim(text.to_owned())
    } else {
        HelpBlock::Text(text.to_owned())
    }
}

impl CommandHelp {
    /// Returns the subcommands of all groups. Several groups are merged by name.
    fn children(&self) -> Vec<&HelpRow> {
        let groups = self.blocks.iter().filter_map(|block| match block {
            HelpBlock::Commands(rows) => Some(rows),
            _ => None,
        });
        let mut children: Vec<_> = groups.clone().flatten().collect();
        if groups.count() > 1 {
            children.sort();
        }
        children
    }

    /// Renders the subcommands as a table of links.
    fn render_index(&self) -> String {
        let mut table = "| Command | Description |\n|---|---|\n".to_owned();
        for (child, description) in self.children() {
            let anchor = format!("{}-{child}", self.name.replace(' ', "-"));
            let summary = description.split(". ").next().unwrap();
            table += &format!("| [`{child}`](#{anchor}) | {} |\n", escape(summary));
        }
        table + "\n"
    }

    /// Renders the section of this command. `universal` are the connection options that need no mention.
    fn render(&self, universal: &[HelpRow]) -> String {
        let level = if self.name.split(' ').count() == 2 { "##" } else { "###" };
        let mut section = format!("{level} {}\n\n", self.name);
        let mut options = Vec::new();
        let mut connection = String::new();
        for block in &self.blocks {
            match block {
                HelpBlock::Text(text) => section += &wrap(&escape(text)),
                HelpBlock::Verbatim(text) => section += &format!("```text\n{text}\n```\n\n"),
                HelpBlock::Commands(_) => section += &self.render_index(),
                HelpBlock::Options(rows) => options.extend_from_slice(rows),
                HelpBlock::Connection(rows) => {
                    let extra = rows.iter().filter(|row| !universal.contains(row));
                    let flags = extra.map(|(name, _)| format!(" `{}`", name.split([' ', '[']).next().unwrap()));
                    let flags = flags.collect::<Vec<_>>().join(" and");
                    let including = if flags.is_empty() { "" } else { ", including" };
                    connection =
                        format!("Accepts the [connection options](#connection-options){including}{flags}.\n\n");
                }
            }
        }
        section + &render_options(&options) + &connection
    }
}

fn render_options(rows: &[HelpRow]) -> String {
    if rows.is_empty() {
        return String::new();
    }
    let mut table = "| Option | Description |\n|---|---|\n".to_owned();
    for (name, description) in rows {
        // The help shows the current value of a variable, which is always empty here.
        let description = description.replace("=]", "]").replace(" [possible values: true, false]", "");
        table += &format!("| `{}` | {} |\n", name.replace("[=<BOOL>]", "").replace('|', "\\|"), escape(&description));
    }
    table + "\n"
}

/// Wraps a paragraph at 120 columns.
fn wrap(text: &str) -> String {
    let mut lines: Vec<String> = Vec::new();
    for word in text.split_whitespace() {
        match lines.last_mut() {
            Some(line) if line.len() + word.len() < 120 => *line += &format!(" {word}"),
            _ => lines.push(word.to_owned()),
        }
    }
    lines.join("\n") + "\n\n"
}
