//! The flow of edit, review and save, as a browser without a script submits it.

use http::header::{CONTENT_DISPOSITION, LOCATION};
use http::{Request, StatusCode};
use serde_json::{Value, json};

use crate::{Page, Site, form_token, read_text};

const KEY: &str = "/ui/dc1/kv-save/a";
const POLICY: &str = "/ui/dc1/access/policies/p";
const ROLE: &str = "/ui/dc1/access/roles/r";

/// A locked key with the value `old`.
fn key() -> Value {
    json!([{"Key": "a", "Value": "b2xk", "Flags": 7, "ModifyIndex": 3, "Session": "s"}])
}

fn policy() -> Value {
    json!({"ID": "p", "Name": "n", "Description": "two\nlines", "Hash": "h1", "Datacenters": ["dc2"], "Rules": "#\r\n"})
}

async fn submit(site: &Site, path: &str, fields: &str) -> Page {
    site.send(Request::post(path), &format!("form_token={}&{fields}", form_token(site).await)).await
}

fn hidden_field<'a>(page: &'a Page, name: &str) -> &'a str {
    let found = page.text.split_once(&format!("name=\"{name}\" value=\""));
    found.unwrap_or_else(|| panic!("no field {name} in {}", page.text)).1.split('"').next().unwrap()
}

/// Presses Save on a review, with `fields` in its inputs.
async fn save(site: &Site, path: &str, review: &Page, fields: &str) -> Page {
    let [version, reviewed] = ["version", "reviewed"].map(|name| hidden_field(review, name));
    submit(site, path, &format!("version={version}&reviewed={reviewed}&confirmed=1&{fields}")).await
}

/// Returns the bodies of the requests that were meant to change something.
fn writes(site: &Site) -> Vec<String> {
    let requests = site.requests.lock().unwrap();
    let writes = requests.iter().filter(|(method, path, ..)| method == "PUT" && !path.contains("dry-run"));
    writes.map(|(.., body)| body.clone()).collect()
}

#[track_caller]
fn assert_shows(page: &Page, expected: &[&str]) {
    let text = read_text(page);
    assert!(expected.iter().all(|part| text.contains(part)), "{text}");
}

#[tokio::test]
async fn only_the_reviewed_text_is_saved() {
    let site = Site::over(&[("/v1/kv/a?cas=3&flags=7&", || json!(true)), ("/v1/kv/a?dc", key)]);
    assert_shows(&submit(&site, KEY, "version=3&value=new&confirmed=1").await, &["Not saved yet"]);
    let review = submit(&site, KEY, "version=3&value=new").await;
    assert_shows(&review, &["This key is locked", "− old + new"]);
    let review = save(&site, KEY, &review, "value=newer").await;
    assert_shows(&review, &["Not saved yet", "− old + newer"]);
    assert!(writes(&site).is_empty());

    assert_eq!(save(&site, KEY, &review, "value=newer").await.headers[LOCATION], "/ui/dc1/kv/a");
    assert_eq!(writes(&site), ["newer"]);
}

#[tokio::test]
async fn the_version_in_the_url_is_the_base_of_an_edit() {
    let site = Site::over(&[("/v1/internal/acl/authorize", || json!([{"Allow": true}])), ("/v1/kv/a", key)]);
    assert_eq!(site.send(Request::get("/ui/dc1/kv/a?edit"), "").await.headers[LOCATION], "/ui/dc1/kv/a?edit&version=3");
    let editor = site.get("/ui/dc1/kv/a?edit&version=2").await;
    assert_eq!(hidden_field(&editor, "version"), "2");
    assert_shows(&editor, &["was modified after you opened the editor"]);
}

#[tokio::test]
async fn a_conflict_is_named_unless_the_key_has_the_submitted_value() {
    let site = Site::over(&[("/v1/kv/a", key)]);
    assert_shows(&submit(&site, KEY, "version=2&value=new&confirmed=1").await, &["was modified while"]);
    assert_shows(&submit(&site, KEY, "version=0&value=new").await, &["was created while"]);
    let deleted = submit(&site, "/ui/dc1/kv-save/b", "version=2&value=new&flags=9").await;
    assert_shows(&deleted, &["was deleted while", "creates it again"]);
    assert_eq!(["version", "flags"].map(|name| hidden_field(&deleted, name)), ["0", "9"]);

    assert_eq!(submit(&site, KEY, "version=2&value=old&confirmed=1").await.status, StatusCode::SEE_OTHER);
    assert!(writes(&site).is_empty());
}

#[tokio::test]
async fn a_refused_check_and_set_is_not_reported_as_saved() {
    let site = Site::over(&[("/v1/kv/a?cas", || json!(false)), ("/v1/kv/a", key)]);
    let review = submit(&site, KEY, "version=3&value=new").await;
    assert_shows(&save(&site, KEY, &review, "value=new").await, &["Review changes to a", "+ new"]);
}

