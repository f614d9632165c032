//! A real headless browser, driven over the WebDriver protocol.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};

use crate::client::Client;
use crate::host::free_port;
use crate::http::Request;
use crate::wait::eventually;

/// How long the browser may take to start on a busy machine.
const START_LIMIT: Duration = Duration::from_secs(60);

/// How long a page may take to show something on a busy machine.
const ELEMENT_LIMIT: Duration = Duration::from_secs(40);

/// A browser with one open page. Exits together with its driver.
pub struct Browser {
    driver: SocketAddr,
    session: String,
    _process: Client,
}

impl Browser {
    /// Starts Chromium. Writes its log to `dir`.
    pub fn start(dir: &Path) -> Result<Self> {
        let program = Client::find("chromedriver")?;
        Client::find("chromium")?;
        let port = free_port()?;
        let process = Client::start(&program, &[&format!("--port={port}")], &dir.join("chromedriver.log"))?;
        let driver = SocketAddr::from((Ipv4Addr::LOCALHOST, port));
        eventually("chromedriver is ready", START_LIMIT, || {
            Ok(Request::new("GET", "/status").send(driver).is_ok_and(|response| response.status == 200))
        })?;

        let profile = format!("--user-data-dir={}", dir.join("browser").display());
        let arguments = ["--headless=new", "--no-sandbox", "--disable-gpu", "--disable-dev-shm-usage", &profile];
        let options = json!({"alwaysMatch": {
            "goog:chromeOptions": {"args": arguments}, "goog:loggingPrefs": {"browser": "ALL"},
            // The CA of a test's datacenter is in no trust store.
            "acceptInsecureCerts": true,
        }});
        let mut browser = Self { driver, session: String::new(), _process: process };
        let created = browser.call("", json!({"capabilities": options}))?;
        browser.session = format!("/{}", created["sessionId"].as_str().context("no session")?);
        Ok(browser)
    }

    /// Sends one WebDriver command and returns its value.
    pub fn call(&self, command: &str, parameters: Value) -> Result<Value> {
        let target = format!("/session{}{command}", self.session);
        let response = Request::new("POST", &target).body(parameters.to_string()).send(self.driver)?;
        let value = response.json()?["value"].clone();
        ensure!(response.status == 200, "{command}: {value}");
        Ok(value)
    }

    /// Opens a page and waits until it has loaded.
    pub fn open(&self, address: &str) -> Result<()> {
        self.call("/url", json!({"url": address})).map(drop)
    }

    /// Presses the browser's Back button.
    pub fn back(&self) -> Result<()> {
        self.call("/back", json!({})).map(drop)
    }

    /// Reloads the page.
    pub fn reload(&self) -> Result<()> {
        self.call("/refresh", json!({})).map(drop)
    }

    /// Saves an image of the whole page as a PNG file.
    pub fn screenshot(&self, path: &Path) -> Result<()> {
        let image = self.develop("Page.captureScreenshot", &json!({"captureBeyondViewport": true}))?;
        let image = STANDARD.decode(image["data"].as_str().context("no image")?)?;
        Ok(std::fs::write(path, image)?)
    }

    /// Rests the pointer on the first element that matches a CSS selector.
    pub fn hover(&self, selector: &str) -> Result<()> {
        let actions = json!([{"type": "pointerMove", "origin": self.find(selector)?, "x": 0, "y": 0}]);
        self.call("/actions", json!({"actions": [{"type": "pointer", "id": "mouse", "actions": actions}]})).map(drop)
    }

    /// Taps the first element that matches a CSS selector with a finger.
    pub fn tap(&self, selector: &str) -> Result<()> {
        let finger = json!({"type": "pointer", "id": "finger", "parameters": {"pointerType": "touch"}, "actions": [
            {"type": "pointerMove", "origin": self.find(selector)?, "x": 0, "y": 0},
            {"type": "pointerDown", "button": 0},
            {"type": "pointerUp", "button": 0},
        ]});
        self.call("/actions", json!({"actions": [finger]})).map(drop)
    }

    /// Chooses a file in the form field with this name.
    pub fn upload(&self, name: &str, file: &Path) -> Result<()> {
        let element = self.find(&format!("input[type=file][name={}]", json!(name)))?;
        self.call(&element_command(&element, "value")?, json!({"text": file})).map(drop)
    }

    /// Waits for an element that matches a CSS selector, scrolls to it, and returns a reference to it.
    fn find(&self, selector: &str) -> Result<Value> {
        let script = format!(
            "const element = document.querySelector({}); element?.scrollIntoView({{block: 'center'}}); return element",
            json!(selector)
        );
        let mut element = Value::Null;
        eventually(&format!("{selector} exists"), ELEMENT_LIMIT, || {
            element = self.run(&script).unwrap_or_default();
            Ok(!element.is_null())
        })?;
        Ok(element)
    }

