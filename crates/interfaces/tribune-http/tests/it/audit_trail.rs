//! Tests of the audit trail: the people behind changes, an auditor's view of keys, and the holders of a permission.

use std::time::Duration;

use axum::body::Body;
use http::Request;
use http_body_util::BodyExt as _;
use serde_json::{Value, json};
use tribune_core::acl::{
    AclChange, AclId, AclObject, AclToken, AuthMethod, CredentialOrigin, DefaultPolicy, GLOBAL_MANAGEMENT, Grants,
    Person, TokenSecret,
};
use tribune_core::{Authority, ChangeAuthor, Command, Timestamp};

use crate::acl::{Caller, bootstrap, prepare, start};
use crate::node::TestNode;

const AUDITOR: &str = r#"acl = "read" agent "_audit" { policy = "read" }"#;

async fn create(node: &TestNode, object: AclObject) {
    let command = Command::Acl(Box::new(AclChange::Put { object, is_new: true }));
    let outcome = node.replica.propose_by(Some(ChangeAuthor::default()), &Authority::Unrestricted, command).await;
    assert!(outcome.unwrap().is_change());
}

/// Stores a management token of `user1@example.com`: that of their login, or else one that descends from it.
async fn token_of_person(node: &TestNode, number: u8, is_login: bool) -> Caller<'_> {
    if is_login {
        let method = AuthMethod {
            name: "company".into(),
            kind: "jwt".into(),
            display_name: String::new(),
            description: String::new(),
            token_ttl: Duration::ZERO,
            token_locality: None,
            config: "{}".to_owned(),
            origin: CredentialOrigin::default(),
        };
        create(node, AclObject::AuthMethod(method)).await;
    }
    let person = Person { method: "company".into(), subject: "1234".into(), name: "user1@example.com".into() };
    let secret = AclId::from_bytes([number + 100; 16]).to_string();
    let token = AclToken {
        accessor: AclId::from_bytes([number; 16]),
        secret: TokenSecret::new(secret.as_str()).into(),
        description: "ci".to_owned(),
        roles: Vec::new(),
        grants: Grants { policies: vec![GLOBAL_MANAGEMENT], ..Grants::default() },
        is_local: true,
        auth_method: is_login.then(|| "company".into()),
        created: Timestamp(0),
        expires: None,
        origin: CredentialOrigin { person: Some(person), ..CredentialOrigin::default() },
    };
    create(node, AclObject::Token(token)).await;
    Caller { node, token: secret }
}

async fn changes(caller: &Caller<'_>, query: &str) -> Vec<Value> {
    caller.get(&format!("tribune/history?{query}")).await.json()["Changes"].as_array().unwrap().clone()
}

#[tokio::test]
async fn a_person_is_named_from_their_login_to_their_logout() {
    let node = start().await;
    let root = bootstrap(&node).await;
    let login = token_of_person(&node, 1, true).await;
    login.put("kv/a", json!(1)).await;
    assert_eq!(login.request("POST", "acl/logout", "").await.status, 200);
    token_of_person(&node, 2, false).await.put("kv/a", json!(2)).await;
    let body = json!({"Description": "user1@example.com", "Policies": [{"Name": "global-management"}]});
    let token = root.put("acl/token", body).await.json()["SecretID"].as_str().unwrap().to_owned();
    Caller { node: &node, token }.put("kv/a", json!(3)).await;

    let person = json!({"AuthMethod": "company", "Subject": "1234", "Name": "user1@example.com"});
    for author in ["user1@example.com", "USER1@example.com", "company:user1@example.com", "company:1234"] {
        let found = changes(&root, &format!("author={author}")).await;
        assert!(found.iter().all(|change| change["Author"]["Person"] == person), "{found:?}");
        let found: Vec<_> =
            found.iter().map(|it| json!([it["Kind"], it["What"], it["Author"]["Descendant"]])).collect();
        let expected = json!([
            ["acl", "added", null],
            ["key", "written", null],
            ["acl", "removed", null],
            ["key", "written", true]
        ]);
        assert_eq!(json!(found), expected, "{author}");
    }
    assert_eq!(changes(&root, "author=other:1234").await.len(), 0);
}

