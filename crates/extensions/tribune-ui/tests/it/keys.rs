//! Actions on several keys that fail halfway.

use http::{Request, StatusCode};
use serde_json::json;

use super::{Site, form_token, read_text};

#[tokio::test]
async fn an_import_that_fails_halfway_lists_the_written_keys() {
    // The first key needs a request of its own, and the transaction with the others times out.
    let site = Site::over(&[
        ("/v1/internal/acl/authorize", || json!(401)),
        ("/v1/kv/", || json!(true)),
        ("/v1/txn", || json!(500)),
    ]);
    let keys = json!([{"key": "large", "value": "A".repeat(400_000)}, {"key": "b"}, {"key": "c"}]);
    let body = format!("form_token={}&keys={keys}", form_token(&site).await);
    let page = site.send(Request::post("/ui/dc1/kv-import"), &body).await;
    assert_eq!(page.status, StatusCode::INTERNAL_SERVER_ERROR);

    let text = read_text(&page).replace("&quot;", "'");
    assert!(text.contains("Wrote 1 of 3 keys, from the first to 'large'."));
    assert!(text.contains("The 2 keys from 'b' to 'c' may have been written."));
    assert!(text.ends_with("Written keys (1) large 300,000 bytes"));
}

#[tokio::test]
async fn a_folder_deletion_that_fails_does_not_claim_an_outcome() {
    let site = Site::over(&[
        ("/v1/internal/acl/authorize", || json!(401)),
        ("/v1/kv/a%2F?recurse", || json!([{"Key": "a/b", "ModifyIndex": 5}])),
        ("/v1/txn", || json!(500)),
    ]);
    let form = site.get("/ui/dc1/kv-delete-folder/a/").await.text;
    let digest = form.split_once("name=\"digest\" value=\"").unwrap().1.split('"').next().unwrap().replace('+', "%2B");
    let body = format!("form_token={}&digest={digest}", form_token(&site).await);
    let text = read_text(&site.send(Request::post("/ui/dc1/kv-delete-folder/a/"), &body).await);
    assert!(text.contains("Deleted 0 keys, and possibly more."), "{text}");

    // Without its slash, the prefix would include the key `ab`.
    assert_eq!(site.send(Request::post("/ui/dc1/kv-delete-folder/a"), &body).await.status, StatusCode::NOT_FOUND);
}
