//! Forms survive an expired login, a restart and a double click, and errors say what to do.

use anyhow::Context as _;
use serde_json::{Value, json};
use tribune_integration::machine::Machine;
use tribune_integration::{Browser, Request, eventually};

use crate::LIMIT;

/// A server that `init` has set up, and a browser that is logged in to it over HTTPS.
struct Console {
    browser: Browser,
    server: Machine,
}

impl Console {
    fn start() -> Self {
        let server = Machine::new("server-1").initialized();
        let browser = Browser::start(&server.path("")).unwrap();
        let console = Self { browser, server };
        console.open("login");
        console.enter_token(&console.server.management_token());
        console.sees("main", "dc1");
        console
    }

    fn open(&self, path: &str) {
        self.browser.open(&format!("https://{}/ui/{path}", self.server.https())).unwrap();
    }

    fn enter_token(&self, secret: &str) {
        self.browser.fill("token", &format!("{secret}\u{e007}")).unwrap();
    }

    fn click(&self, label: &str) {
        self.browser.click(label).unwrap();
    }

    fn sees(&self, selector: &str, text: &str) -> String {
        self.browser.wait_for_text(selector, text).unwrap()
    }

    fn expire_login(&self) {
        self.browser.develop("Network.clearBrowserCookies", &json!({})).unwrap();
    }

    fn slow_down(&self) {
        let line = json!({"offline": false, "latency": 800, "downloadThroughput": -1, "uploadThroughput": -1});
        self.browser.develop("Network.enable", &json!({})).unwrap();
        self.browser.develop("Network.emulateNetworkConditions", &line).unwrap();
    }

    /// Clicks the page's primary button twice, the second time while the response to the first is on its way.
    fn double_click(&self) {
        let script = "const button = document.querySelector('main form .primary');
            button.click();
            setTimeout(() => button.click(), 300);";
        self.browser.run(script).unwrap();
    }

    fn has_value(&self, key: &str, expected: &str) {
        let read =
            Request::new("GET", &format!("/v1/kv/{key}?raw")).header("X-Consul-Token", &self.server.management_token());
        eventually(&format!("{key} is saved"), LIMIT, || Ok(read.send(self.server.http())?.text() == expected))
            .with_context(|| format!("the page shows: {:?}", self.browser.text("body")))
            .unwrap();
    }

    fn tokens(&self, description: &str) -> Vec<Value> {
        let list = self.server.run_as_root("acl token list -format=json").unwrap();
        let mut tokens: Vec<Value> = serde_json::from_str(&list).unwrap();
        tokens.retain(|token| token["Description"] == description);
        tokens
    }
}

#[test]
#[ignore = "needs a client; run .ci/suite docs"]
fn an_edit_survives_an_expired_login_and_a_restart_over_https() {
    let mut console = Console::start();
    console.open("dc1/kv/pool?edit");
    console.browser.fill("value", "size = 20\ntimeout = 5").unwrap();
    console.expire_login();
    console.click("Review changes");
    console.sees("dialog[open]", "Log in again");
    console.enter_token("11111111-0000-4000-8000-000000000000");
    console.sees("dialog[open]", "accepts no token with this secret");
    console.enter_token(&console.server.management_token());
    console.sees(".difference", "timeout = 5");

    console.server.stop();
    console.click("Save");
    console.sees("dialog[open]", "The agent is not responding");
    console.server.start();
    console.server.wait_for_management();
    console.click("Try again");
    console.sees("dialog[open]", "Log in again");
    console.enter_token(&console.server.management_token());
    console.has_value("pool", "size = 20\ntimeout = 5");
}

