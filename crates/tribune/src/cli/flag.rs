//! Parsers for flag values in Consul's syntax.

use std::any::TypeId;
use std::io::Read;
use std::path::PathBuf;

use anyhow::{Context, bail};
use clap::builder::{BoolishValueParser, OsStringValueParser, PossibleValuesParser, TypedValueParser};
use clap::{ArgAction, Command};
use tribune_api::hcl::ConfigFormat;

/// Returns the optional single argument. Fails if there are several.
pub(super) fn at_most_one<T>(arguments: &[T]) -> anyhow::Result<Option<&T>> {
    match arguments {
        [] => Ok(None),
        [argument] => Ok(Some(argument)),
        several => bail!("Too many arguments (expected 1, got {})", several.len()),
    }
}

/// Parses `key=value`.
pub(super) fn parse_pair(text: &str) -> Result<(String, String), String> {
    let (key, value) = text.split_once('=').ok_or_else(|| format!("Missing \"=\" value in argument: {text}"))?;
    Ok((key.to_owned(), value.to_owned()))
}

/// Reads an argument's data: the text itself, `@file`, or `-` for standard input. `failure` prefixes any error.
pub(super) fn read_data(failure: &str, argument: &str) -> anyhow::Result<Vec<u8>> {
    if let Some(file) = argument.strip_prefix('@') {
        return std::fs::read(file).with_context(|| format!("{failure} Failed to read file: {file}"));
    }
    if argument != "-" {
        return Ok(argument.as_bytes().to_vec());
    }
    let mut bytes = Vec::new();
    std::io::stdin().read_to_end(&mut bytes).with_context(|| format!("{failure} Failed to read stdin"))?;
    Ok(bytes)
}

/// Like `read_data`, but fails unless the data is UTF-8.
pub(super) fn read_text(failure: &str, argument: &str) -> anyhow::Result<String> {
    String::from_utf8(read_data(failure, argument)?).with_context(|| format!("{failure} not valid UTF-8"))
}

/// Returns a parser for `hcl` or `json`.
pub(super) fn config_format_parser() -> impl TypedValueParser<Value = ConfigFormat> {
    let names = PossibleValuesParser::new(["hcl", "json"]);
    names.map(|name| if name == "json" { ConfigFormat::Json } else { ConfigFormat::Hcl })
}

/// Parses an integer like Go, which also accepts prefixes as in `0x10` and `0b11`.
pub(super) fn parse_whole_number(text: &str) -> Result<u64, String> {
    let parsed = match text.get(..2).map(str::to_ascii_lowercase).as_deref() {
        Some("0x") => u64::from_str_radix(&text[2..], 16),
        Some("0o") => u64::from_str_radix(&text[2..], 8),
        Some("0b") => u64::from_str_radix(&text[2..], 2),
        _ => text.parse(),
    };
    parsed.map_err(|error| error.to_string())
}

/// Applies Go's flag rules to all commands: switches accept `=true` and `=false`, the last occurrence of a flag wins,
/// and an empty environment variable counts as unset.
pub(super) fn with_go_rules(tree: Command) -> Command {
    let tree = tree.args_override_self(true).mut_args(|argument| {
        // clap's path parser rejects empty values.
        if argument.get_env().is_some() && argument.get_value_parser().type_id() == TypeId::of::<PathBuf>() {
            return argument.value_parser(OsStringValueParser::new().map(PathBuf::from));
        }
        if !matches!(argument.get_action(), ArgAction::SetTrue) {
            return argument;
        }
        argument
            .action(ArgAction::Set)
            .num_args(0..=1)
            .require_equals(true)
            .default_missing_value("true")
            .default_value("false")
            .hide_default_value(true)
            .hide_possible_values(true)
            .value_name("BOOL")
            .value_parser(BoolishValueParser::new())
    });
    tree.mut_subcommands(with_go_rules)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn boolean_flags_accept_values() {
        let tree = || {
            let switch = clap::Arg::new("stale").long("stale").action(ArgAction::SetTrue);
            with_go_rules(Command::new("a").subcommand(Command::new("b").arg(switch)))
        };
        let stale = |words: &str| {
            let found = tree().try_get_matches_from(words.split(' ')).unwrap();
            *found.subcommand_matches("b").unwrap().get_one::<bool>("stale").unwrap()
        };
        assert!(!stale("a b") && stale("a b --stale") && stale("a b --stale=true") && !stale("a b --stale=false"));
        assert!(tree().try_get_matches_from("a b --stale=perhaps".split(' ')).is_err());
        assert!(!stale("a b --stale=true --stale=false"), "the last one counts");
    }

    #[test]
    fn data_is_read_from_a_literal_or_a_file() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("value");
        std::fs::write(&file, [0, 255]).unwrap();
        let named = format!("@{}", file.display());
        assert_eq!(read_data("Error!", &named).unwrap(), [0, 255]);
        assert!(read_text("Error!", &named).unwrap_err().to_string().starts_with("Error! not valid UTF-8"));
        assert_eq!(read_data("Error!", "text").unwrap(), b"text");
        let missing = read_data("Error!", "@/no/such/file").unwrap_err().to_string();
        assert!(missing.starts_with("Error! Failed to read file"), "{missing}");
    }

    #[test]
    fn numbers_are_written_as_in_go() {
        assert_eq!(["7", "0x1F", "0b101", "0"].map(parse_whole_number), [7, 31, 5, 0].map(Ok));
        assert!(["-1", "x", "", "0x"].iter().all(|text| parse_whole_number(text).is_err()));
    }

    #[test]
    fn pairs_need_an_equals_sign() {
        assert_eq!(parse_pair("a=b=c"), Ok(("a".into(), "b=c".into())));
        assert_eq!(parse_pair("x").unwrap_err(), "Missing \"=\" value in argument: x");
    }
}
