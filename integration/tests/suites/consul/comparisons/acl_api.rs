//! Compares `/v1/acl/…` with Consul: both get the same requests, and the responses must match byte for byte.
//!
//! IDs, hashes, times and indexes are replaced with sequence numbers, because they differ between agents.

use std::collections::BTreeMap;

use regex::Regex;
use serde_json::json;
use tribune_integration::{NodeSettings, Program, Request, TestNode};

use crate::LIMIT;
use crate::consul::lab::consul;

/// Requests in order. `name = …` stores the first ID in the response as `{name}`. With `^`, only the status is
/// compared, because the error is worded differently. With `~`, only success or failure is.
const REQUESTS: &str = r#"
root = PUT bootstrap
PUT bootstrap
~ GET replication
ops = PUT policy {"Name":"ops","Description":"d","Rules":"key \"<&>\" { policy = \"read\" }","Datacenters":["dc1"]}
PUT policy {"Name":"plain"}
PUT policy {"Name":"OPS"}
PUT policy {"Name":""}
^ PUT policy {"Name":"a b"}
PUT policy {"Name":"bad","Rules":"acl = \"list\""}
~ PUT policy {"ID":"{ops}","Name":"x"}
~ PUT policy {"Bogus":1}
~ PUT policy/{ops} {"ID":"{none}","Name":"x"}
PUT policy/{none} {"Name":"x"}
PUT policy/x {"Name":"x"}
GET policy/{ops}
GET policy/name/ops
PUT policy/{ops} {"Name":"ops","Rules":"key \"a\" { policy = \"write\" }"}
~ GET policy/{none}
~ GET policy/
~ PUT policy/{management} {"Name":"global-management","Rules":""}
DELETE policy/{management}
role = PUT role {"Name":"dev","Policies":[{"Name":"ops"}],"ServiceIdentities":[{"ServiceName":"web"},{"ServiceName":"web","Datacenters":["dc2"]},{"ServiceName":"api","Datacenters":["dc2","dc1"]}],"NodeIdentities":[{"NodeName":"n","Datacenter":"dc1"}]}
PUT role {"Name":"DEV"}
PUT role {"Name":"x","ServiceIdentities":[{}]}
PUT role {"Name":"x","Policies":[{"Name":"none"}]}
PUT role/{none} {"Name":"x"}
GET role/{role}
GET role/name/dev
GET roles
GET roles?policy={ops}
GET roles?policy={none}
~ GET role/{none}
token = PUT token {"Description":"x","Policies":[{"Name":"ops"},{"ID":"{ops}"}],"Roles":[{"Name":"dev"}],"ExpirationTTL":"1h","ServiceIdentities":[{"ServiceName":"web"}]}
GET token/{token}
PUT token/{token} {"Description":"y"}
^ PUT token/{token} {"Local":true}
^ PUT token/{token} {"SecretID":"{none}"}
PUT token/{token} {"AuthMethod":"x"}
PUT token/{token} {"ExpirationTTL":"3h"}
~ PUT token/{token} {"AccessorID":"{none}"}
PUT token/{token}/clone {}
PUT token/{token}/clone {"Description":"z"}
^ PUT token/{none}/clone {}
PUT token/{none} {}
PUT token null
PUT token {"Policies":[{"Name":"none"}]}
PUT token {"Roles":[{"Name":"none"}]}
PUT token {"AccessorID":"{token}"}
PUT token {"SecretID":"{token}"}
^ PUT token {"SecretID":"00000000-0000-0000-0000-000000000009"}
PUT token {"ExpirationTTL":"-1h"}
PUT token {"ExpirationTTL":"30s"}
PUT token {"ExpirationTTL":"1h","ExpirationTime":"2096-01-01T00:00:00Z"}
PUT token {"ExpirationTime":"2020-01-01T00:00:00Z"}
^ PUT token {"ServiceIdentities":[{"ServiceName":"Web"}]}
PUT token {"Local":true,"ServiceIdentities":[{"ServiceName":"web","Datacenters":["dc1"]}]}
PUT token {"NodeIdentities":[{"NodeName":"n"}]}
GET token/self
GET token/{anonymous}
~ GET token/{none}
~ GET tokens
GET tokens?policy={none}
^ GET tokens?policy={ops}&role={role}
DELETE token/x
DELETE token/{anonymous}
DELETE token/{root}
DELETE token/{token}
DELETE token/{token}
DELETE role/{role}
DELETE policy/{ops}
DELETE policy/{ops}
"#;

#[test]
#[ignore = "needs Consul; run .ci/consul"]
fn acl_api_matches_consul() {
    compare(REQUESTS, &[]);
}

