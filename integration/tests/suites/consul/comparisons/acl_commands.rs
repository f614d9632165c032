//! Compares the output of `tribune acl …`, `login` and `logout` with Consul's own commands, byte for byte.
//!
//! Two Consul agents with ACLs get the same changes, one through Consul's commands and one through Tribune's. IDs,
//! times and indexes are replaced with sequence numbers, because they differ between agents. Both binaries run the
//! read-only commands against the same agent, and that output must match without normalization.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::process::Command;

use regex::Regex;
use serde_json::json;
use tribune_integration::{NodeSettings, Program, TestNode};

use super::acl_api::sort_service_identities;
use crate::consul::lab::consul;

/// Command lines in order. `name = …` stores the first ID in the output as `{name}`. `=` marks read-only commands, and
/// `~` those for which Tribune words standard error differently.
const LINES: &str = r#"
root = acl bootstrap
~ acl bootstrap
~ acl policy create
ops = acl policy create -name ops -description d -rules 'key_prefix "a/" { policy = "read" }' -valid-datacenter dc1
acl policy create -name ops
acl policy create -name empty -meta -format=json
~ acl policy create -name broken -rules xx
acl policy create -name odd -rules 'key "<&>" { policy = "read" }' -format json
= acl policy list
= acl policy list -meta
= acl policy list -format=json
= acl policy read -name ops -meta
= acl policy read -name odd -format json
= acl policy read -id global-management
= acl policy read -id 00000000-0000-0000-0000-000000000001
= acl policy read
~ = acl policy read -name nobody
= acl policy read -id zz
= acl policy list -token 5f6a4fa9-d1e2-4d1a-8f0a-ecdcbd94a800
= acl policy list -stale -datacenter dc1
acl policy update -name ops -description e
acl policy update -id {ops} -name ops2 -rules 'key "a" { policy = "write" }'
acl policy update -id {ops} -name ops -no-merge
~ acl policy delete -name nobody
acl role create -name r
dev = acl role create -name dev -policy-name ops -policy-id {root-policy} -service-identity web:dc1 -node-identity n:dc1
acl role create -name plain -policy-name ops -meta -format json
= acl role list
= acl role list -meta
= acl role list -format json
= acl role read -name dev
= acl role read -name nobody
= acl role read -id {dev} -format json
acl role update -description x
acl role update -id {dev} -description x -service-identity web:dc2 -service-identity db -policy-name empty
acl role update -id {dev} -name dev2 -no-merge
acl token create
acl token create -service-identity a:b:c
acl token create -policy-id zz
acl token create -policy-name nobody
acl token create -accessor 11111111-2222-3333-4444-555555555555 -secret 11111111-2222-3333-4444-555555555556 -policy-name ops -role-id {dev} -expires-ttl 1h -description t -meta
acl token create -service-identity web -service-identity db:dc1,dc2 -format json
acl token create -node-identity n:dc1 -local
= acl token read -id 1111
= acl token read -id 1111 -meta -format json
= acl token read -id anonymous
= acl token read -self
= acl token read -self -token 11111111-2222-3333-4444-555555555556
= acl token read
= acl token read -id zz
acl token clone -id 1111
acl token clone -id 1111 -description new -format json
acl token clone
~ acl token update -id 1111 -description u
acl token update -id 1111 -policy-name ops -merge-policies -merge-roles
acl token update -id 1111 -policy-name empty -merge-policies
acl token update -id 1111 -service-identity web:dc1 -merge-policies -merge-service-identities
acl token update -id 1111 -service-identity web:dc2 -merge-policies -merge-service-identities -meta
acl token delete -id anonymous
acl token delete -id 1111
acl token delete
acl auth-method create -name m -type jwt
acl auth-method create -name m -type jwt -config @{config}
acl auth-method create -name full -type jwt -config @{config} -description d -display-name D -max-token-ttl 5m -token-locality global -meta -format json
= acl auth-method list
= acl auth-method list -meta
= acl auth-method list -format json
= acl auth-method read -name full
= acl auth-method read -name full -meta
= acl auth-method read -name nobody
= acl auth-method read
acl auth-method update -name m -description x -max-token-ttl 10m
acl auth-method update -name m -no-merge -config @{config}
acl auth-method update
acl auth-method delete -name full
rule = acl binding-rule create -method m -bind-type service -bind-name u-${value.user} -selector 'value.user=="ann"'
acl binding-rule create -method m -bind-name web -format json -description d
acl binding-rule create -method nobody -bind-name web
= acl binding-rule list
= acl binding-rule list -method m -meta
= acl binding-rule list -method nobody
= acl binding-rule list -format json
= acl binding-rule read -id {rule} -meta
= acl binding-rule read -id 5f6a4fa9-d1e2-4d1a-8f0a-ecdcbd94a800
acl binding-rule update -id {rule} -description y
acl binding-rule update
~ acl binding-rule delete -id zz
acl binding-rule delete -id {rule}
~ login
~ login -method m
login -method m -token-sink-file {sink}
login -method m -token-sink-file {sink} -bearer-token-file {empty}
login -method nobody -token-sink-file {sink} -bearer-token-file {jwt}
login -method m -token-sink-file {sink} -bearer-token-file {jwt} -meta a=b
acl token read -self -token-file {sink}
~ logout
logout -token-file {sink}
logout -token-file {sink}
acl set-agent-token
acl set-agent-token agent
acl set-agent-token nobody x
acl set-agent-token a b c
acl set-agent-token agent {root}
acl set-agent-token recovery 11111111-2222-3333-4444-555555555556
acl role delete -name dev2
acl role delete -name nobody
acl policy delete -name ops
acl auth-method delete -name m
acl auth-method delete -name m
"#;

