//! Drives Chromium through WebDriver.

use std::io::{BufRead, BufReader};
use std::process::{Command, Stdio};
use std::thread;

use serde_json::{Value, json};

use crate::support::{Running, eventually};

pub(super) const TAB: &str = "\u{e004}";
pub(super) const ENTER: &str = "\u{e007}";

/// A JavaScript expression for the part of the page that takes input: the open dialog, or else the document.
const ACTIVE_PART: &str = "(document.querySelector('dialog') ?? document)";

/// A browser with one page, 400 pixels wide. It is closed on drop.
pub(super) struct Browser {
    _driver: Running,
    session: String,
    origin: String,
}

impl Browser {
    /// Opens a page of the console that the node at `address` serves.
    pub(super) fn open(address: &str, page: &str) -> Browser {
        let mut driver = Command::new("chromedriver");
        driver.arg("--port=0").stdout(Stdio::piped()).stderr(Stdio::null());
        let mut driver = Running(driver.spawn().expect("chromedriver is installed"));
        let mut lines = BufReader::new(driver.0.stdout.take().unwrap()).lines().map_while(Result::ok);
        let port = lines.find_map(|line| Some(line.split_once("successfully on port ")?.1.replace('.', "")));
        let session = format!("http://127.0.0.1:{}/session", port.expect("chromedriver reports its port"));
        let mut browser = Browser { _driver: driver, session, origin: format!("http://{address}") };
        let options = json!({
            // Chrome's sandbox doesn't work as root, and the tests may run as root.
            "args": ["--headless=new", "--no-sandbox", "--disable-gpu", "--disable-background-networking"],
            "mobileEmulation": { "deviceMetrics": { "width": 400, "height": 800, "pixelRatio": 1.0 } },
        });
        let wanted = json!({
            "goog:chromeOptions": options,
            "goog:loggingPrefs": { "browser": "SEVERE" },
            // The browser doesn't know the CA of a test's cluster.
            "acceptInsecureCerts": true,
        });
        let created = browser.command("", &json!({ "capabilities": { "alwaysMatch": wanted } }));
        browser.session = format!("{}/{}", browser.session, created["sessionId"].as_str().unwrap());
        browser.command("/url", &json!({ "url": format!("{}/#/{page}", browser.origin) }));
        browser
    }

    fn try_command(&self, path: &str, body: &Value) -> Value {
        let url = format!("{}{path}", self.session);
        let output = Command::new("curl").args(["-s", &url, "-d", &body.to_string()]).output().unwrap();
        serde_json::from_slice::<Value>(&output.stdout).unwrap_or_default()["value"].take()
    }

    #[track_caller]
    fn command(&self, path: &str, body: &Value) -> Value {
        let value = self.try_command(path, body);
        assert!(value["error"].is_null(), "{path} {body}: {value}");
        value
    }

    #[track_caller]
    pub(super) fn evaluate(&self, expression: &str) -> Value {
        self.command("/execute/sync", &json!({ "script": format!("return {expression}"), "args": [] }))
    }

    /// Waits until a JavaScript expression is true. The expression may throw meanwhile, for example while the page
    /// loads.
    #[track_caller]
    pub(super) fn wait_until(&self, expression: &str) {
        let body = json!({ "script": format!("return Boolean({expression})"), "args": [] });
        eventually(expression, || (self.try_command("/execute/sync", &body) == true).then_some(()));
    }

    #[track_caller]
    pub(super) fn wait_for(&self, text: &str) {
        self.wait_until(&format!("{ACTIVE_PART}.querySelector('body, form').textContent.includes({})", json!(text)));
    }

    /// Waits until the table's cells in a column are as expected. Columns count from 1.
    #[track_caller]
    pub(super) fn wait_for_column(&self, column: usize, expected: &[impl AsRef<str>]) {
        let cells = format!("[...document.querySelectorAll('td:nth-child({column})')].map((it) => it.textContent)");
        let expected = json!(Vec::from_iter(expected.iter().map(AsRef::as_ref)));
        self.wait_until(&format!("JSON.stringify({cells}) === JSON.stringify({expected})"));
    }

    /// Waits for the value of the tile with this label.
    #[track_caller]
    pub(super) fn wait_for_tile(&self, label: &str, value: &str) {
        let tile = format!("[...document.querySelectorAll('dt')].find((it) => it.textContent === {})", json!(label));
        self.wait_until(&format!("{tile}.nextElementSibling.textContent === {}", json!(value)));
    }

