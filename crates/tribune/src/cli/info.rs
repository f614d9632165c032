//! `tribune info`: the agent's statistics, for operators.

use std::collections::BTreeMap;

use tribune_client::agent;

use super::connection::ConnectionArguments;
use super::output::{CommandResult, OutputFormat};

/// Prints the agent's statistics.
#[derive(Debug, clap::Args)]
pub(super) struct InfoArguments {
    #[command(flatten)]
    format: OutputFormat,
    #[command(flatten)]
    connection: ConnectionArguments,
}

pub(super) fn run(InfoArguments { format, connection }: &InfoArguments) -> CommandResult {
    let info = connection.query("Error querying agent", agent::info())?;
    format.print(&info.stats, format_stats)
}

fn format_stats(stats: &BTreeMap<String, BTreeMap<String, String>>) -> String {
    let mut text = String::new();
    for (section, values) in stats {
        text.push_str(&format!("{section}:\n"));
        for (name, value) in values {
            text.push_str(&format!("\t{name} = {value}\n"));
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sections_and_values_are_sorted() {
        let values = |pairs: &[(&str, &str)]| pairs.iter().map(|&(k, v)| (k.into(), v.into())).collect();
        let stats = BTreeMap::from([
            ("build".to_owned(), values(&[("version", "1"), ("prerelease", "")])),
            ("agent".to_owned(), values(&[("checks", "0")])),
        ]);
        assert_eq!(format_stats(&stats), "agent:\n\tchecks = 0\nbuild:\n\tprerelease = \n\tversion = 1\n");
    }
}
