//! Replays commands at a client agent with ACLs, and compares their results with those recorded from Consul 1.21.4.
//!
//! The first line of `commands.jsonl` has the input files. Each other line is a [`RecordedCommand`]. A line with a
//! `note` expects something other than Consul's result, for the reason that the note gives.

use std::process::Command;

use regex::Regex;
use serde::Deserialize;
use serde_json::{Value, json};
use tribune_integration::{ClusterSettings, Program, TestCluster, eventually};

use crate::LIMIT;

const MANAGEMENT: &str = "11111111-bbbb-4000-8000-000000000001";

/// Commands that read what agents report in the background. They are repeated until they match.
const EVENTUAL: [&str; 6] =
    ["catalog", "members", "watch", "operator usage", "operator autopilot", "services exported"];

/// Patterns for what varies between runs or products, and their replacements.
const PLACEHOLDERS: [(&str, &str); 13] = [
    ("dc1-server-0", "server0"),
    ("dc1-client-0", "scenario"),
    // IDs that the commands choose, and the built-in ones, start with zeros and are compared.
    (r"\b0{0,6}[1-9a-f][0-9a-f]{1,7}(-[0-9a-f]{4}){3}-[0-9a-f]{12}", "<uuid>"),
    ("  [0-9a-f]{8}  ", "  <id>  "),
    (r"127(\.\d+){3}(:\d+)?", "<address>"),
    (r"\d{4}-\d\d-\d\d[T ][\d:.]+(Z| \+0000 UTC)", "<time>"),
    (r"\d+\.\d+\.\d+", "<version>"),
    (r#"(([Ii]ndex|Term)"?:? +| true +3 +)\d+"#, "${1}<number>"),
    (r#""Hash": ".*""#, r#""Hash": "<hash>""#),
    ("-----BEGIN.*KEY-----", "<key>"),
    (r#",\s+"Vitals": \{[^}]*\}"#, ""),
    // Consul knows neither the origin nor the last use of a token.
    ("(?m)^(Made By|Last Used): .*\n", ""),
    ("(?m) +$", ""),
];

#[derive(Deserialize)]
struct RecordedCommand {
    /// The rest of a shell command after the program's name.
    command: String,
    exit: i32,
    /// Standard output, unless it is not compared.
    output: Option<String>,
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs several loopback addresses")]
fn commands_have_the_results_recorded_from_consul() {
    let tokens = json!({"initial_management": MANAGEMENT, "default": MANAGEMENT});
    let configuration = json!({
        "encrypt": "pUqJrVyVRj5jsiYEkM/tFQYfWyJIv4s3XkvDwy7Cu5s=",
        "acl": {"enabled": true, "default_policy": "deny", "tokens": tokens},
    });
    let program = Program::Tribune;
    let settings = ClusterSettings { program, servers: 1, clients: 1, configuration, ..ClusterSettings::default() };
    let cluster = TestCluster::start_with(settings).unwrap();

    let mut lines = include_str!("recorded_commands/commands.jsonl").lines();
    let inputs: Value = serde_json::from_str(lines.next().unwrap()).unwrap();
    for (name, text) in inputs["files"].as_object().unwrap() {
        std::fs::write(cluster.node(1).dir().join(name), text.as_str().unwrap()).unwrap();
    }

    let placeholders = PLACEHOLDERS.map(|(pattern, replacement)| (Regex::new(pattern).unwrap(), replacement));
    let mut differences = Vec::new();
    for line in lines {
        let recorded: RecordedCommand = serde_json::from_str(line).unwrap();
        // After a failure, the awaited state may never come.
        let is_repeated = differences.is_empty() && EVENTUAL.iter().any(|start| recorded.command.starts_with(start));
        let mut difference = None;
        // A timeout is reported as the last difference.
        let _ = eventually(&recorded.command, LIMIT, || {
            difference = recorded.replay(&cluster, &placeholders);
            Ok(difference.is_none() || !is_repeated)
        });
        differences.extend(difference);
    }
    assert!(differences.is_empty(), "{}", differences.join("\n\n"));
}

impl RecordedCommand {
    /// Runs the command, and describes how its result differs from the recorded one, if it does.
    fn replay(&self, cluster: &TestCluster, placeholders: &[(Regex, &str)]) -> Option<String> {
        let server = cluster.location(0);
        let result = Command::new("sh")
            .args(["-c", &format!("\"$TRIBUNE\" {}", self.command)])
            .current_dir(cluster.node(1).dir())
            .env("TRIBUNE", Program::Tribune.path().unwrap())
            .env("SERVER", server.host.address.to_string())
            .env("PORT", server.ports.serf_lan.to_string())
            .env("CONSUL_HTTP_ADDR", cluster.http(1).to_string())
            .env("CONSUL_HTTP_TOKEN", MANAGEMENT)
            .output()
            .unwrap();
        let found = self.normalize(&String::from_utf8_lossy(&result.stdout), placeholders);
        let expected = self.output.as_ref().map_or_else(|| found.clone(), |text| self.normalize(text, placeholders));
        if result.status.code() == Some(self.exit) && found == expected {
            return None;
        }
        let Self { command, exit, .. } = self;
        let error = String::from_utf8_lossy(&result.stderr);
        Some(format!("{command}\n--- expected {exit}\n{expected}\n--- found {}\n{found}\n{error}", result.status))
    }

    fn normalize(&self, output: &str, placeholders: &[(Regex, &str)]) -> String {
        let mut text = output.to_owned();
        for (pattern, replacement) in placeholders {
            text = pattern.replace_all(&text, *replacement).into_owned();
        }
        // The widths of columns depend on the addresses.
        if text.contains("<address>") {
            text = text.split(' ').filter(|word| !word.is_empty()).collect::<Vec<_>>().join(" ");
        }
        // ACL objects are ordered by their random IDs.
        let mut lines: Vec<&str> = text.split('\n').collect();
        if self.command.starts_with("acl ") && self.command.contains(" list") {
            lines.sort_unstable();
        }
        lines.join("\n")
    }
}