#[tokio::test]
async fn a_failure_returns_to_the_editor_with_the_draft_and_its_version() {
    let site = Site::over(&[
        ("/v1/kv/denied?cas", || json!(403)),
        ("/v1/kv/large?cas", || json!(413)),
        ("/v1/kv/late?cas", || json!(504)),
        ("/v1/kv/leaderless", || json!(500)),
        ("/v1/kv/", key),
    ]);
    let review = submit(&site, KEY, "version=3&value=typed").await;
    for (name, reason) in [
        ("denied", "Not saved: 403"),
        ("large", "Not saved: 413"),
        ("late", "did not confirm the save: 504"),
        ("leaderless", "Not saved: 500"),
    ] {
        let editor = save(&site, &format!("/ui/dc1/kv-save/{name}"), &review, "value=typed").await;
        assert_shows(&editor, &[reason]);
        assert!(editor.text.contains("\ntyped</textarea>") && hidden_field(&editor, "version") == "3", "{name}");
    }
}

#[tokio::test]
async fn a_download_is_a_file_that_no_browser_renders() {
    let site = Site::over(&[("/v1/kv/a", key)]);
    let file = site.get("/ui/dc1/kv-download/a/%22%C3%BC.html").await;
    assert_eq!(file.text, "old");
    assert_eq!(file.headers[CONTENT_DISPOSITION], "attachment; filename*=UTF-8''%22%C3%BC.html");
    assert_eq!(site.get("/ui/dc1/kv-download/b").await.status, StatusCode::NOT_FOUND);
}

#[tokio::test]
async fn editing_a_policy_keeps_its_datacenters_and_line_breaks() {
    let site = Site::over(&[
        ("/v1/internal/acl/authorize", || json!([{"Allow": true}])),
        ("/v1/acl/replication", || json!({})),
        ("/v1/acl/policy/p?dry-run", || json!([])),
        ("/v1/acl/policy/p", policy),
    ]);
    let editor = site.get(&format!("{POLICY}?edit")).await;
    assert!(hidden_field(&editor, "datacenters") == "dc2" && editor.text.contains(r#"value="CRLF" selected"#));

    let fields = "name=m&description=twolines&datacenters=dc2&rules=%23%0D%0A&line_ending=CRLF";
    let review = submit(&site, POLICY, &format!("version=h0&confirmed=1&{fields}")).await;
    assert_shows(&review, &["was modified while", "− name: n + name: m", "The rules are unchanged"]);
    assert_shows(
        &save(&site, POLICY, &review, &fields.replace("dc2", "")).await,
        &["Not saved yet", "datacenters: all"],
    );
    assert!(writes(&site).is_empty());

    save(&site, POLICY, &review, fields).await;
    let written: Value = serde_json::from_str(&writes(&site)[0]).unwrap();
    for field in ["Description", "Datacenters", "Rules"] {
        assert_eq!(written[field], policy()[field]);
    }
}

#[tokio::test]
async fn a_repeated_creation_leads_to_the_object_only_if_it_is_the_same() {
    let site = Site::over(&[
        ("/v1/acl/replication", || json!({})),
        ("/v1/acl/role?", || json!(500)),
        ("/v1/acl/role/name/web", || json!({"ID": "r", "Name": "web", "Policies": [{"ID": "p", "Name": "n"}]})),
    ]);
    let create = async |policy: &str| {
        submit(&site, "/ui/dc1/access/roles/new", &format!("version=0&confirmed=1&name=web&policy-{policy}={policy}"))
            .await
    };
    assert_eq!(create("p").await.headers[LOCATION], ROLE);
    let editor = create("q").await;
    assert_shows(&editor, &["did not confirm the save", "Only the chosen policies are listed"]);
    assert!(editor.text.contains(r#"name="policy-q" value="q" checked"#), "{}", editor.text);
}

#[tokio::test]
async fn the_page_of_a_policy_lists_its_roles_and_warns_its_own_user() {
    let site = Site::over(&[
        ("/v1/internal/acl/authorize", || json!([{"Allow": true}])),
        ("/v1/acl/token/self", || json!({"Roles": [{"ID": "r"}], "ExpandedPolicies": [{"ID": "p"}]})),
        ("/v1/acl/roles?policy=p&", || json!([{"ID": "r", "Name": "operators"}])),
        ("/v1/acl/policy/p", policy),
        ("/v1/acl/policy/", || json!({"ID": "other"})),
        ("/v1/acl/role/", || json!({"ID": "r"})),
        ("/v1/acl/", || json!([])),
    ]);
    assert_shows(&site.get(POLICY).await, &["operators", "Your own token uses this"]);
    assert_shows(&site.get(ROLE).await, &["Your own token uses this"]);
    let other = read_text(&site.get("/ui/dc1/access/policies/other").await);
    assert!(other.contains("No role links to it") && !other.contains("Your own token"), "{other}");
}
