//! Counts the commands that lead from installed packages to failover between two datacenters.

use crate::fixtures::shortest_path::{GUIDES, steps};

/// The most commands that a reader may have to type, apart from registering the example service.
const COMMANDS_MAX: usize = 12;

/// Starts a here-document that the shell passes on unchanged.
const HERE_DOCUMENT: &str = " <<'END'";

#[test]
fn the_shortest_path_has_at_most_twelve_commands_and_copies_only_invitations() {
    let mut count = 0;
    for step in GUIDES.into_iter().flat_map(steps) {
        assert!(step.given.is_empty(), "the shortest path has hidden steps: {:?}", step.given);
        let commands = commands(&step.script);
        for command in &commands {
            assert!(is_single_command(command), "not one command that copies at most an invitation: {command}");
        }
        if step.is_example {
            assert!(commands.iter().all(|command| command.contains(" tribune services register ")), "{commands:?}");
        } else {
            count += commands.len() * step.hosts.len();
        }
    }
    assert!((1..=COMMANDS_MAX).contains(&count), "the guides need {count} commands");
}

#[test]
fn a_line_cannot_hide_a_second_command_or_a_copy() {
    assert!(is_single_command("ssh server2 sudo tribune join -invite-file=- < dc1.invitation"));
    for line in [
        "for host in server2 server3; do ssh $host sudo tribune join; done",
        "ssh server1 sudo tribune invite -client | ssh web1 sudo tribune join -invite-file=-",
        "ssh server1 sudo tribune init && ssh server2 sudo tribune init",
        "ssh server1 sudo cat /etc/tribune.d/ca.pem > ca.invitation",
        "ssh server1 sudo tribune keygen > key.invitation",
        "ssh server2 sudo tribune join -invite-file=- < ca.pem",
        "scp ca.pem server2:",
    ] {
        assert!(!is_single_command(line), "{line}");
    }
}

/// Returns the lines of a script without its here-documents.
fn commands(script: &str) -> Vec<&str> {
    let mut lines = script.lines().filter(|line| !line.is_empty());
    let mut commands = Vec::new();
    while let Some(line) = lines.next() {
        let command = line.strip_suffix(HERE_DOCUMENT);
        if command.is_some() {
            assert!(lines.any(|line| line == "END"), "the here-document does not end: {line}");
        }
        commands.push(command.unwrap_or(line));
    }
    commands
}

/// Returns whether a line runs `tribune` or `dig` once on one host, and redirects nothing but an invitation.
fn is_single_command(line: &str) -> bool {
    let words: Vec<_> = line.split(' ').collect();
    let arguments = match words.as_slice() {
        ["ssh", _, "sudo", "tribune", "invite", arguments @ .., ">", file]
        | ["ssh", _, "sudo", "tribune", "join", arguments @ .., "<", file]
            if file.ends_with(".invitation") && is_plain_word(file) =>
        {
            arguments
        }
        ["ssh", _, "sudo", "tribune", arguments @ ..] | ["ssh", _, "dig", arguments @ ..] => arguments,
        _ => return false,
    };
    arguments.iter().copied().all(is_plain_word)
}

/// Returns whether a word has no character with a meaning to the shell.
fn is_plain_word(word: &str) -> bool {
    word.chars().all(|character| character.is_ascii_alphanumeric() || "+-./=@".contains(character))
}
