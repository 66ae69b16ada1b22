//! Headless Chromium, controlled through chromedriver by the WebDriver protocol (W3C): JSON over HTTP/1.1.

use std::net::Ipv4Addr;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};

use super::http::Connection;
use super::process::{self, Process};
use crate::skip;

/// Time limit of a script and of loading a page; shorter than the timeout of the connection to the driver.
const SCRIPT_MS: u64 = 55_000;

/// Time limit for a page to show the expected content, with room for a busy machine.
const SHOWN_WITHIN: Duration = Duration::from_secs(60);

/// Line that chromedriver prints before its port.
const STARTED: &str = "ChromeDriver was started successfully on port ";

/// Error of chromedriver when its port is in use.
const PORT_TAKEN: &str = "port not available";

/// Limit on starts of chromedriver.
const DRIVER_STARTS_MAX: usize = 10;

/// Keys without a character, as WebDriver encodes them.
pub mod keys {
    /// Moves the focus.
    pub const TAB: &str = "\u{e004}";
    /// Follows a link or presses a button.
    pub const ENTER: &str = "\u{e007}";
    /// Closes a dialog.
    pub const ESCAPE: &str = "\u{e00c}";
}

/// A running browser with one page. It exits when dropped.
#[derive(Debug)]
pub struct Browser {
    /// Killed on drop.
    _driver: Process,
    connection: Connection,
    session: String,
    /// Process of the browser, in case the driver does not end it.
    pid: Option<Pid>,
}

impl Browser {
    /// Starts a browser. If a program is missing, prints that the test is skipped, or fails in CI.
    pub fn start() -> Result<Option<Self>> {
        for program in ["chromedriver", "chromium"] {
            let version = Command::new(program).arg("--version").output();
            if !version.is_ok_and(|output| output.status.success()) {
                skip::because(&format!(
                    "not installed: {program} (Debian: chromium, chromium-driver)"
                ))?;
                return Ok(None);
            }
        }
        Self::open().map(Some)
    }

    fn open() -> Result<Self> {
        let (driver, port) = start_driver()?;
        let addr = (Ipv4Addr::LOCALHOST, port).into();
        let connection = Connection::open_within(addr, SHOWN_WITHIN)?;
        // From here on, dropping `browser` ends the driver.
        let mut browser = Self {
            _driver: driver,
            connection,
            session: String::new(),
            pid: None,
        };
        let capabilities = json!({
            "browserName": "chrome",
            "timeouts": {"script": SCRIPT_MS, "pageLoad": SCRIPT_MS},
            "goog:loggingPrefs": {"browser": "ALL", "performance": "ALL"},
            "goog:chromeOptions": {"args": [
                "--headless=new", "--no-sandbox", "--disable-gpu", "--disable-dev-shm-usage", "--window-size=1280,900",
                "--no-first-run", "--disable-background-networking", "--disable-extensions",
            ]},
        });
        let body = json!({"capabilities": {"alwaysMatch": capabilities}});
        let session = browser.request("POST", "/session", &body)?;
        let id = session["sessionId"].as_str().context("a session id")?;
        browser.session = format!("/session/{id}");
        let pid = session["capabilities"]["goog:processID"].as_i64();
        browser.pid = pid.and_then(|pid| Pid::from_raw(i32::try_from(pid).ok()?));
        Ok(browser)
    }

    /// Opens an address and waits until it is loaded.
    pub fn open_page(&mut self, url: &str) -> Result<()> {
        self.command("/url", &json!({"url": url})).map(drop)
    }

    /// Runs a script as the body of a function and returns its result.
    pub fn run(&mut self, script: &str, args: &[Value]) -> Result<Value> {
        self.command("/execute/sync", &json!({"script": script, "args": args}))
    }

    /// Runs a script and waits for the promise that it returns.
    pub fn run_async(&mut self, script: &str, args: &[Value]) -> Result<Value> {
        let script = format!(
            "const done = arguments[arguments.length - 1];
             (async (...arguments_) => {{ {script} }})(...[...arguments].slice(0, -1))
                 .then((value) => done({{ value }}), (error) => done({{ error: String(error) }}));"
        );
        let body = json!({"script": script, "args": args});
        let mut response = self.command("/execute/async", &body)?;
        ensure!(
            response["error"].is_null(),
            "script failed: {}",
            response["error"]
        );
        Ok(response["value"].take())
    }