#[test]
#[ignore = "needs Consul; run .ci/consul"]
fn acl_commands_match_consul() {
    let peer = consul().path().unwrap();
    let mut theirs = Side::start(&peer, &peer);
    let mut ours = Side::start(&peer, &Program::Tribune.path().unwrap());
    // Tribune accepts the older flags without a warning.
    let deprecation = Regex::new(r"(?m)^(Use the -accessor-id parameter|.* is deprecated).*\n").unwrap();
    let mut differences = Vec::new();
    for line in LINES.lines().filter(|line| !line.is_empty()) {
        let (is_reworded, line) = line.strip_prefix("~ ").map_or((false, line), |line| (true, line));
        let (expected, found) = match line.strip_prefix("= ") {
            Some(line) => (theirs.run(line), theirs.run_with(&ours.program, line)),
            None => (theirs.run_numbered(line), ours.run_numbered(line)),
        };
        let is_same = expected.code == found.code && expected.out == found.out;
        if !is_same || (!is_reworded && deprecation.replace_all(&expected.error, "") != found.error) {
            differences.push(format!("{line}\n--- consul\n{expected}\n--- tribune\n{found}"));
        }
    }
    assert!(differences.is_empty(), "{} lines differ:\n\n{}", differences.len(), differences.join("\n\n"));
}

/// An agent, and the binary whose commands modify it.
struct Side {
    node: TestNode,
    program: PathBuf,
    secret: String,
    /// Values of the names in braces.
    names: BTreeMap<String, String>,
    /// Ids in the order in which they were seen.
    ids: Vec<String>,
}

/// The result of a command.
struct Outcome {
    code: Option<i32>,
    out: String,
    error: String,
}

impl std::fmt::Display for Outcome {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{:?}\n{}\n{}", self.code, self.out, self.error)
    }
}

