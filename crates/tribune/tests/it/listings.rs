//! The commands that list things, run against an agent with ACLs.

use serde_json::{Value, json};

use crate::cli::Node;

const ROOT: &str = "11111111-2222-3333-4444-555555555555";

/// Starts an agent whose default token is the management token.
fn start() -> Node {
    Node::start_with(&format!(
        r#"encrypt = "AQEBAQEBAQEBAQEBAQEBAQ=="
        acl {{ enabled = true  default_policy = "deny"
               tokens {{ initial_management = "{ROOT}"  default = "{ROOT}" }} }}"#
    ))
}

/// Creates a token with these rules, and returns its secret.
fn create_token(node: &Node, name: &str, rules: &str) -> String {
    node.send("PUT", "/v1/acl/policy", &json!({"Name": name, "Rules": rules}).to_string());
    let created = node.run(&format!("acl token create -description={name} -policy-name={name} -format=json"));
    parse(&created.out)["SecretID"].as_str().unwrap().to_owned()
}

fn parse(text: &str) -> Value {
    serde_json::from_str(text).unwrap_or_else(|error| panic!("{error}: {text}"))
}

/// Replaces the padding between columns with one space.
fn squeeze(table: &str) -> String {
    table.lines().map(|line| line.split_whitespace().collect::<Vec<_>>().join(" ") + "\n").collect()
}

#[test]
fn listings_print_json() {
    let node = start();
    assert_eq!(node.run("kv put app/a 1").code, 0);
    assert_eq!(node.run("maint -enable -reason=disk").code, 0);
    for (line, pointer, expected) in [
        ("members", "/0/Name", json!("alpha")),
        ("info", "/agent/check_monitors", json!("0")),
        ("catalog datacenters", "", json!(["dc1"])),
        ("catalog nodes", "/0/Node", json!("alpha")),
        ("catalog nodes -service=consul", "/0/Address", json!("127.0.0.1")),
        ("catalog nodes -service=none", "", json!([])),
        ("catalog services", "", json!({"consul": []})),
        ("kv get -keys", "", json!(["app/"])),
        ("kv get -recurse", "/0/Value", json!("MQ==")),
        ("operator raft list-peers", "/0/Leader", json!(true)),
        ("operator autopilot get-config", "/CleanupDeadServers", json!(true)),
        ("keyring -list", "/0/NumNodes", json!(1)),
        ("config list -kind=sameness-group", "", json!([])),
        ("maint", "", json!([{"Node": "alpha", "ServiceID": "", "Reason": "disk"}])),
        ("acl status", "/DefaultPolicy", json!("deny")),
    ] {
        let output = node.run(&format!("{line} -format=json"));
        assert_eq!(output.code, 0, "{line}: {output:?}");
        assert_eq!(parse(&output.out).pointer(pointer), Some(&expected), "{line}: {output:?}");
    }
    assert_eq!(parse(&node.run("kv get -format=json app/a").out)["Key"], "app/a");
    assert!(parse(&node.run("validate -keys -format=json").out)[0]["Meaning"].is_string());
    node.check("members -status=left -format=json", 2, "[]\n", "");
    node.check("maint -disable -format=json", 1, "", "-format=json can only be used without -enable and -disable");
}

#[test]
fn acl_lists_have_one_row_per_object() {
    let node = start();
    assert_eq!(node.run("acl role create -name=dev -service-identity=web").code, 0);
    assert_eq!(node.run("acl token create -description=ci -role-name=dev -node-identity=n:dc1 -local").code, 0);
    let tokens = node.run("acl token list -format=table").out;
    assert!(tokens.starts_with("AccessorID  ") && tokens.lines().count() == 4 && !tokens.contains(ROOT), "{tokens}");
    let own_row = squeeze(tokens.lines().find(|line| line.contains(" ci ")).unwrap());
    assert!(own_row.contains(" ci local never Initial Management Token ("), "{tokens}");
    assert!(own_row.trim_end().ends_with(") never role:dev, node:n"), "{tokens}");
    assert!(squeeze(&node.run("acl role list -format=table").out).ends_with(" dev - service:web\n"));
    assert!(squeeze(&node.run("acl policy list -format=table").out).contains(" global-management all "));
    assert!(node.run("acl token list").out.starts_with("AccessorID:  "), "pipes get Consul's format");
}