#[tokio::test]
async fn an_auditor_sees_the_author_of_a_key_and_nothing_of_its_value() {
    let node = TestNode::with_rules("dc1", DefaultPolicy::Deny, |config| config.requires_key_list = true).await;
    let node = prepare(node).await;
    let root = bootstrap(&node).await;
    root.put("kv/app/password?flags=77", json!(111)).await;
    root.put("kv/app/password?flags=77", json!(222)).await;

    let auditor = root.with_rules("auditor", AUDITOR).await;
    for query in ["key=app/password", "prefix=app/", "kind=key&reverse", "kind=key&author=any"] {
        let found = changes(&auditor, query).await;
        assert_eq!(found.len(), 2, "{query}");
        for change in found {
            let mut fields: Vec<_> = change.as_object().unwrap().keys().collect();
            fields.sort();
            assert_eq!(fields, ["Author", "Cursor", "Index", "Key", "Kind", "Time", "What", "Withheld"]);
            assert_eq!(change["Withheld"], "unreadable");
        }
    }
    let request = Request::get("/v1/tribune/history?kind=key&after=0.0").header("accept", "text/event-stream");
    let mut request = request.header("x-consul-token", &auditor.token).body(Body::empty()).unwrap();
    let frame = node.http.handle(&mut request).await.into_body().frame().await.unwrap().unwrap();
    let events = String::from_utf8(frame.into_data().unwrap().to_vec()).unwrap();
    assert!(events.contains("app/password") && !events.contains("Value") && !events.contains("Previous"), "{events}");
    assert_eq!(auditor.get("kv/app/password").await.status, 403);

    for (name, rules) in [
        ("broad", r#"acl = "read" operator = "read" agent_prefix "" { policy = "read" }"#),
        ("half", r#"agent "_audit" { policy = "read" }"#),
        ("denied", r#"acl = "read" agent "_audit" { policy = "deny" }"#),
    ] {
        assert_eq!(changes(&root.with_rules(name, rules).await, "key=app/password").await.len(), 0, "{name}");
    }
}

#[tokio::test]
async fn a_new_weight_and_a_prepared_query_are_recorded_with_their_author() {
    let node = start().await;
    let root = bootstrap(&node).await;
    for weight in [1, 5] {
        let service = json!({"Service": "web", "Port": 8080, "Weights": {"Passing": weight, "Warning": 1}});
        root.put("catalog/register", json!({"Node": "far", "Address": "10.0.0.8", "Service": service})).await;
    }
    let changed = &changes(&root, "service=web&author=any").await[1];
    assert_eq!(changed["Fields"], json!([{"Field": "weight", "From": "1", "To": "5"}]));

    root.request("POST", "query", json!({"Name": "near", "Service": {"Service": "web"}})).await;
    let added = &changes(&root, "kind=config&author=any").await[0];
    assert_eq!([&added["What"], &added["Object"], &added["ObjectName"]], ["added", "query", "near"]);
}

#[tokio::test]
async fn the_holders_of_a_permission_start_with_people() {
    let node = start().await;
    let root = bootstrap(&node).await;
    root.with_rules("writer", r#"key_prefix "app/" { policy = "write" }"#).await;
    root.with_rules("reader", r#"key_prefix "app/" { policy = "read" }"#).await;
    token_of_person(&node, 1, true).await;

    let question = json!({"Resource": "key", "Segment": "app/limit", "Access": "write"});
    let holders = root.request("POST", "tribune/acl/holders?limit=1", &question).await.json();
    assert_eq!(
        json!([holders["TokenCount"], holders["Anonymous"], holders["AllowedByDefault"]]),
        json!([3, false, false])
    );
    assert_eq!(holders["Tokens"].as_array().unwrap().len(), 1);
    assert_eq!(holders["Tokens"][0]["Person"]["Name"], "user1@example.com");
    let policies: Vec<_> = holders["Policies"].as_array().unwrap().iter().map(|policy| &policy["Name"]).collect();
    assert_eq!(policies, ["global-management", "writer"]);

    assert_eq!(root.request("POST", "tribune/acl/holders?limit=x", &question).await.status, 400);
    let of_one = json!({"AccessorID": holders["Tokens"][0]["ID"], "Resource": "acl", "Access": "read"});
    assert_eq!(root.request("POST", "tribune/acl/holders", of_one).await.status, 400);
}