    /// Waits until the buttons within a CSS selector have these labels, in this order.
    #[track_caller]
    pub(super) fn wait_for_buttons(&self, within: &str, labels: &[&str]) {
        let found = format!("[...document.querySelectorAll('{within} button')].map((it) => it.textContent.trim())");
        self.wait_until(&format!("JSON.stringify({found}) === JSON.stringify({})", json!(labels)));
    }

    /// Checks the current page, and goes to another.
    #[track_caller]
    pub(super) fn visit(&self, page: &str) {
        self.assert_intact();
        // The console added its `hashchange` listener first, so it has drawn the page when this listener runs.
        let script = "const [hash, done] = arguments; if (location.hash === hash) return done();
                      addEventListener('hashchange', () => done(), { once: true }); location.hash = hash";
        self.command("/execute/async", &json!({ "script": script, "args": [format!("#/{page}")] }));
    }

    pub(super) fn reload(&self) {
        self.command("/refresh", &json!({}));
    }

    /// Changes the width of the screen. `assert_intact` expects the initial width.
    pub(super) fn set_width(&self, pixels: u32) {
        let metrics = json!({ "width": pixels, "height": 800, "deviceScaleFactor": 1, "mobile": false });
        self.command("/goog/cdp/execute", &json!({ "cmd": "Emulation.setDeviceMetricsOverride", "params": metrics }));
        self.wait_until(&format!("innerWidth === {pixels}"));
    }

    /// Types into the focused element.
    pub(super) fn type_keys(&self, keys: &str) {
        let press = |key: char| ["keyDown", "keyUp"].map(|kind| json!({ "type": kind, "value": key }));
        let actions = Vec::from_iter(keys.chars().flat_map(press));
        self.command("/actions", &json!({ "actions": [{ "type": "key", "id": "keyboard", "actions": actions }] }));
    }

    /// Activates a button or link with the keyboard, once it is there and enabled.
    #[track_caller]
    pub(super) fn press(&self, label: &str) {
        let all = format!("[...{ACTIVE_PART}.querySelectorAll('a, button:enabled')]");
        let found = format!("{all}.find((it) => it.textContent.trim() === {})", json!(label));
        self.wait_until(&format!("((it) => (it.focus(), document.activeElement === it))({found})"));
        self.type_keys(ENTER);
    }

    /// Sets the fields with these names.
    #[track_caller]
    pub(super) fn fill(&self, fields: &[(&str, &str)]) {
        for (name, value) in fields {
            let field = format!("{ACTIVE_PART}.querySelector('[name={name}]')");
            self.wait_until(&format!(
                "Object.assign({field}, {{ value: {} }}).dispatchEvent(new Event('input'))",
                json!(value)
            ));
        }
    }

    /// Opens a dialog, fills it in, and presses its button `submit`.
    #[track_caller]
    pub(super) fn submit(&self, action: &str, fields: &[(&str, &str)], submit: &str) {
        self.wait_for_no_dialog();
        self.press(action);
        self.wait_until("document.querySelector('dialog[open]')");
        self.fill(fields);
        self.press(submit);
    }

    #[track_caller]
    pub(super) fn wait_for_no_dialog(&self) {
        self.wait_until("!document.querySelector('dialog')");
    }

    /// Asserts that the page fits the screen, has turned no user's text into markup, has contacted no other origin, and
    /// has logged no exception or violation of its content security policy.
    #[track_caller]
    pub(super) fn assert_intact(&self) {
        let page = self.evaluate("location.hash");
        assert_eq!(self.evaluate("document.documentElement.scrollWidth"), 400, "the width of {page}");
        assert_eq!(self.evaluate("document.querySelectorAll('img[onerror]').length"), 0, "markup in {page}");
        let requests = "performance.getEntriesByType('resource').map((it) => it.name)";
        assert_eq!(self.evaluate(&format!("{requests}.filter((it) => !it.startsWith(location.origin))")), json!([]));
        let log = self.command("/se/log", &json!({ "type": "browser" }));
        // Failed requests are logged too, and the tests cause some.
        let errors = Vec::from_iter(log.as_array().unwrap().iter().filter(|entry| entry["source"] != "network"));
        assert!(errors.is_empty(), "{page}: {errors:?}");
    }
}

impl Drop for Browser {
    fn drop(&mut self) {
        if thread::panicking() {
            let script = "return `${location.hash}\n${document.body.innerText}`";
            let page = self.try_command("/execute/sync", &json!({ "script": script, "args": [] }));
            eprintln!("--- the page: {}", page.as_str().unwrap_or_default());
        }
        _ = Command::new("curl").args(["-s", "-X", "DELETE", &self.session]).output();
    }
}