    /// Waits until an expression is true on the page, and returns the page's clock at that time. The expression is
    /// evaluated again after each change of the page.
    ///
    /// Errors do not end the wait: while a page loads, its elements may be missing, and loading another page aborts
    /// the script.
    pub fn until(&mut self, expression: &str) -> Result<u64> {
        let script = format!(
            "return new Promise((resolve) => {{
                 const holds = () => {{ try {{ return ({expression}); }} catch {{ return false; }} }};
                 const look = () => {{
                     if (!holds()) return false;
                     watcher.disconnect();
                     resolve(Date.now());
                     return true;
                 }};
                 const watcher = new MutationObserver(look);
                 if (!look()) {{
                     watcher.observe(document, {{
                         subtree: true, childList: true, characterData: true, attributes: true,
                     }});
                 }}
             }});"
        );
        let (mut seen, mut failed) = (Value::Null, None);
        let waited = process::until(expression, SHOWN_WITHIN, || {
            match self.run_async(&script, &[]) {
                Ok(milliseconds) => seen = milliseconds,
                Err(error) => failed = Some(error),
            }
            Ok(seen.is_u64())
        });
        if let Err(waited) = waited {
            let why = format!(
                "try {{ return String({expression}); }} catch (error) {{ return String(error); }}"
            );
            // If the browser has exited, both requests fail and the first error is reported.
            let why = self.run(&why, &[]).unwrap_or_default();
            let page = self.run("return document.body.innerText", &[]);
            let page = page.unwrap_or_default();
            let error = failed.unwrap_or(waited);
            return Err(error.context(format!(
                "waiting for {expression}, which is {why}; page text: {page}"
            )));
        }
        seen.as_u64().context("milliseconds")
    }

    /// Types into the focused element.
    pub fn keys(&mut self, text: &str) -> Result<()> {
        let actions = text.chars().flat_map(|key| {
            ["keyDown", "keyUp"].map(|kind| json!({"type": kind, "value": key.to_string()}))
        });
        let actions: Vec<Value> = actions.collect();
        let body = json!({"actions": [{"type": "key", "id": "keyboard", "actions": actions}]});
        self.command("/actions", &body).map(drop)
    }

    /// Returns new lines of a log: `browser` is the console, `performance` lists network requests.
    pub fn log(&mut self, kind: &str) -> Result<Vec<Value>> {
        let lines = self.command("/se/log", &json!({"type": kind}))?;
        Ok(serde_json::from_value(lines)?)
    }

    fn command(&mut self, path: &str, body: &Value) -> Result<Value> {
        let target = format!("{}{path}", self.session);
        self.request("POST", &target, body)
    }

    fn request(&mut self, method: &str, target: &str, body: &Value) -> Result<Value> {
        let body = if body.is_null() {
            String::new()
        } else {
            body.to_string()
        };
        let reply = self.connection.send(method, target, &body)?;
        let mut response: Value = serde_json::from_str(&reply.body)?;
        ensure!(
            reply.status == 200,
            "{target}: {}",
            response["value"]["message"]
        );
        Ok(response["value"].take())
    }
}

/// Starts chromedriver and returns its port.
///
/// Chromedriver selects a free port, then binds it for IPv4 and IPv6. It exits if another program has taken the port
/// in between, and is then started again.
fn start_driver() -> Result<(Process, u16)> {
    let mut starts = 1;
    loop {
        let driver = Process::start_program(Path::new("chromedriver"), &["--port=0"])?;
        match driver.line(STARTED, 1) {
            Ok(port) => return Ok((driver, port.trim_end_matches('.').parse()?)),
            Err(error) if starts < DRIVER_STARTS_MAX && error.to_string().contains(PORT_TAKEN) => {
                starts += 1;
            }
            Err(error) => return Err(error),
        }
    }
}

impl Drop for Browser {
    fn drop(&mut self) {
        let session = std::mem::take(&mut self.session);
        let is_ended = self.request("DELETE", &session, &Value::Null).is_ok();
        if let Some(pid) = self.pid.filter(|_| !is_ended) {
            // Fails if the process has exited.
            kill_process(pid, Signal::KILL).ok();
        }
    }
}
