//! Keys whose names do not fit in a path as they are.

use serde_json::json;

use super::KeyConsole;

#[test]
#[ignore = "needs a client; run .ci/suite docs"]
fn a_key_of_any_name_can_be_read_renamed_and_deleted() {
    let console = KeyConsole::start();
    // Each name, and the links that lead to it.
    let keys: [(&str, &[&str]); 9] = [
        ("top", &["top"]),
        ("dir/", &["dir/", "dir/"]),
        ("a//b", &["a/", "/", "b"]),
        ("/lead", &["/", "lead"]),
        (".", &["."]),
        ("..", &[".."]),
        ("a/../b", &["a/", "../", "b"]),
        ("50%2F? #", &["50%2F? #"]),
        (" padded ", &["\" padded \""]),
    ];
    for (name, links) in keys {
        let create_and_open = || {
            let operations = json!([{"KV": {"Verb": "set", "Key": name, "Value": "c2VjcmV0"}}]);
            console.send("PUT", "/v1/txn", &operations.to_string());
            console.open("/kv");
            for link in links {
                console.click(link);
            }
            console.sees(".value", "secret");
        };
        create_and_open();
        console.click("Delete");
        console.click("Delete key");
        console.sees(".empty", "No keys");
        assert_eq!(console.names(), [""; 0], "{name}");

        create_and_open();
        console.copy_or_rename("Rename", "plain");
        console.arrives_at("/kv/plain");
        assert_eq!(console.names(), ["plain"], "{name}");

        // A double click submits the form twice.
        console.click("Delete");
        console.submit_in_background();
        console.click("Delete key");
        console.arrives_at("/kv");
    }
}

#[test]
#[ignore = "needs a client; run .ci/suite docs"]
fn an_untouched_name_keeps_its_trailing_space() {
    let console = KeyConsole::start();
    console.put("pad%20", "value");
    console.open("/kv/pad%20");
    console.copy_or_rename("Rename", "pad ");
    console.sees(".notice", "same as the old one");
    assert_eq!(console.names(), ["pad "]);
}

#[test]
#[ignore = "needs a client; run .ci/suite docs"]
fn a_new_key_needs_a_name_that_clients_can_request() {
    let console = KeyConsole::start();
    console.open("/kv/a//b?edit");
    assert!(console.sees("main", "This is not a valid name").contains("This key does not exist"));
    for name in ["a//b", "..", "a/./b"] {
        console.open("/kv");
        console.click("New key");
        console.browser.fill("name", &format!("{name}\u{e007}")).unwrap();
        console.sees(".notice", &format!("{name:?} is not a valid name"));
    }

    console.browser.fill("name", "dir/\u{e007}").unwrap();
    console.browser.fill("value", "about").unwrap();
    console.click("Review changes");
    console.click("Save");
    console.sees(".value", "about");
    assert_eq!(console.names(), ["dir/"]);
}
