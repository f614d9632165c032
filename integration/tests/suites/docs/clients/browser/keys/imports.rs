//! Importing keys.

use std::fs;

use serde_json::{Value, json};

use super::KeyConsole;

/// Returns an export of `team/1` to `team/70`, followed by `last`.
fn seventy_keys_and(last: &str) -> String {
    let names = (1..=70).map(|number| format!("team/{number}")).chain([last.to_owned()]);
    names.map(|name| json!({"key": name, "value": "MQ=="})).collect::<Value>().to_string()
}

impl KeyConsole {
    fn import_pasted(&self, folder: &str, text: &str) {
        self.open(folder);
        self.click("Import");
        self.browser.run(&format!("document.querySelector('[name=keys]').value = {}", json!(text))).unwrap();
        self.click("Import and overwrite");
    }

    fn import_file(&self, contents: &[u8]) {
        let file = self.node.dir().join("keys.json");
        fs::write(&file, contents).unwrap();
        self.open("/kv");
        self.click("Import");
        self.browser.upload("file", &file).unwrap();
        self.click("Import and overwrite");
    }

    /// Waits for the response to the dialog, and returns the text of the page.
    fn import_outcome(&self) -> String {
        self.sees("body:not(:has(#import))", "Tribune")
    }
}

#[test]
#[ignore = "needs a client; run .ci/suite docs"]
fn an_import_with_a_forbidden_key_writes_nothing() {
    let console = KeyConsole::start();
    console.log_in_with_rules("team", r#"key_prefix "team/" { policy = "write" }"#);
    let text = seventy_keys_and("other/last");
    console.import_pasted("/kv/team/", &text);
    let shown = console.import_outcome();
    assert_eq!(console.names().len(), 0, "{shown}");
    assert!(shown.contains("may not write \"other/last\". Nothing was written."), "{shown}");
    assert_eq!(console.browser.run("return document.querySelector('[name=keys]').value").unwrap(), text);
}

#[test]
#[ignore = "needs a client; run .ci/suite docs"]
fn an_export_imports_again_from_the_clipboard_or_a_file() {
    let console = KeyConsole::start();
    for number in 0..80 {
        console.put(&format!("app/{number}?flags={number}"), &"x".repeat(7000));
    }
    console.put("app/largest", &"y".repeat(512 << 10));
    console.put("app/%C3%A9/", "");
    let export = || {
        console.open("/kv/app/");
        let script = "return fetch(document.querySelector('a[download]').href).then((response) => response.text())";
        console.browser.run(script).unwrap().as_str().unwrap().to_owned()
    };
    let exported = export();

    console.send("DELETE", "/v1/kv/?recurse", "");
    console.import_pasted("/kv", &exported);
    let shown = console.import_outcome();
    assert!(shown.contains("Imported 82 keys"), "{shown}");
    assert!(export() == exported);

    // As Notepad and PowerShell save it.
    let marked = format!("\u{feff}{}", exported.replace('\n', "\r\n"));
    for contents in [marked.as_bytes().to_vec(), marked.encode_utf16().flat_map(u16::to_le_bytes).collect()] {
        console.send("DELETE", "/v1/kv/?recurse", "");
        console.import_file(&contents);
        console.sees("h1", "Imported 82 keys");
        assert!(export() == exported);
    }

    console.import_file(b"\xff\xd8\xff");
    console.sees(".notice", "save it as UTF-8. Nothing was written.");
}
