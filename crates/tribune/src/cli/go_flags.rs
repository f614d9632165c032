//! Flag parsing with the rules of Go's `flag` package, which Consul uses and scripts rely on:
//!
//! - `-x`, `--x`, `-x=v` and `-x v` are equivalent, and a value may start with a dash;
//! - a switch takes a value only after `=`;
//! - flags end at `--` or at the first non-flag argument, and everything after that is positional;
//! - the last occurrence of a flag wins, and an unknown flag is an error;
//! - an empty value counts as unset if the flag is backed by an environment variable.
//!
//! clap has different rules, so arguments are normalized to a form on which both agree: `--x=v …  --  data`.

use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt as _;

use clap::{Arg, Command};
use tribune_api::hcl::nearest_name;

use super::unknown;

/// The action that a command line requests.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Invocation {
    /// Runs a command. Holds the normalized arguments after the binary name.
    Run(Vec<OsString>),
    /// Prints help for the command at this path, or top-level help if the path is empty.
    Help(Vec<String>),
    /// Prints the version.
    Version,
    /// Reports an unknown command.
    Unknown(String),
}

/// Commands that ignore extra arguments, as in Consul, because scripts may pass some. Only harmless commands are
/// listed: `maint -enable web` is meant for a service but would put the whole node into maintenance.
const IGNORES_ARGUMENTS: [&str; 9] =
    ["get-config", "info", "keygen", "list", "list-peers", "members", "monitor", "reload", "version"];

/// Parses the arguments after the binary name. The error describes the invalid flag.
pub(super) fn read(tree: &Command, words: Vec<OsString>) -> Result<Invocation, String> {
    let mut words = words.into_iter().peekable();
    let mut command = tree;
    let mut path = Vec::new();
    let mut wants_help = false;
    while command.has_subcommands() {
        match words.next_if(|word| path.is_empty() || is_help(word) || is_meant_as_subcommand(command, word)) {
            Some(word) if is_help(&word) || word == "help" => wants_help = true,
            Some(word) if path.is_empty() && matches!(word.to_str(), Some("-v" | "-version" | "--version")) => {
                return Ok(Invocation::Version);
            }
            Some(word) => match command.find_subcommand(&word) {
                Some(child) => {
                    path.push(child.get_name().to_owned());
                    command = child;
                }
                None if word.as_bytes().starts_with(b"-") => {
                    return Err(format!("{} must come after the command", word.display()));
                }
                None if path.is_empty() => return Ok(Invocation::Unknown(word.to_string_lossy().into_owned())),
                None => return Err(unknown::message(command, &word.to_string_lossy()).trim_end().to_owned()),
            },
            None => break,
        }
    }

    let Some(flags) = read_flags(command, &mut words)? else { return Ok(Invocation::Help(path)) };
    let data: Vec<OsString> = words.collect();
    if wants_help || has_trailing_help(command, &data) {
        return Ok(Invocation::Help(path));
    }
    Ok(Invocation::Run(normalize(command, path, flags, data)))
}

/// Returns whether a word after a command is neither a flag nor one of its own arguments.
fn is_meant_as_subcommand(command: &Command, word: &OsStr) -> bool {
    if takes_arguments(command) {
        return word == "help" || command.find_subcommand(word).is_some();
    }
    !word.as_bytes().starts_with(b"-")
}

fn takes_arguments(command: &Command) -> bool {
    command.get_positionals().next().is_some()
}

/// Returns whether the positional arguments include -h, which is a request for help and not a value to store.
fn has_trailing_help(command: &Command, data: &[OsString]) -> bool {
    !runs_a_child(command) && data.iter().take_while(|word| *word != "--").any(|word| is_help(word))
}