#[test]
fn a_restore_warns_that_deleted_tokens_return() {
    let node = start();
    create_token(&node, "reader", r#"key_prefix "" { policy = "read" }"#);
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("saved");
    assert_eq!(node.run(&format!("snapshot save {}", file.display())).code, 0);
    let restored = node.run(&format!("snapshot restore {}", file.display()));
    assert_eq!(restored.out, "Restored snapshot\n", "{restored:?}");
    assert!(restored.err.contains("Repeat any later tribune acl offboard"), "{restored:?}");
}

#[test]
fn acl_why_distinguishes_denials_from_errors() {
    let node = start();
    let code = |words: &str| node.run(&format!("acl why {words}")).code;
    assert_eq!([code("key:write a"), code("-accessor=anonymous key:write a"), code("key")], [0, 2, 1]);
}

#[test]
fn sessions_and_prepared_queries_are_listed() {
    let node = start();
    node.check("session list", 0, "", "No sessions found.");
    node.check("query list -format=json", 0, "[]\n", "No prepared queries found.");
    let created = parse(&node.send("PUT", "/v1/session/create", r#"{"Name": "job", "TTL": "60s"}"#));
    let id = created["ID"].as_str().unwrap();
    assert!(squeeze(&node.run("session list").out).ends_with(" release -\n"));
    assert_eq!(node.run(&format!("kv put -acquire -session={id} jobs/a 1")).code, 0);
    let expected = format!("ID Name Node TTL Behavior Locks\n{id} job alpha 60s release jobs/a\n");
    assert_eq!(squeeze(&node.run("session list -node=alpha").out), expected);
    assert_eq!(parse(&node.run("session list -format=json").out)[0]["Locks"], json!(["jobs/a"]));

    let service = json!({"Service": "db", "Tags": ["main"], "Failover": {"NearestN": 2, "Datacenters": ["dc2"]}});
    let query = json!({"Name": "geo-", "Template": {"Type": "name_prefix_match"}, "Service": service});
    node.send("POST", "/v1/query", &query.to_string());
    assert!(squeeze(&node.run("query list").out).ends_with(" geo-* db main nearest 2, dc2\n"));
    assert_eq!(parse(&node.run("query list -format=json").out)[0]["Service"]["OnlyPassing"], false);

    let token = create_token(&node, "sessions", r#"session_prefix "" { policy = "read" }"#);
    let limited = node.run(&format!("session list -token={token}"));
    assert!(limited.out.ends_with(" unknown\n") && limited.err.contains("may not read all keys"), "{limited:?}");
    node.check(&format!("query list -token={token}"), 0, "", "Some prepared queries are hidden");
}

#[test]
fn health_lists_problems_first_and_exits_accordingly() {
    let node = start();
    let register = |service: &str, id: &str, status: &str| {
        let check = json!({"CheckID": id, "ServiceID": id, "Name": "probe", "Status": status, "Output": "disk full"});
        let service = json!({"ID": id, "Service": service, "Port": 80});
        let body = json!({"Node": "ext", "Address": "10.0.0.1", "Service": service, "Check": check});
        node.send("PUT", "/v1/catalog/register", &body.to_string());
    };
    assert_eq!(node.run("services register -name=api").code, 0);
    assert_eq!(node.run("maint -enable -service=api -reason=upgrade").code, 0);
    let planned = node.until("health api", |output| output.out.contains("maintenance"));
    assert!(planned.code == 0 && planned.out.ends_with("  upgrade\n"), "{planned:?}");
    assert_eq!(node.run("health").code, 0);

    register("web", "web-1", "passing");
    register("web", "web-2", "critical");
    let web = node.until("health web", |output| !output.out.contains("unknown"));
    let rows = squeeze(&web.out);
    assert!(rows.starts_with("Instance Node Address Status Since Cause\nweb-2 ext 10.0.0.1:80 critical "), "{web:?}");
    assert!(web.code == 2 && rows.ends_with(" disk full (probe)\nweb-1 ext 10.0.0.1:80 passing - -\n"), "{web:?}");
    assert_eq!(parse(&node.run("health -format=json web").out)[0]["Causes"][0]["CheckID"], "web-2");

    register("zoo", "zoo", "critical");
    let all = node.run("health");
    let rows: Vec<_> =
        squeeze(&all.out).lines().map(|row| row.split(' ').take(2).collect::<Vec<_>>().join(" ")).collect();
    assert_eq!(rows, ["Service Status", "zoo down", "web degraded", "api maintenance", "consul healthy"]);
    assert_eq!((all.code, node.run("health zoo").code), (3, 3));
    assert_eq!(parse(&node.run("health -format=json").out)[0]["Status"], "down");

    let rules = r#"service_prefix "" { policy = "read" }"#;
    node.check(
        &format!("health -token={}", create_token(&node, "names", rules)),
        1,
        "",
        "No service instance is visible",
    );
    let token = create_token(&node, "alpha", &format!(r#"{rules} node "alpha" {{ policy = "read" }}"#));
    assert!(squeeze(&node.run(&format!("health -token={token}")).out).contains("\nzoo unknown "));

    node.check("health wbe", 1, "", "No such service \"wbe\", or the token may not read it. Did you mean web?\n");
    node.check("health web -stale", 1, "", "-stale must come before the service name");
    node.check("health -datacenter=_all", 1, "", "-datacenter=_all requires a service");
    node.check("health -datacenter=dc9 web", 1, "", "Error listing the instances of web: ");
    node.check(
        &format!("health -token={}", create_token(&node, "nothing", "")),
        1,
        "",
        "No service instance is visible.",
    );
}

#[test]
fn history_shows_authors_and_diffs_and_rejects_unknown_names() {
    let node = start();
    let token = create_token(&node, "ci", r#"key_prefix "" { policy = "write" }"#);
    assert_eq!(node.run("kv put limit a\nb").code, 0);
    assert_eq!(node.run(&format!("kv put -token={token} limit a\nc")).code, 0);
    let diff = "  by \"ci\" from 127.0.0.1 via alpha.dc1\n      a\n    - b\n    + c\n";
    node.until("history -key=limit", |output| output.out.ends_with(diff));
    let own = parse(&node.run(&format!("acl token read -self -format=json -token={token}")).out);
    let by_ci = node.run(&format!("history -author={}", &own["AccessorID"].as_str().unwrap()[..8]));
    assert!(by_ci.out.lines().count() == 1 && by_ci.out.contains("key limit  written"), "{by_ci:?}");
    let acl = node.run("history -kind=acl -author=any").out;
    assert!(acl.contains(" policy ci ") && acl.contains("\n    + policy: ci\n"), "{acl}");

    node.check("history -service=cosnul", 1, "", "No such service \"cosnul\", or the token may not read it. Did you");
    node.check("history -node=nowhere", 1, "", "No such node \"nowhere\"");
    node.send("PUT", "/v1/catalog/register", r#"{"Node": "gone", "Address": "::1", "Service": {"Service": "old"}}"#);
    node.send("PUT", "/v1/catalog/deregister", r#"{"Node": "gone"}"#);
    node.until("history -service=old", |output| output.code == 0 && output.out.contains("old on gone"));
    let past = node.run("history -service=old -node=gone -kind=key");
    assert!(past.code == 0 && past.err.starts_with("No changes found."), "{past:?}");
}

#[test]
fn a_drain_of_an_unknown_datacenter_refers_to_the_list() {
    let node = Node::start_with("");
    for line in ["federation drain nope", "federation undrain nope"] {
        let output = node.run(line);
        assert!(output.code == 1 && output.err.contains("nope: no datacenter has this name. To list"), "{output:?}");
    }
}

#[test]
fn hidden_keys_are_not_reported_as_absent() {
    let node = start();
    for key in ["app/public", "app/secret/a"] {
        assert_eq!(node.run(&format!("kv put {key} 1")).code, 0);
    }
    let rules = r#"key_prefix "app/" { policy = "read" } key_prefix "app/secret/" { policy = "deny" }"#;
    let partial = create_token(&node, "partial", rules);
    for line in [
        format!("kv get -token={partial} -recurse app/secret/"),
        format!("kv get -token={partial} -keys -format=json app/secret/"),
        format!("kv export -token={partial} app/"),
        "kv get -token=anonymous -keys".to_owned(),
        "kv export -token=anonymous".to_owned(),
        // The result must not tell an anonymous caller whether keys exist.
        "kv export -token=anonymous none/".to_owned(),
    ] {
        let output = node.run(&line);
        assert!(
            output.code == 1 && output.out.is_empty() && output.err.contains("not permitted"),
            "{line}: {output:?}"
        );
    }

    let listed = node.run(&format!("kv get -token={partial} -recurse app/"));
    assert!(listed.code == 0 && listed.out == "app/public:1\n" && listed.err.contains("incomplete"), "{listed:?}");
    let exported = node.run(&format!("kv export -token={partial} app/public"));
    assert_eq!((exported.code, &parse(&exported.out)[0]["key"]), (0, &json!("app/public")));
}

#[test]
fn a_role_is_updated_by_name_and_listed_among_the_holders_of_a_permission() {
    let node = start();
    create_token(&node, "ci", r#"key_prefix "app/" { policy = "write" }"#);
    assert_eq!(node.run("acl role create -name=dev -service-identity=web").code, 0);
    let role = parse(&node.run("acl role update -name=DEV -append-policy-name=ci -format=json").out);
    assert_eq!(
        [&role["Name"], &role["Policies"][0]["Name"], &role["ServiceIdentities"][0]["ServiceName"]],
        ["dev", "ci", "web"]
    );
    node.check("acl role update -name=nobody -policy-name=ci", 1, "", "Role not found with name \"nobody\"");
    node.check("acl role update -name=dev -no-merge -append-policy-name=ci", 1, "", "Cannot use -no-merge with");

    let holders = node.run("acl why -who key:write app/limit").out;
    assert!(holders.contains("\ndev   policy ci\n") && holders.contains("anonymous token denies it"), "{holders}");
    let role = parse(&node.run("acl role update -name=dev -no-merge -service-identity=db -format=json").out);
    assert!(role["Name"] == "dev" && role.get("Policies").is_none(), "{role}");
    assert!(!node.run("acl why -who key:write app/limit").out.contains("\ndev "));
}
