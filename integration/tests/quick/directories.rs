//! `tribune apply` and `tribune export` in one datacenter. `suites/federation/directories.rs` has several.

use std::fs;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use serde_json::{Value, json};
use tribune_integration::agent::{Agent, contains};
use tribune_integration::step::wait;
use tribune_integration::{NodeSettings, TestNode};

use crate::fixtures::directory::TestDirectory;
use crate::fixtures::jwt::KEY;

const SHOP_RULES: &str = "key_prefix \"shop/\" { policy = \"write\" }\n";
const RULE_FILE: &str = "datacenters/dc1/binding-rules/oncall.hcl";
const DATABASE_FILE: &str = "datacenters/dc1/external/db.json";
const QUERY_FILE: &str = "datacenters/dc1/queries/web.json";

/// One file of each kind, as a person writes it.
const EVERY_KIND: [(&str, &str); 9] = [
    ("README.md", "Not an object."),
    ("policies/shop.hcl", "\u{feff}key_prefix \"shop/\" {\r\n  policy = \"write\"\r\n}\r\n"),
    ("policies/shop.meta.hcl", "description = \"The shop\"\ndatacenters = [\"dc1\"]"),
    (
        "roles/oncall.hcl",
        r#"Name = "oncall", Policies = [{ Name = "SHOP" }], ServiceIdentities = [{ ServiceName = "b" }, { ServiceName = "a" }]"#,
    ),
    (RULE_FILE, r#"AuthMethod = "CI", BindType = "role", BindName = "oncall", Selector = "value.name != ann""#),
    ("datacenters/_all/config/sites.hcl", r#"kind = "sameness-group", name = "sites", include_local = true"#),
    (QUERY_FILE, r#"{"Name": "web", "Service": {"Service": "web", "SamenessGroup": "sites"}, "DNS": {"TTL": "5s"}}"#),
    (
        DATABASE_FILE,
        r#"{"Node": "rds", "Address": "192.0.2.1", "Service": {"Service": "db", "Port": 5432, "Meta": {"k": ""}},
            "Check": {"Name": "up", "ServiceID": "db", "Definition": {"TCP": "192.0.2.1:5432", "Interval": "60s"}}}"#,
    ),
    ("datacenters/dc1/keys/shop/limit", "100"),
];

fn start() -> (TestNode, Agent) {
    let node = TestNode::start_with(NodeSettings::with_access_control()).unwrap();
    let agent = Agent::at("server", node.http(), node.dns(), None);
    (node, agent)
}

fn with_every_kind() -> TestDirectory {
    let directory = TestDirectory::with("team", &EVERY_KIND);
    let method = format!(
        r#"{{"Name": "ci", "Type": "jwt", "MaxTokenTTL": "60m",
            "Config": {{"JWTValidationPubKeys": ["{KEY}"], "BoundAudiences": ["tribune"], "ClaimMappings": {{"name": "name"}}}}}}"#
    );
    directory.write("datacenters/dc1/auth-methods/ci.json", method);
    directory
}

fn read(agent: &Agent, path: &str) -> Value {
    agent.get(&format!("/v1/{path}")).unwrap().json().unwrap()
}

fn put(agent: &Agent, path: &str, body: &Value) -> Value {
    agent.ok("PUT", &format!("/v1/{path}"), body).unwrap().json().unwrap()
}

fn set_key(agent: &Agent, key: &str, value: &[u8], flags: u64) {
    put(
        agent,
        "txn",
        &json!([{"KV": {"Verb": "set", "Key": key, "Value": BASE64_STANDARD.encode(value), "Flags": flags}}]),
    );
}

/// Returns the files of a new export, without the directory's identity.
fn exported(agent: &Agent) -> Vec<(String, String)> {
    let directory = TestDirectory::empty();
    directory.run(agent, "export", 0, &[]);
    directory.files().into_iter().filter(|(path, _)| path.contains('/')).collect()
}