/// Joins the parts of a command line for clap. Drops the arguments that the command ignores, with a warning.
fn normalize(command: &Command, path: Vec<String>, flags: Vec<OsString>, mut data: Vec<OsString>) -> Vec<OsString> {
    if !data.is_empty() && IGNORES_ARGUMENTS.contains(&command.get_name()) {
        eprintln!("warning: {} takes no arguments, only flags: ignoring {:?}", path.join(" "), data[0].display());
        data.clear();
    }

    let mut all: Vec<OsString> = path.into_iter().map(OsString::from).chain(flags).collect();
    if !data.is_empty() {
        // Leave an unknown subcommand to clap, which lists the valid ones.
        if takes_arguments(command) || !command.has_subcommands() {
            all.push("--".into());
        }
        all.extend(data);
    }
    all
}

/// Consumes the leading flags and joins each with its value. Returns `None` if one of them requests help.
fn read_flags(
    command: &Command,
    words: &mut std::iter::Peekable<impl Iterator<Item = OsString>>,
) -> Result<Option<Vec<OsString>>, String> {
    let mut flags = Vec::new();
    while let Some(word) = words.next_if(|word| word.len() > 1 && word.as_bytes().starts_with(b"-")) {
        if word == "--" {
            break;
        }
        if is_help(&word) {
            return Ok(None);
        }

        let written = word.as_bytes();
        let written = written.strip_prefix(b"--").unwrap_or(&written[1..]);
        let (name, value) = match written.iter().position(|&byte| byte == b'=') {
            Some(at) => (&written[..at], Some(OsStr::from_bytes(&written[at + 1..]).to_owned())),
            None => (written, None),
        };
        if name.is_empty() || name.starts_with(b"-") {
            return Err(format!("bad flag syntax: {}", word.display()));
        }

        let name = String::from_utf8_lossy(name);
        let Some(argument) = find_flag(command, &name) else { return Err(unknown_flag(command, &name)) };
        let value = match value {
            Some(value) => value,
            None if argument.is_require_equals_set() => "true".into(),
            None => words.next().ok_or_else(|| format!("flag needs an argument: -{name}"))?,
        };
        if value.is_empty() && argument.get_env().is_some() {
            continue;
        }

        let mut flag = OsString::from(format!("--{name}="));
        flag.push(value);
        flags.push(flag);
    }
    Ok(Some(flags))
}

fn find_flag<'a>(command: &'a Command, name: &str) -> Option<&'a Arg> {
    let is_named = |argument: &&Arg| {
        argument.get_long() == Some(name) || argument.get_all_aliases().is_some_and(|all| all.contains(&name))
    };
    command.get_arguments().find(is_named)
}

fn unknown_flag(command: &Command, name: &str) -> String {
    let flags = command.get_arguments().filter(|argument| !argument.is_hide_set()).filter_map(Arg::get_long);
    let next = match nearest_name(name, flags) {
        Some(near) => format!("Did you mean -{near}?"),
        None => "-h lists all flags of a command.".to_owned(),
    };
    format!("flag provided but not defined: -{name}\n{next}")
}

fn is_help(word: &OsStr) -> bool {
    matches!(word.to_str(), Some("-h" | "-help" | "--help"))
}