#[test]
#[ignore = "needs a client; run .ci/suite docs"]
fn a_double_click_has_one_effect_and_shows_its_result() {
    let console = Console::start();
    console.open("dc1/access/tokens/new");
    console.browser.fill("description", "deploy").unwrap();
    console.slow_down();
    console.double_click();
    let secret = console.sees("#secret code", "-");
    // A reload submits the form again, as a second click does in a browser without scripts.
    console.browser.reload().unwrap();
    assert_eq!(console.sees("#secret code", "-"), secret);
    let tokens = console.tokens("deploy");
    assert_eq!((tokens.len(), &tokens[0]["SecretID"]), (1, &json!(secret)));

    console.open(&format!("dc1/access/tokens/{}?edit", tokens[0]["AccessorID"].as_str().unwrap()));
    console.browser.fill("description", "release").unwrap();
    console.double_click();
    console.sees("main", "Changes made with this token");
    assert_eq!(console.tokens("release").len(), 1);

    console.open("dc1/kv/pool?edit");
    console.browser.fill("value", "20").unwrap();
    console.click("Review changes");
    console.sees(".difference", "20");
    console.double_click();
    console.sees(".value", "20");
    assert!(!console.browser.text("main").unwrap().contains("while you were editing"));
}

#[test]
#[ignore = "needs a client; run .ci/suite docs"]
fn deleting_the_token_of_the_login_is_announced() {
    let console = Console::start();
    for description in ["own", "other"] {
        let create = format!("acl token create -description={description} -policy-name=global-management");
        console.server.run_as_root(&create).unwrap();
    }
    let [own, other] = ["own", "other"].map(|description| console.tokens(description).remove(0));
    let open_deletion = |token: &Value| {
        console.open(&format!("dc1/access/tokens/{}", token["AccessorID"].as_str().unwrap()));
        console.click("Delete");
        console.sees("#delete", "Cancel")
    };
    console.expire_login();
    console.open("login");
    console.enter_token(own["SecretID"].as_str().unwrap());
    console.sees("main", "dc1");

    let of_other = open_deletion(&other);
    assert!(of_other.contains("Delete permanently") && !of_other.contains("your own token"), "{of_other}");
    let of_own = open_deletion(&own);
    assert!(of_own.contains("your own token") && !of_own.contains("Delete permanently"), "{of_own}");
}

#[test]
#[ignore = "needs a client; run .ci/suite docs"]
fn a_token_that_changes_behind_a_reloaded_form_is_a_conflict() {
    let console = Console::start();
    console.server.run_as_root("acl token create -description=deploy -policy-name=global-management").unwrap();
    let id = console.tokens("deploy")[0]["AccessorID"].as_str().unwrap().to_owned();
    console.open(&format!("dc1/access/tokens/{id}?edit"));
    console.server.run_as_root(&format!("acl token update -accessor-id={id} -description=theirs")).unwrap();
    console.browser.reload().unwrap();
    console.browser.fill("description", "mine").unwrap();
    console.click("Save");
    console.sees("main", "Someone else changed this");
    console.sees(".difference", "− description: theirs + description: mine");
    assert_eq!(console.tokens("theirs").len(), 1);
}

#[test]
#[ignore = "needs a client; run .ci/suite docs"]
fn the_edit_of_a_token_outlasts_a_weaker_login_and_the_deletion_of_the_token() {
    let console = Console::start();
    console.server.run_as_root("acl token create -description=deploy -policy-name=global-management").unwrap();
    console.server.run_as_root("acl token create -description=weak -service-identity=web").unwrap();
    let id = console.tokens("deploy")[0]["AccessorID"].as_str().unwrap().to_owned();
    let assert_kept = || {
        let script = "return [...document.querySelectorAll('[name=description], [name^=policy]:checked')]
            .map((it) => it.value).join(' ')";
        assert_eq!(console.browser.run(script).unwrap(), "mine 00000000-0000-0000-0000-000000000001");
    };
    let save_as = |secret: &str| {
        console.expire_login();
        console.click("Save");
        console.sees("dialog[open]", "Log in again");
        console.enter_token(secret);
    };

    console.open(&format!("dc1/access/tokens/{id}?edit"));
    console.browser.fill("description", "mine").unwrap();
    save_as(console.tokens("weak")[0]["SecretID"].as_str().unwrap());
    console.sees(".notice", "acl:read");
    assert_kept();

    console.server.run_as_root(&format!("acl token delete -accessor-id={id}")).unwrap();
    save_as(&console.server.management_token());
    console.sees(".notice", "This token was deleted while you were editing it");
    assert_kept();
}
