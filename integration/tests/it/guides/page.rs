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
//! | `expect TEXT` | The output must contain the text. May be repeated. |
//! | `fails` | The block must exit with a status other than 0. |
//! | `retry` | Repeats the block until it passes or the deadline expires. |
//! | `terminal NAME` | Leaves the block running. A later step stops it with `stop_terminal NAME`. |
//! | `skip REASON` | Does not run the block. |
//!
//! A comment that continues after its first line contains a script of its own: a hidden assertion, or preparation that
//! the guide describes in prose. Variables and the working directory last until the end of the page.

/// Languages of fenced blocks that are not commands. Any other block needs a comment.
const NOT_COMMANDS: [&str; 5] = ["text", "hcl", "json", "ini", "yaml"];

/// A script and the conditions under which it passes.
#[derive(Debug, Default)]
pub(crate) struct Step {
    pub(crate) line: usize,
    pub(crate) script: String,
    pub(crate) hosts: Vec<String>,
    pub(crate) expected: Vec<String>,
    pub(crate) fails: bool,
    pub(crate) retry: bool,
    pub(crate) terminal: Option<String>,
}

/// Returns the steps of a page of `docs/`. Panics on a shell block without a comment and on a malformed comment.
pub(crate) fn read(page: &str) -> Vec<Step> {
    let text = std::fs::read_to_string(crate::repository().join("docs").join(page)).expect(page);
    let mut lines = (1..).zip(text.lines());
    let mut steps = Vec::new();
    while let Some((number, line)) = lines.next() {
        if let Some(options) = line.strip_prefix("<!-- test: ") {
            let (options, end) = options.strip_suffix(" -->").map_or((options, "-->"), |options| (options, "```"));
            if end == "```" {
                assert_eq!(lines.next(), Some((number + 1, "```sh")), "{page}:{number}: expected a shell block");
            }
            let script = take_until(&mut lines, end);
            if !options.starts_with("skip ") {
                let step = parse_options(options).unwrap_or_else(|| panic!("{page}:{number}: invalid options"));
                steps.push(Step { line: number, script, ..step });
            }
        } else if let Some(language) = line.trim_start().strip_prefix("```") {
            assert!(NOT_COMMANDS.contains(&language), "{page}:{number}: block without a `<!-- test: ... -->` comment");
            take_until(&mut lines, "```");
        } else {
            assert!(!line.contains("<!--"), "{page}:{number}: comments must start with `<!-- test: `");
        }
    }
    steps
}

fn take_until<'a>(lines: impl Iterator<Item = (usize, &'a str)>, end: &str) -> String {
    lines.map(|(_, line)| line).take_while(|line| line.trim() != end).collect::<Vec<_>>().join("\n")
}

fn parse_options(options: &str) -> Option<Step> {
    let mut step = Step::default();
    for option in options.split(" | ") {
        match option.split_once(' ').unwrap_or((option, "")) {
            ("on", hosts) => step.hosts.extend(hosts.split_whitespace().map(str::to_owned)),
            ("expect", text) if !text.is_empty() => step.expected.push(text.to_owned()),
            ("fails", "") => step.fails = true,
            ("retry", "") => step.retry = true,
            ("terminal", name) if !name.is_empty() => step.terminal = Some(name.to_owned()),
            _ => return None,
        }
    }
    (!step.hosts.is_empty()).then_some(step)
}