#[test]
fn every_kind_is_created_updated_exported_and_pruned() {
    let (_node, agent) = start();
    let directory = with_every_kind();
    directory.run(
        &agent,
        "apply -diff",
        2,
        &["dc1 + policy shop", "+ external db on rds", "9 changes in 1 datacenter"],
    );
    assert_eq!(exported(&agent), []);
    directory.run(&agent, "apply", 0, &["Applied 9 changes"]);
    directory.assert_settled(&[&agent]);

    let copy = TestDirectory::empty();
    copy.run(&agent, "export", 0, &["Exported 9 objects"]);
    copy.assert_settled(&[&agent]);

    let query_id = read(&agent, "query")[0]["ID"].take();
    let mut check = read(&agent, "health/checks/db")[0].take();
    assert_eq!(check["Status"], "critical");
    check["Status"] = json!("passing");
    put(&agent, "catalog/register", &json!({"Node": "rds", "SkipNodeUpdate": true, "Check": check}));
    directory.edit("policies/shop.hcl", "write", "read");
    directory.edit(RULE_FILE, "!=", "==");
    directory.edit(QUERY_FILE, "5s", "9s");
    directory.edit(DATABASE_FILE, "60s", "30s");
    directory.write("datacenters/dc1/keys/shop/limit", "31337");
    let output = directory.run(&agent, "apply", 0, &["~ policy shop (Rules)", "(Selector)", "Applied 5 changes"]);
    assert!(!output.contains("31337"), "{output}");
    directory.assert_settled(&[&agent]);
    assert_eq!(read(&agent, "acl/binding-rules").as_array().unwrap().len(), 1, "the wider rule is replaced");
    assert_eq!(read(&agent, "query")[0]["ID"], query_id);
    assert_eq!(read(&agent, "health/checks/db")[0]["Status"], "passing");

    // The export has created nothing, but knows its binding rule by the ID.
    copy.run(&agent, "apply -diff -format=json", 2, &[r#""Action": "update""#, r#""Fields": [ "Selector" ]"#]);
    for folder in ["policies", "roles", "datacenters"] {
        copy.remove(folder);
        directory.remove(folder);
    }
    copy.assert_settled(&[&agent]);
    directory.run(&agent, "apply", 0, &["No changes", "-prune would delete 9 objects"]);
    directory.run(&agent, "apply -prune", 0, &["- node rds", "Applied 9 changes"]);
    assert_eq!(exported(&agent), []);
    assert_eq!(read(&agent, "kv/?keys"), json!([]), "the record is empty");
}

#[test]
fn prune_spares_objects_of_others() {
    let (_node, agent) = start();
    put(&agent, "kv/before", &json!(1));
    let keys = ["before", "again", "moved", "own"].map(|name| format!("datacenters/dc1/keys/{name}"));
    let directory = with_every_kind();
    keys.iter().for_each(|path| directory.write(path, "2"));
    directory.run(&agent, "apply", 0, &["~ key before"]);

    agent.ok("DELETE", "/v1/kv/again", &Value::Null).unwrap();
    put(&agent, "kv/again", &json!(2));
    let other = TestDirectory::with("other", &[(&keys[2], "3")]);
    other.run(&agent, "apply -diff", 2, &["belongs to the directory with the ID team"]);
    other.run(&agent, "apply -adopt", 0, &["Adopted 1 object"]);
    put(&agent, "acl/role", &json!({"Name": "by-hand", "Policies": [{"Name": "shop"}]}));
    put(&agent, "acl/binding-rule", &json!({"AuthMethod": "ci", "BindType": "service", "BindName": "web"}));
    put(&agent, "catalog/register", &json!({"Node": "rds", "SkipNodeUpdate": true, "Service": {"Service": "cache"}}));

    TestDirectory::empty().run(&agent, "apply -prune", 1, &["tribune.hcl does not exist", "echo 'id = "]);
    TestDirectory::with("wrong", &[]).assert_settled(&[&agent]);
    for folder in ["policies", "roles", "datacenters"] {
        directory.remove(folder);
    }
    let kept = ["policy shop stays", "auth-method ci stays", "node rds stays", "- key own"];
    directory.run(&agent, "apply -prune", 0, &kept);
    assert_eq!(read(&agent, "kv/?keys&separator=/"), json!(["again", "before", "moved", "tribune/"]));
    other.remove("datacenters");
    other.run(&agent, "apply -prune", 0, &["- key moved", "Applied 1 change"]);
}

#[test]
fn a_faulty_file_is_named_and_prevents_all_writes() {
    let (_node, agent) = start();
    let session = put(&agent, "session/create", &json!({}));
    put(&agent, &format!("kv/leader?acquire={}", session["ID"].as_str().unwrap()), &json!(1));
    let agent_node = json!({"Node": read(&agent, "catalog/nodes")[0]["Node"], "Address": "192.0.2.9"}).to_string();
    let too_large = "x".repeat(600 << 10);
    for (path, content, reason) in [
        ("polices/a.hcl", "", "did you mean policies?"),
        ("policies/bad.hcl", "key \"a\" { policy = \"wirte\" }", "wirte"),
        ("policies/global-management.hcl", SHOP_RULES, "Tribune maintains it"),
        ("policies/shop.json", "{}", "also defined in"),
        (
            "roles/bad.json",
            r#"{"Name": "r", "Policies": [{"Name": "shpo"}]}"#,
            "no policy shpo in dc1 (did you mean shop?)",
        ),
        (
            "roles/bad.json",
            r#"{"Name": "r", "NodeIdentities": [{"NodeName": "n", "Datacenter": "dc2"}]}"#,
            "\"dc2\" (did you mean dc1?)",
        ),
        ("datacenters/dc2/keys/a", "", "did you mean dc1?"),
        ("datacenters/dc1/querys/a.json", "{}", "did you mean queries?"),
        ("datacenters/dc1/queries/a.yaml", "", ".hcl or .json"),
        (
            "datacenters/dc1/queries/a.json",
            r#"{"Name": "a", "Token": "<hidden>", "Service": {"Service": "a"}}"#,
            "no stored Token",
        ),
        ("datacenters/dc1/external/a.hcl", r#"Node = "n", Adress = "a""#, "did you mean Address?"),
        ("datacenters/dc1/external/a.json", &agent_node, "belongs to an agent"),
        (
            "datacenters/dc1/binding-rules/a.hcl",
            r#"AuthMethod = "ci", BindType = "service", BindName = "${value.x}""#,
            "value.x",
        ),
        ("datacenters/dc1/replication/a.hcl", r#"Prefix = "a/", To = ["sin"]"#, "no datacenter \"sin\""),
        ("datacenters/dc1/keys/leader", "2", "it is a lock"),
        ("datacenters/dc1/keys/large", &too_large, "too large"),
    ] {
        let directory = with_every_kind();
        directory.write(path, content);
        let output = directory.run(&agent, "apply", 1, &[reason, "Nothing was written"]);
        let is_named = [path, "polices:", "datacenters/dc2:"].iter().any(|name| output.contains(name));
        assert!(is_named, "{path}: {output}");
    }

    let directory = with_every_kind();
    std::os::unix::fs::symlink(directory.path("README.md"), directory.path("datacenters/dc1/keys/link")).unwrap();
    directory.run(&agent, "apply", 1, &["keys/link: a symbolic link"]);
    assert_eq!(exported(&agent), []);
}

#[test]
fn a_narrow_token_writes_nothing_and_mistakes_nothing_for_absent() {
    let (_node, agent) = start();
    let rules = format!("{SHOP_RULES} key_prefix \"tribune/apply/team/\" {{ policy = \"write\" }}");
    let narrow = agent.using(&agent.create_token("narrow", &rules).unwrap());
    let directory = TestDirectory::with("team", &[("datacenters/dc1/keys/shop/a", "1")]);
    directory.write("datacenters/dc1/config/sites.hcl", EVERY_KIND[5].1);
    directory.run(&narrow, "apply", 1, &["lacks operator:write", "Nothing was written"]);
    assert_eq!(read(&agent, "kv/?keys"), json!([]));
    directory.remove("datacenters/dc1/config");
    directory.run(&narrow, "apply", 0, &["+ key shop/a"]);

    directory.write("datacenters/dc1/keys/pay/b", "1");
    directory.run(&agent, "apply", 0, &["+ key pay/b"]);
    directory.run(&narrow, "apply -diff", 1, &["lacks key:read on \"pay/b\""]);
    directory.run(&narrow, "export -force", 2, &["may not read all ACL objects"]);
    assert!(directory.path("datacenters/dc1/keys/pay/b").exists());
    directory.remove("datacenters/dc1/keys/pay");
    directory.run(&narrow, "apply -prune", 1, &["lacks key:read on \"pay/b\""]);
    directory.run(&agent, "apply -prune", 0, &["- key pay/b"]);
}

#[test]
fn secrets_stay_out_of_the_directory_and_survive_an_update() {
    let (_node, agent) = start();
    let query = json!({"Name": "web", "Token": "hunter2-query", "Service": {"Service": "web", "Tags": ["a"]}});
    agent.ok("POST", "/v1/query", &query).unwrap();
    let header = json!({"Authorization": ["hunter2-header"]});
    let definition = json!({"HTTP": "http://u:hunter2@192.0.2.1/", "Header": header, "Interval": "1m"});
    let registration = json!({
        "Node": "saas", "Address": "192.0.2.1", "NodeMeta": {"external-node": "true"},
        "Service": {"Service": "api", "Port": 80}, "Check": {"CheckID": "up", "ServiceID": "api", "Definition": definition},
    });
    put(&agent, "catalog/register", &registration);
    for key in ["db/password", "safe/core/keyring", "safe/logical/a"] {
        set_key(&agent, key, b"hunter2", 0);
    }

    let directory = TestDirectory::empty();
    let output = directory.run(&agent, "export", 0, &["key db/password", "Vault"]);
    assert!(!format!("{output} {:?}", directory.files()).contains("hunter2"), "{output} {:?}", directory.files());
    directory.assert_settled(&[&agent]);
    directory.edit(QUERY_FILE, "\"a\"", "\"b\"");
    directory.edit("datacenters/dc1/external/api-on-saas.json", "80", "81");
    let rules = r#"query_prefix "" { policy = "write" } service_prefix "" { policy = "write" } node_prefix "" { policy = "read" }"#;
    let narrow = agent.using(&agent.create_token("narrow", rules).unwrap());
    directory.run(&narrow, "apply", 1, &["would lose its Token", "node:write"]);
    directory.run(&agent, "apply", 0, &["Applied 2 changes"]);
    assert_eq!(read(&agent, "query")[0]["Token"], "hunter2-query");
    contains(&read(&agent, "health/checks/api").to_string(), &["hunter2-header", "u:hunter2@"]).unwrap();

    let secrets = TestDirectory::with("unused", &[("QUERY", "rotated\n")]);
    directory.edit(QUERY_FILE, "<hidden>", "<secret:QUERY>");
    directory.run(&agent, "apply", 1, &["set TRIBUNE_SECRET_QUERY"]);
    let output = directory.run(&agent, &format!("apply -secrets-dir={}", secrets.path("").display()), 0, &["(Token)"]);
    assert!(!output.contains("rotated"), "{output}");
    assert_eq!(read(&agent, "query")[0]["Token"], "rotated");
}

#[test]
fn every_key_survives_an_export_into_another_cluster() {
    let nodes = [TestNode::start().unwrap(), TestNode::start().unwrap()];
    let [source, target] = nodes.each_ref().map(|node| Agent::at("server", node.http(), node.dns(), None));
    let long = "n".repeat(300);
    for key in ["a", "a/b", "a/", "A/b", "../../out", "/root", "x//y", ".git/config", "old~", "tab\t", "é ü", &long] {
        set_key(&source, key, b"\xff\x00\r\n", 0);
    }
    set_key(&source, "flagged", b"", u64::MAX);
    put(&source, "kv/large", &json!("x".repeat(500 << 10)));

    let directory = TestDirectory::empty();
    directory.write("README.md", "mine");
    directory.run(&source, "export", 0, &["Exported 14 objects"]);
    directory.run(&target, "apply", 0, &["Applied 14 changes"]);
    assert_eq!(exported(&target), exported(&source));
    assert_eq!(fs::read(directory.path("datacenters/dc1/keys/é ü")).unwrap(), b"\xff\x00\r\n");

    let before = directory.files();
    directory.write("datacenters/dc1/keys/large", "edited");
    directory.write("datacenters/dc1/keys/new/key", "1");
    directory.run(&source, "export", 1, &["~ datacenters/dc1/keys/large", "- datacenters/dc1/keys/new/key", "-force"]);
    assert_eq!(directory.files()["datacenters/dc1/keys/large"], "edited");
    directory.run(&source, "export -force", 0, &["~ datacenters/dc1/keys/large"]);
    assert!(directory.files() == before, "the identity and the README are kept");

    directory.remove("datacenters");
    directory.run(&target, "apply -prune", 0, &["Applied 14 changes"]);
    assert_eq!(read(&target, "kv/?keys"), json!([]));
}

#[test]
fn a_traffic_rule_is_applied_with_the_permission_of_its_service() {
    let (_node, agent) = start();
    let rules = r#"service "web" { policy = "write" } key_prefix "tribune/apply/team/" { policy = "write" }"#;
    let team = agent.using(&agent.create_token("team", rules).unwrap());
    let file = "datacenters/_all/config/web.hcl";
    let shares = r#"Shares = [{ Tag = "green", Share = 0 }, { Tag = "blue", Share = 100 }]"#;
    let directory =
        TestDirectory::with("team", &[(file, &format!("Kind = \"service-traffic\", Name = \"web\", {shares}"))]);
    // The leader enables the kind once all servers support it.
    wait("the rule is created", || directory.try_run(&team, "apply", 0, &["+ config service-traffic/web"]).map(drop));
    directory.assert_settled(&[&agent]);
    directory.edit(file, "Share = 0", "Share = 10");
    directory.run(&team, "apply", 0, &["~ config service-traffic/web (Shares)"]);

    let copy = TestDirectory::empty();
    copy.run(&agent, "export", 0, &[]);
    contains(&copy.files()["datacenters/dc1/config/service-traffic-web.json"], &["green"]).unwrap();
    copy.assert_settled(&[&agent]);
    directory.edit(file, "\"web\"", "\"pay\"");
    directory.run(&team, "apply", 1, &["lacks service:read on \"pay\""]);
    directory.remove(file);
    directory.run(&team, "apply -prune", 0, &["- config service-traffic/web"]);
}

#[test]
fn an_export_keeps_the_files_that_match_or_that_it_cannot_replace() {
    let (_node, agent) = start();
    let directory = with_every_kind();
    directory.write("datacenters/dc1/keys/jobs/a", "1");
    directory.write("datacenters/_all/keys/db/password", "1");
    directory.write("datacenters/dc1/keys.json", r#"[{"key": "api_key", "flags": 3, "value": "eA=="}]"#);
    directory.run(&agent, "apply", 0, &[]);
    let before = directory.files();

    put(&agent, "acl/role", &json!({"Name": "by-hand"}));
    set_key(&agent, "flagged", b"", 1);
    directory.run(&agent, "export -force -exclude=jobs/ -datacenter=dc1", 0, &[]);
    let after = directory.files();
    let changed: Vec<_> = before.keys().filter(|path| after.get(*path) != before.get(*path)).collect();
    assert_eq!(changed, ["datacenters/dc1/keys.json"]);
    assert!(after.contains_key("roles/by-hand.json"));
    directory.assert_settled(&[&agent]);

    directory.edit("policies/shop.meta.hcl", "The shop", "Never applied");
    directory.edit("datacenters/_all/config/sites.hcl", "\"sites\"", "\"other\"");
    directory.run(&agent, "export -force", 0, &["- policies/shop.meta.hcl", "- datacenters/_all/config/sites.hcl"]);
    directory.assert_settled(&[&agent]);
}

#[test]
fn a_rate_limit_only_slows_an_apply_down() {
    let mut settings = NodeSettings::with_access_control();
    settings.configuration["limits"] = json!({"request_limits": {"mode": "enforcing", "write_rate": 4}});
    let node = TestNode::start_with(settings).unwrap();
    let agent = Agent::at("server", node.http(), node.dns(), None);
    let directory = TestDirectory::with("team", &[]);
    for number in 0..48 {
        directory.write(&format!("policies/p{number}.hcl"), SHOP_RULES);
    }
    directory.run(&agent, "apply", 0, &["Applied 48 changes"]);
}
