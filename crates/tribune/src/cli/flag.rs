//! Parsers for flag values in Consul's syntax.

use std::any::TypeId;
use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};

use anyhow::{Context, bail, ensure};
use clap::builder::{BoolishValueParser, OsStringValueParser, PossibleValuesParser, TypedValueParser};
use clap::{ArgAction, Command};
use tribune_api::GoDuration;
use tribune_api::duration::InvalidDuration;
use tribune_api::hcl::ConfigFormat;
use tribune_os::{DOCUMENT_BYTES_MAX, SECRET_FILE_BYTES_MAX};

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

/// Reads an argument's bytes unchanged: the argument itself, `@file`, or `-` for standard input. `failure` prefixes any
/// error.
pub(super) fn read_data(failure: &str, argument: &str, bytes_max: u64) -> anyhow::Result<Vec<u8>> {
    let read = |input: io::Result<File>| tribune_os::read_bytes(&input?, bytes_max);
    if let Some(file) = argument.strip_prefix('@') {
        return read(File::open(file)).with_context(|| format!("{failure} Failed to read file: {file}"));
    }
    if argument == "-" {
        return read(tribune_os::open_input(Path::new("-"))).with_context(|| format!("{failure} Failed to read stdin"));
    }
    Ok(argument.as_bytes().to_vec())
}

/// Like `read_data`, for the text of a document such as a policy.
pub(super) fn read_text(failure: &str, argument: &str) -> anyhow::Result<String> {
    read_text_up_to(failure, argument, DOCUMENT_BYTES_MAX)
}

/// Like `read_text`, with another size limit.
pub(super) fn read_text_up_to(failure: &str, argument: &str, bytes_max: u64) -> anyhow::Result<String> {
    let bytes = read_data(failure, argument, bytes_max)?;
    let source = argument.strip_prefix('@').unwrap_or("stdin");
    tribune_os::decode_text(&bytes).with_context(|| format!("{failure} Failed to read {source}"))
}

/// Reads the token in a file. An empty file is an error, because the command would otherwise use another token.
pub(super) fn read_token_file(file: &Path) -> anyhow::Result<String> {
    let name = file.display();
    let text = tribune_os::read_text_file(file, SECRET_FILE_BYTES_MAX);
    let text = text.with_context(|| format!("Error loading token file {name}"))?;
    ensure!(
        !tribune_core::contains_invitation(&text),
        "{name} contains an invitation, not a token: use tribune join -invite-file"
    );
    let token = text.trim();
    ensure!(!token.is_empty(), "Error loading token file {name}: the file is empty");
    ensure!(!token.contains(char::is_control), "Error loading token file {name}: it must contain only the token");
    Ok(token.to_owned())
}

/// Parses a value that a shell may have filled from a file, with its byte order mark or carriage return.
pub(super) fn parse_trimmed(text: &str) -> io::Result<String> {
    Ok(tribune_os::decode_text(text.as_bytes())?.trim().to_owned())
}

/// Parses a duration as Go does, which may also start with a number of days, as in `30d` or `1d12h`.
pub(super) fn parse_duration_with_days(text: &str) -> Result<GoDuration, InvalidDuration> {
    let Some((days, rest)) = text.split_once('d') else { return text.parse() };
    let Ok(days) = days.parse::<u32>() else { return text.parse() };
    let in_hours = format!("{}h{rest}", u64::from(days) * 24);
    in_hours.parse().map_err(|_| InvalidDuration::Malformed(text.to_owned()))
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
        assert_eq!(read_data("Error!", &named, 2).unwrap(), [0, 255]);
        assert!(format!("{:#}", read_text("Error!", &named).unwrap_err()).contains("is not UTF-8 text"));
        assert_eq!(read_data("Error!", "text", 4).unwrap(), b"text");
        let missing = read_data("Error!", "@/no/such/file", 2).unwrap_err().to_string();
        assert!(missing.starts_with("Error! Failed to read file"), "{missing}");
    }

    #[test]
    fn durations_may_start_with_days() {
        for (text, expected) in [("30d", "720h"), ("1d12h", "36h"), ("90m", "90m")] {
            assert_eq!(parse_duration_with_days(text), expected.parse());
        }
        assert!(["d", "1d2", "1h1d", "30", "999999d"].iter().all(|text| parse_duration_with_days(text).is_err()));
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