    /// Emulates a screen of the given width with a light or dark color scheme.
    pub fn set_viewport(&self, width: u32, is_dark: bool) -> Result<()> {
        let screen = json!({"width": width, "height": 900, "deviceScaleFactor": 1, "mobile": width < 600});
        self.develop("Emulation.setDeviceMetricsOverride", &screen)?;
        let scheme = if is_dark { "dark" } else { "light" };
        let features = json!({"features": [{"name": "prefers-color-scheme", "value": scheme}]});
        self.develop("Emulation.setEmulatedMedia", &features).map(drop)
    }

    /// Sends a Chrome DevTools Protocol command.
    pub fn develop(&self, command: &str, parameters: &Value) -> Result<Value> {
        self.call("/goog/cdp/execute", json!({"cmd": command, "params": parameters}))
    }

    /// Runs a script in the page and returns its result.
    pub fn run(&self, script: &str) -> Result<Value> {
        self.call("/execute/sync", json!({"script": script, "args": []}))
    }

    /// Types `keys` into the focused element.
    pub fn press(&self, keys: &str) -> Result<()> {
        let actions: Vec<_> = keys
            .chars()
            .flat_map(|key| [json!({"type": "keyDown", "value": key}), json!({"type": "keyUp", "value": key})])
            .collect();
        self.call("/actions", json!({"actions": [{"type": "key", "id": "keyboard", "actions": actions}]})).map(drop)
    }

    /// Clicks the first visible link, button, summary or label whose text or accessible name is `label`.
    pub fn click(&self, label: &str) -> Result<()> {
        let script = format!(
            "return [...document.querySelectorAll('a, button, summary, label')].find((it) => it.checkVisibility() && \
             [it.ariaLabel, it.textContent.trim()].includes({}))",
            json!(label)
        );
        // A live page may replace the element, or still be loading.
        eventually(&format!("a click on {label:?} succeeds"), ELEMENT_LIMIT, || {
            Ok(self.run(&script).and_then(|element| self.call(&element_command(&element, "click")?, json!({}))).is_ok())
        })
    }

    /// Replaces the text of the first visible form field with this name.
    pub fn fill(&self, name: &str, text: &str) -> Result<()> {
        let script =
            format!("return [...document.getElementsByName({})].find((it) => it.checkVisibility())", json!(name));
        eventually(&format!("the field {name} exists"), ELEMENT_LIMIT, || {
            Ok(self.run(&script).is_ok_and(|it| !it.is_null()))
        })?;
        let element = self.run(&script)?;
        self.call(&element_command(&element, "clear")?, json!({}))?;
        self.call(&element_command(&element, "value")?, json!({"text": text})).map(drop)
    }

    /// Returns the visible text of all elements that match a CSS selector, with single spaces between words.
    pub fn text(&self, selector: &str) -> Result<String> {
        let script =
            format!("return [...document.querySelectorAll({})].map((it) => it.innerText).join(' ')", json!(selector));
        Ok(self.run(&script)?.as_str().unwrap_or_default().split_whitespace().collect::<Vec<_>>().join(" "))
    }

    /// Waits until the text of the elements that match a CSS selector contains `expected`, and returns it.
    pub fn wait_for_text(&self, selector: &str, expected: &str) -> Result<String> {
        let mut text = String::new();
        let found = eventually(&format!("{selector} shows {expected:?}"), ELEMENT_LIMIT, || {
            text = self.text(selector).unwrap_or_default();
            Ok(text.contains(expected))
        });
        found.with_context(|| self.describe_page())?;
        Ok(text)
    }

    /// Returns the address and the text of the page, which may be another site's or the browser's own.
    fn describe_page(&self) -> String {
        let address = self.run("return location.href").unwrap_or_default();
        format!("{address} shows: {}", self.text("body").unwrap_or_default())
    }

    /// Returns the console messages that the page has logged since the last call.
    pub fn console_errors(&self) -> Result<Vec<String>> {
        let log = self.call("/se/log", json!({"type": "browser"}))?;
        Ok(log.as_array().into_iter().flatten().map(|entry| entry["message"].to_string()).collect())
    }
}

/// Returns the path of a WebDriver command for an element that a script has returned.
fn element_command(element: &Value, command: &str) -> Result<String> {
    let id = element.as_object().and_then(|reference| reference.values().next()?.as_str());
    Ok(format!("/element/{}/{command}", id.context("no such element")?))
}

impl Drop for Browser {
    fn drop(&mut self) {
        // Deleting the session closes the browser. If that fails, both browser and driver have already exited.
        let _ = Request::new("DELETE", &format!("/session{}", self.session)).send(self.driver);
    }
}