/// Returns whether the positional arguments are the command line of a child process.
fn runs_a_child(command: &Command) -> bool {
    command.get_arguments().any(Arg::is_trailing_var_arg_set)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::{CommandLine, build_command_tree};

    fn read_line(line: &str) -> Result<Invocation, String> {
        read(&build_command_tree(), line.split_whitespace().map(OsString::from).collect())
    }

    /// Returns the arguments passed to the parser for a line, or the first line of the error.
    fn outcome(line: &str) -> String {
        match read_line(line) {
            Ok(Invocation::Run(words)) => words.join(OsStr::new(" ")).into_string().unwrap(),
            Ok(other) => format!("{other:?}"),
            Err(error) => error.lines().next().unwrap_or_default().to_owned(),
        }
    }

    #[test]
    fn a_command_can_have_both_subcommands_and_arguments() {
        let outcomes = ["traffic web", "traffic set web a=-1", "traffic -- set", "traffic web -h"].map(outcome);
        assert_eq!(outcomes, ["traffic -- web", "traffic set -- web a=-1", "traffic -- set", "Help([\"traffic\"])"]);
    }

    /// Each line was run against Consul 1.8.7 to confirm that it parses the same way.
    const LINES: &[(&str, &str)] = &[
        ("kv put offset -1", "kv put -- offset -1"),
        ("kv put jvm -Xmx2g", "kv put -- jvm -Xmx2g"),
        ("kv put -flags 7 a --", "kv put --flags=7 -- a --"),
        ("kv put -- b -x", "kv put -- b -x"),
        ("kv put b2 -- -x", "kv put -- b2 -- -x"),
        ("kv put - b", "kv put -- - b"),
        ("kv put k -v", "kv put -- k -v"),
        ("kv put k -h", "Help([\"kv\", \"put\"])"),
        ("kv put -cas true d3 1", "kv put --cas=true -- true d3 1"),
        ("kv put -cas=false d 1", "kv put --cas=false -- d 1"),
        ("kv put -session -1 a", "kv put --session=-1 -- a"),
        ("kv put -bogus a b", "flag provided but not defined: -bogus"),
        ("kv put -x=1 a b", "flag provided but not defined: -x"),
        ("kv put ---x a", "bad flag syntax: ---x"),
        ("kv put -=x a", "bad flag syntax: -=x"),
        ("kv put --=x a", "bad flag syntax: --=x"),
        ("kv get a -detailed", "kv get -- a -detailed"),
        ("kv delete a -recurse", "kv delete -- a -recurse"),
        ("lock -bogus x/y echo", "flag provided but not defined: -bogus"),
        ("lock x/y echo -n hi", "lock -- x/y echo -n hi"),
        ("lock -n 1 x/y echo hi", "lock --n=1 -- x/y echo hi"),
        ("lock -try=1s x/y echo hi", "lock --try=1s -- x/y echo hi"),
        ("lock -verbose=false -shell=false x/y a", "lock --verbose=false --shell=false -- x/y a"),
        ("watch -type=key -key=offset cat -n", "watch --type=key --key=offset -- cat -n"),
        ("watch -type key -bogus cat", "flag provided but not defined: -bogus"),
        ("watch -type nodes -passingonly cat", "watch --type=nodes --passingonly=cat"),
        ("event -name a -b", "flag provided but not defined: -b"),
        ("members -status", "flag needs an argument: -status"),
        ("members --status alive -detailed=T", "members --status=alive --detailed=T"),
        ("members foo", "members"),
        ("keygen x", "keygen"),
        ("acl token list x", "acl token list"),
        ("acl policy create -name=a -rules -", "acl policy create --name=a --rules=-"),
        ("leave x", "leave -- x"),
        ("agent -http-port -1 -dev", "agent --http-port=-1 --dev=true"),
        ("agent -node=a -node b", "agent --node=a --node=b"),
        ("--help members", "Help([\"members\"])"),
        ("-help kv put", "Help([\"kv\", \"put\"])"),
        ("members --help", "Help([\"members\"])"),
        ("kv -h", "Help([\"kv\"])"),
        ("-version", "Version"),
        ("--version members", "Version"),
        ("kv help", "Help([\"kv\"])"),
        ("operator help raft", "Help([\"operator\", \"raft\"])"),
        ("kv get help", "kv get -- help"),
        ("-foo members", "-foo must come after the command"),
    ];

    #[test]
    fn command_lines_are_parsed_as_in_consul() {
        for (line, expected) in LINES {
            assert_eq!(outcome(line), *expected, "{line}");
        }
    }

    #[test]
    fn help_requests_and_typos_are_recognized() {
        for (line, path) in
            [("help", "[]"), ("-h", "[]"), ("help kv put", "[\"kv\", \"put\"]"), ("help kv", "[\"kv\"]")]
        {
            assert_eq!(outcome(line), format!("Help({path})"), "{line}");
        }
        assert_eq!(outcome("lock x/y grep -h a b"), "lock -- x/y grep -h a b");
        assert_eq!(outcome("connect proxy"), "Unknown(\"connect\")");
        let near = read_line("members -detaild").unwrap_err();
        assert!(near.ends_with("Did you mean -detailed?"), "{near}");
        assert_eq!(read_line("kv gte a").unwrap_err(), "Unknown command \"gte\". Did you mean get?");
        assert!(read_line("kv bogus a").unwrap_err().contains("\n    import "));
    }

    #[test]
    fn parsed_arguments_reach_the_command() {
        use clap::FromArgMatches as _;
        let parse = |line: &str| {
            let Ok(Invocation::Run(words)) = read_line(line) else { panic!("{line}") };
            let words = std::iter::once("tribune".into()).chain(words);
            let matches = build_command_tree().try_get_matches_from(words).map_err(|error| error.to_string())?;
            Ok::<_, String>(format!("{:?}", CommandLine::from_arg_matches(&matches).unwrap().command))
        };
        assert!(parse("kv put -cas=false a --").unwrap().contains("words: [\"a\", \"--\"]"));
        assert!(parse("kv put -flags=1 -flags=0x10 a -1").unwrap().contains("flags: 16"));
        assert!(parse("lock x/y echo -- -n").unwrap().contains("[\"x/y\", \"echo\", \"--\", \"-n\"]"));
        assert!(parse("watch -type=nodes -shell=false cat -n").unwrap().contains("child: [\"cat\", \"-n\"]"));
        assert!(parse("leave x").is_err() && parse("kv put -cas=maybe a").is_err());
    }

    /// The flags that `consul COMMAND -h` lists, except the connection flags in [`HTTP`] and [`SCOPE`].
    const FLAGS_OF_CONSUL: &[(&str, &str)] = &[(
        // Includes the flags that were added up to 1.22.7.
        "agent",
        "advertise advertise-wan allow-write-http-from alt-domain auto-reload-config bind bootstrap \
             bootstrap-expect check_output_max_size client config-dir config-file config-format data-dir datacenter \
             default-query-time dev disable-host-node-id disable-keyring-file dns-port domain \
             enable-local-script-checks enable-script-checks encrypt grpc-port grpc-tls-port hcl http-port https-port \
             join join-wan log-file log-json log-level log-rotate-bytes log-rotate-duration log-rotate-max-files \
             max-query-time node node-id node-meta non-voting-server pid-file primary-gateway protocol raft-protocol \
             read-replica recursor rejoin retry-interval retry-interval-wan retry-join retry-join-wan retry-max \
             retry-max-wan segment serf-lan-allowed-cidrs serf-lan-bind serf-lan-port serf-wan-allowed-cidrs \
             serf-wan-bind serf-wan-port server server-port syslog ui ui-content-path ui-dir",
    )];
    const HTTP: &str = "ca-file ca-path client-cert client-key http-addr tls-server-name token token-file";
    const SCOPE: &str = "datacenter stale";

    #[test]
    fn every_flag_of_consuls_commands_is_known() {
        let tree = build_command_tree();
        let mut missing = Vec::new();
        // Recorded from Consul 1.21.4, for the commands that Tribune has.
        let recorded = include_str!("go_flags/consul_flags.txt").lines().map(|line| line.split_once(':').unwrap());
        for (path, flags) in FLAGS_OF_CONSUL.iter().copied().chain(recorded) {
            let command = path.split(' ').fold(&tree, |command, name| command.find_subcommand(name).expect(path));
            let flags = flags.replace("SCOPE", &format!("HTTP {SCOPE}")).replace("HTTP", HTTP);
            let unknown = flags.split_whitespace().filter(|flag| find_flag(command, flag).is_none());
            missing.extend(unknown.map(|flag| format!("{path} -{flag}")));
        }
        assert!(missing.is_empty(), "{missing:?}");
    }
}
