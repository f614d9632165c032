//! Extracts the steps of a guide from its Markdown.
//!
//! Every shell block must directly follow a comment with options that are separated by ` | `:
//!
//! ```text
//! <!-- test: on server1 server2 | retry | expect leader -->
//! ```
//!
//! | Option | Meaning |
//! |---|---|
//! | `on HOST...` | Runs the block on each host in turn, with `set -e` and `pipefail`. |
//! | `given NAME` | First calls a function of `pages/PAGE.sh` once, on the first host. May be repeated. |
//! | `expect TEXT` | The output must contain the text. May be repeated. |
//! | `fails` | The block must exit with a status other than 0. |
//! | `retry` | Repeats the block until it passes or the deadline expires. |
//! | `terminal NAME` | Leaves the block running. |
//! | `interrupt NAME` | First stops that block. The text since the previous block must ask for Ctrl-C. |
//! | `assert NAME` | Then calls a function of `pages/PAGE.sh`, which can use only what `read-only.sh` allows. |
//! | `await NAME` | The same, repeated until it passes or the deadline expires. |
//! | `example` | The block registers the example, and does not count toward the shortest path. |
//! | `skip REASON` | Does not run the block. |
//!
//! `<!-- test: optional section -->` marks the blocks up to the next heading as ones that a reader may leave out.
//! `<!-- test: end of the shortest path -->` follows the blocks of a page that `shortest_path.rs` counts.
//! Variables and the working directory last until the end of the page.
//!
//! A page shows all of the operator's steps and nothing else. Hidden steps supply what happens to the operator, such
//! as an application's writes or the loss of a server, and never a part of the remedy. They are the functions that
//! `given` names, and the function `fixture`, which runs before the first block. They see the page's variables but
//! cannot change them. A comment has one line and no commands.

/// Languages of fenced blocks that are not commands. Any other block needs a comment.
const NOT_COMMANDS: [&str; 5] = ["text", "hcl", "json", "ini", "yaml"];

/// A script and the conditions under which it passes.
#[derive(Debug, Default)]
pub(crate) struct Step {
    pub(crate) line: usize,
    pub(crate) script: String,
    pub(crate) hosts: Vec<String>,
    /// The names of the hidden steps that precede the script.
    pub(crate) given: Vec<String>,
    pub(crate) expected: Vec<String>,
    pub(crate) fails: bool,
    pub(crate) retry: bool,
    pub(crate) terminal: Option<String>,
    pub(crate) interrupt: Option<String>,
    pub(crate) assertions: Vec<StepAssertion>,
    pub(crate) is_optional: bool,
    pub(crate) is_example: bool,
    pub(crate) is_past_shortest_path: bool,
}

/// A check that runs after a step.
#[derive(Debug)]
pub(crate) struct StepAssertion {
    pub(crate) name: String,
    /// Whether it is repeated until it passes.
    pub(crate) retry: bool,
}

/// Returns the steps of a page of `docs/`. Panics on a shell block without a comment and on a malformed comment.
pub(crate) fn read(page: &str) -> Vec<Step> {
    let text = std::fs::read_to_string(crate::repository().join("docs").join(page)).expect(page);
    parse(&text).unwrap_or_else(|(line, reason)| panic!("{page}:{line}: {reason}"))
}

fn parse(text: &str) -> Result<Vec<Step>, (usize, &'static str)> {
    let mut lines = (1..).zip(text.lines());
    let mut steps = Vec::new();
    let mut is_optional = false;
    let mut is_past_shortest_path = false;
    let mut asks_for_interrupt = false;
    while let Some((number, line)) = lines.next() {
        let require = |condition: bool, reason: &'static str| condition.then_some(()).ok_or((number, reason));
        if line == "<!-- test: optional section -->" {
            is_optional = true;
        } else if line == "<!-- test: end of the shortest path -->" {
            is_past_shortest_path = true;
        } else if let Some(options) = line.strip_prefix("<!-- test: ").and_then(|rest| rest.strip_suffix(" -->")) {
            require(lines.next() == Some((number + 1, "```sh")), "expected a shell block")?;
            let script = take_block(&mut lines);
            if !options.starts_with("skip ") {
                let step = parse_options(options).ok_or((number, "invalid options"))?;
                require(step.interrupt.is_none() || asks_for_interrupt, "the text does not ask for Ctrl-C")?;
                steps.push(Step { line: number, script, is_optional, is_past_shortest_path, ..step });
            }
            asks_for_interrupt = false;
        } else if let Some(language) = line.trim_start().strip_prefix("```") {
            require(NOT_COMMANDS.contains(&language), "block without a `<!-- test: ... -->` comment")?;
            take_block(&mut lines);
        } else {
            require(!line.contains("<!--"), "a comment must be one line of the form `<!-- test: ... -->`")?;
            is_optional &= !line.starts_with('#');
            asks_for_interrupt |= line.contains("Ctrl-C");
        }
    }
    Ok(steps)
}

fn take_block<'a>(lines: impl Iterator<Item = (usize, &'a str)>) -> String {
    lines.map(|(_, line)| line).take_while(|line| line.trim() != "```").collect::<Vec<_>>().join("\n")
}

fn is_name(text: &str) -> bool {
    !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_lowercase() || byte == b'_')
}

fn parse_options(options: &str) -> Option<Step> {
    let mut step = Step::default();
    for option in options.split(" | ") {
        match option.split_once(' ').unwrap_or((option, "")) {
            ("on", hosts) => step.hosts.extend(hosts.split_whitespace().map(str::to_owned)),
            ("given", name) if is_name(name) => step.given.push(name.to_owned()),
            ("expect", text) if !text.is_empty() => step.expected.push(text.to_owned()),
            ("fails", "") => step.fails = true,
            ("example", "") => step.is_example = true,
            ("retry", "") => step.retry = true,
            ("terminal", name) if is_name(name) => step.terminal = Some(name.to_owned()),
            ("interrupt", name) if is_name(name) => step.interrupt = Some(name.to_owned()),
            (verb @ ("assert" | "await"), name) if is_name(name) => {
                step.assertions.push(StepAssertion { name: name.to_owned(), retry: verb == "await" })
            }
            _ => return None,
        }
    }
    (!step.hosts.is_empty()).then_some(step)
}

#[test]
fn a_comment_cannot_hide_a_command() {
    let block = |options| format!("<!-- test: on admin{options} -->\n```sh\ntrue\n```\n");
    assert!(parse(&block(" | given server_is_lost | assert intact")).is_ok());
    for hidden in [
        "<!-- test: on admin\ntribune takeover run\n-->".to_owned(),
        format!("<!--\n{}-->", block("")),
        block(" | assert tribune takeover run"),
        block(" | given tribune takeover run"),
        block(" | interrupt agent"),
    ] {
        assert!(parse(&hidden).is_err(), "{hidden}");
    }
}