impl Side {
    fn start(agent: &std::path::Path, program: &std::path::Path) -> Self {
        // With `allow` the test may look whether the node is ready; access to `acl` needs a token all the same.
        let configuration = json!({"acl": {"enabled": true, "default_policy": "allow"}});
        let program_under_test = Program::Consul(agent.to_owned());
        let settings = NodeSettings { program: program_under_test, configuration, ..NodeSettings::default() };
        let node = TestNode::start_with(settings).unwrap();
        let file = |name: &str, text: &str| {
            let path = node.dir().join(name);
            std::fs::write(&path, text).unwrap();
            (name.to_owned(), path.to_string_lossy().into_owned())
        };

        let config = include_str!("acl_commands/jwt-config.json");
        let jwt = include_str!("acl_commands/jwt");
        let sink = ("sink".to_owned(), node.dir().join("sink").to_string_lossy().into_owned());
        let root_policy = ("root-policy".to_owned(), "00000000-0000-0000-0000-000000000001".to_owned());
        let names = [file("config", config), file("jwt", jwt), file("empty", ""), sink, root_policy];
        let secret = String::new();
        let names = BTreeMap::from(names);
        Self { node, program: program.to_owned(), secret, names, ids: Vec::new() }
    }

    fn run(&self, line: &str) -> Outcome {
        self.run_with(&self.program, line)
    }

    fn run_with(&self, program: &std::path::Path, line: &str) -> Outcome {
        let line = self.names.iter().fold(line.to_owned(), |line, (name, id)| line.replace(&format!("{{{name}}}"), id));
        let output = Command::new(program)
            .args(split_words(&line))
            .env("CONSUL_HTTP_ADDR", self.node.http().to_string())
            .env("CONSUL_HTTP_TOKEN", &self.secret)
            .output()
            .unwrap();
        let text = |bytes: Vec<u8>| String::from_utf8(bytes).unwrap();
        Outcome { code: output.status.code(), out: text(output.stdout), error: text(output.stderr) }
    }

    /// Runs a modifying command. Agent-generated values are replaced by numbers.
    fn run_numbered(&mut self, line: &str) -> Outcome {
        let (name, line) = match line.split_once(" = ").filter(|(name, _)| !name.contains(' ')) {
            Some((name, line)) => (Some(name), line),
            None => (None, line),
        };
        let Outcome { code, out, error } = self.run(line);
        if let Some(name) = name {
            let id = uuid().find(&out).map_or(String::new(), |id| id.as_str().to_owned());
            self.names.insert(name.to_owned(), id);
        }
        if self.secret.is_empty() {
            let secret = out.lines().find_map(|line| line.strip_prefix("SecretID:"));
            self.secret = secret.unwrap_or_default().trim().to_owned();
        }
        for id in uuid().find_iter(&out).map(|id| id.as_str().to_owned()) {
            if !self.ids.contains(&id) {
                self.ids.push(id);
            }
        }
        let dir = self.node.dir().to_string_lossy().into_owned();
        let out = sort_service_identities(&self.number(&out));
        Outcome { code, out, error: self.number(&error).replace(&dir, "<folder>") }
    }

    fn number(&self, text: &str) -> String {
        let ids = self.ids.iter().enumerate();
        let text = ids.fold(text.to_owned(), |text, (number, id)| text.replace(id, &format!("<id {number}>")));
        let chosen = [
            (r"\d{4}-\d\d-\d\d[T ]\d\d:\d\d:\d\d(\.\d+)?", "<time>"),
            (r#"((Create|Modify) ?Index"?: *)\d+"#, "$1<index>"),
            (r#"(Hash"?: *"?)[0-9a-zA-Z+/=]+"#, "$1<hash>"),
            (r"reset index: \d+", "<index>"),
        ];
        chosen
            .iter()
            .fold(text, |text, (pattern, number)| Regex::new(pattern).unwrap().replace_all(&text, *number).into_owned())
    }
}

fn uuid() -> Regex {
    Regex::new("[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}").unwrap()
}

/// Words as a shell splits them, with single quotes.
fn split_words(line: &str) -> Vec<String> {
    let mut words = vec![String::new()];
    let mut quoted = false;
    for character in line.chars() {
        match character {
            '\'' => quoted = !quoted,
            ' ' if !quoted => words.push(String::new()),
            character => words.last_mut().unwrap().push(character),
        }
    }
    words
}