/// Sends requests to both agents, substituting the names in braces.
pub(crate) fn compare(requests: &str, names: &[(&str, &str)]) {
    let mut theirs = Side::start(consul());
    let mut ours = Side::start(Program::Tribune);
    for side in [&mut theirs, &mut ours] {
        side.names.extend(names.iter().map(|(name, text)| ((*name).to_owned(), (*text).to_owned())));
    }

    let mut differences = Vec::new();
    for line in requests.lines().filter(|line| !line.is_empty()) {
        let request = line.trim_start_matches(['~', '^', ' ']);
        let expected = theirs.send_request(request);
        let found = ours.send_request(request);
        let is_same = match line.chars().next() {
            Some('~') => (expected.0 < 400) == (found.0 < 400),
            Some('^') => expected.0 == found.0,
            _ => expected == found,
        };
        if !is_same {
            differences.push(format!("{line}\n--- consul\n{expected:?}\n--- tribune\n{found:?}"));
        }
    }
    assert!(differences.is_empty(), "{} responses differ:\n\n{}", differences.len(), differences.join("\n\n"));
}

/// An agent with ACLs, and the values observed from it.
struct Side {
    node: TestNode,
    secret: String,
    /// Values of the names in braces.
    names: BTreeMap<String, String>,
    /// Ids in the order in which they were seen.
    ids: Vec<String>,
}

impl Side {
    fn start(program: Program) -> Self {
        // With `allow` the test may look whether the node is ready; access to `acl` needs a token all the same.
        let configuration = json!({"acl": {"enabled": true, "default_policy": "allow"}});
        let node = TestNode::start_with(NodeSettings { program, configuration, ..NodeSettings::default() }).unwrap();
        let names = [
            ("none", "6ba7b810-9dad-11d1-80b4-00c04fd430c8"),
            ("management", "00000000-0000-0000-0000-000000000001"),
            ("anonymous", "00000000-0000-0000-0000-000000000002"),
        ];
        let names = names.map(|(name, id)| (name.to_owned(), id.to_owned())).into();
        Self { node, secret: String::new(), names, ids: Vec::new() }
    }

    /// Returns the response status and body, with agent-generated values replaced by numbers.
    fn send_request(&mut self, line: &str) -> (u16, String) {
        let (name, line) = match line.split_once(" = ").filter(|(name, _)| !name.contains(' ')) {
            Some((name, line)) => (Some(name), line),
            None => (None, line),
        };
        let line = self.names.iter().fold(line.to_owned(), |line, (name, id)| line.replace(&format!("{{{name}}}"), id));
        let mut words = line.splitn(3, ' ');
        let method = words.next().unwrap();
        let path = words.next().unwrap();
        let body = words.next().unwrap_or_default();
        let request = Request::new(method, &format!("/v1/acl/{path}")).header("X-Consul-Token", &self.secret);
        let response = request.body(body).send_within(self.node.http(), LIMIT).unwrap();
        let text = response.text();
        if let Ok(created) = response.json()
            && let Some(name) = name
        {
            let id = created["AccessorID"].as_str().or(created["ID"].as_str()).unwrap();
            self.names.insert(name.to_owned(), id.to_owned());
            if self.secret.is_empty() {
                created["SecretID"].as_str().unwrap().clone_into(&mut self.secret);
            }
        }

        for id in uuid().find_iter(&text).map(|id| id.as_str().to_owned()) {
            if !self.ids.contains(&id) {
                self.ids.push(id);
            }
        }
        (response.status, sort_service_identities(&self.number(&text)))
    }

    fn number(&self, text: &str) -> String {
        let ids = self.ids.iter().enumerate();
        let text = ids.fold(text.to_owned(), |text, (number, id)| text.replace(id, &format!("<id {number}>")));
        let chosen = [
            (r"\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d(\.\d+)?", "<time>"),
            (r#"((Create|Modify)Index":)\d+"#, "$1<index>"),
            (r#"(Hash":")[0-9a-zA-Z+/=]+"#, "$1<hash>"),
            (r"reset index: \d+", "<index>"),
        ];
        chosen
            .iter()
            .fold(text, |text, (pattern, number)| Regex::new(pattern).unwrap().replace_all(&text, *number).into_owned())
    }
}

/// Sorts the service identities in JSON or in a command's output, because Consul stores them in random order.
pub(super) fn sort_service_identities(text: &str) -> String {
    let identity = Regex::new(r#"\{\s*"ServiceName"[^}]*\}|\S+ \(Datacenters: [^)]*\)"#).unwrap();
    let mut identities: Vec<&str> = identity.find_iter(text).map(|found| found.as_str()).collect();
    identities.sort_unstable();
    // The text after the last identity needs a partner too.
    identities.push("");
    identity.split(text).zip(identities).flat_map(|(before, identity)| [before, identity]).collect()
}

fn uuid() -> Regex {
    Regex::new("[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}").unwrap()
}
