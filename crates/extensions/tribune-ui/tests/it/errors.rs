//! Error pages name the cause and the next step, and give back what the user has typed.

use super::*;

#[tokio::test]
async fn a_mistyped_datacenter_leads_to_the_known_ones() {
    let site = Site::over(&[("/v1/catalog/datacenters", || json!(["dc1", "dc2"])), ("/v1/", || json!(500))]);
    for path in ["", "/services", "/services/web", "/nodes", "/kv/a", "/history", "/servers", "/access", "/queries"] {
        let page = site.get(&format!("/ui/cd2{path}")).await;
        assert_eq!(page.status, StatusCode::NOT_FOUND, "{path}");
        assert!(read_text(&page).contains("dc1 knows no datacenter named cd2"), "{}", page.text);
        assert!(page.text.contains(&format!("href=\"/ui/dc2{path}\"")), "{}", page.text);
    }
    assert!(site.get("/ui/dc2/services").await.status.is_server_error());
}

#[tokio::test]
async fn an_old_list_of_datacenters_does_not_make_one_unknown() {
    let site =
        Site::over(&[("/v1/catalog/datacenters", || json!({"Age": 60, "Body": ["dc1"]})), ("/v1/", || json!(500))]);
    assert!(site.get("/ui/dc2/services").await.status.is_server_error());
}

#[tokio::test]
async fn a_wrong_token_is_explained_and_keeps_the_requested_page() {
    let site = Site::over(&[("/v1/acl/token/self", || json!(403))]);
    let body = format!("form_token={}&token=a-secret&from=/ui/dc1/nodes", form_token(&site).await);
    let page = site.send(Request::post("/ui/login"), &body).await;
    assert!(read_text(&page).contains("dc1 accepts no token with this secret"), "{}", page.text);
    assert!(page.text.contains("name=\"from\" value=\"/ui/dc1/nodes\"") && !page.text.contains("a-secret"));
}

#[tokio::test]
async fn an_expired_form_gives_back_its_text_and_cannot_be_sent_again() {
    let site = Site::over(&[]);
    let body = "form_token=old&token=a-secret&value=an+hour+of+%3C%2Ftextarea%3E+work";
    let page = site.send(Request::post("/ui/dc1/kv-save/a"), body).await;
    assert_eq!(page.status, StatusCode::CONFLICT);
    assert!(page.text.contains("an hour of &lt;/textarea&gt; work"), "{}", page.text);
    assert!(!page.text.contains("a-secret") && !page.text.contains("method=\"post\""), "{}", page.text);
}

#[tokio::test]
async fn a_new_login_sends_the_token_only_where_the_form_did() {
    let site = Site::over(&[
        ("/v1/acl/token/self", || json!({"Description": "me"})),
        ("/v1/tribune/datacenters", || json!({"Datacenters": [{"Name": "dc1"}, {"Name": "dc2"}, {"Name": "dc3"}]})),
    ]);
    let link = |recipient: &str| format!("/ui/login/resume?logged-in=true&recipient={recipient}");
    assert!(site.get(&link("dc2")).await.text.contains("your token is sent to dc2"));

    let body = format!("form_token={}&token=a-secret", form_token(&site).await);
    let page = site.send(Request::post(link("dc2")), &body).await;
    let cookie = page.headers[SET_COOKIE].to_str().unwrap().split(';').next().unwrap();
    assert_eq!(site.send(Request::get(link("dc2")).header(COOKIE, cookie), "").await.text, page.text);
    assert!(site.send(Request::get(link("dc3")).header(COOKIE, cookie), "").await.text.contains("loginForm"));
}

#[tokio::test]
async fn a_form_above_the_limit_names_the_limit() {
    let site = Site::over(&[("/v1/acl/token/self", || json!(403))]);
    let page = site.send(Request::post("/ui/dc1/kv-save/a"), &"x".repeat(3 << 20)).await;
    assert_eq!(page.status, StatusCode::PAYLOAD_TOO_LARGE);
    assert!(page.text.contains("larger than 2 MiB: log in"), "{}", page.text);
}
