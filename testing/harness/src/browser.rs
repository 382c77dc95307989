//! Chromium, driven by its DevTools protocol. With `FUNK_SCREENSHOTS=DIR`, tests leave pictures there.

use std::io::{BufRead, BufReader};
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use base64::prelude::{BASE64_STANDARD, Engine as _};
use futures_util::{SinkExt, StreamExt};
use serde_json::{Value, json};
use tokio::net::TcpStream;
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::Message;

use crate::process::{PATIENCE, Running};
use crate::skip::skip;

/// The first line with this text, on standard output or standard error.
pub fn line_with(source: impl std::io::Read, text: &str) -> Option<String> {
    let mut lines = BufReader::new(source).lines().map_while(Result::ok);
    lines.find(|line| line.contains(text))
}

pub fn word_with<'a>(line: &'a str, start: &str) -> &'a str {
    let mut words = line.split_whitespace();
    words
        .find(|word| word.starts_with(start))
        .expect("an address")
}

/// A page of a browser, by the DevTools protocol.
pub struct Page {
    socket: WebSocketStream<TcpStream>,
    session: Option<String>,
    next: u64,
    /// What the page has complained of.
    pub errors: Vec<Value>,
}

impl Page {
    pub async fn open(browser: &str, url: &str) -> Self {
        let host = browser
            .trim_start_matches("ws://")
            .split('/')
            .next()
            .unwrap();
        let stream = TcpStream::connect(host).await.unwrap();
        let (socket, _) = tokio_tungstenite::client_async(browser, stream)
            .await
            .unwrap();
        let mut page = Self {
            socket,
            session: None,
            next: 0,
            errors: Vec::new(),
        };
        let target = page
            .tell("Target.createTarget", json!({ "url": "about:blank" }))
            .await;
        let attach = json!({ "targetId": target["targetId"], "flatten": true });
        let attached = page.tell("Target.attachToTarget", attach).await;
        page.session = attached["sessionId"].as_str().map(str::to_owned);
        page.tell("Runtime.enable", json!({})).await;
        page.tell("Log.enable", json!({})).await;
        page.tell("Page.enable", json!({})).await;
        page.tell("Page.navigate", json!({ "url": url })).await;
        page
    }

    pub async fn tell(&mut self, method: &str, params: Value) -> Value {
        let answer = self.try_to_tell(method, params).await;
        answer.unwrap_or_else(|error| panic!("{method}: {error}"))
    }

    async fn try_to_tell(&mut self, method: &str, params: Value) -> Result<Value, Value> {
        self.next += 1;
        let mut message = json!({ "id": self.next, "method": method, "params": params });
        if let Some(session) = &self.session {
            message["sessionId"] = session.clone().into();
        }
        self.socket
            .send(Message::text(message.to_string()))
            .await
            .unwrap();
        loop {
            let answer = self.socket.next().await.expect("the browser runs").unwrap();
            let answer: Value = serde_json::from_str(answer.to_text().unwrap()).unwrap();
            let is_error = answer["method"] == "Runtime.exceptionThrown"
                || answer["params"]["entry"]["level"] == "error";
            if is_error {
                self.errors.push(answer["params"].clone());
            }
            if answer["id"] == self.next {
                return match &answer["error"] {
                    Value::Null => Ok(answer["result"].clone()),
                    error => Err(error.clone()),
                };
            }
        }
    }

    /// What an expression comes to on the page.
    pub async fn evaluate(&mut self, expression: &str) -> Result<Value, Value> {
        let ask = json!({ "expression": expression, "returnByValue": true });
        let answer = self.try_to_tell("Runtime.evaluate", ask).await?;
        Ok(answer["result"]["value"].clone())
    }

    pub async fn until(&mut self, what: &str) -> Duration {
        let begun = Instant::now();
        loop {
            // The browser answers with an error if the page navigates meanwhile.
            let seen = self.evaluate(what).await;
            if seen == Ok(true.into()) {
                return begun.elapsed();
            }
            let errors = &self.errors;
            assert!(begun.elapsed() < PATIENCE, "{what}: {seen:?}, {errors:?}");
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }

    pub async fn picture(&mut self, name: &str) {
        let Some(dir) = std::env::var_os("FUNK_SCREENSHOTS").map(PathBuf::from) else {
            return;
        };
        let shot = self
            .tell("Page.captureScreenshot", json!({ "format": "png" }))
            .await;
        let bytes = BASE64_STANDARD
            .decode(shot["data"].as_str().unwrap())
            .unwrap();
        std::fs::write(dir.join(format!("{name}.png")), bytes).unwrap();
    }

    pub async fn look(&mut self, width: u32, height: u32, theme: &str) {
        let size =
            json!({ "width": width, "height": height, "deviceScaleFactor": 1, "mobile": false });
        self.tell("Emulation.setDeviceMetricsOverride", size).await;
        let media = json!({ "features": [{ "name": "prefers-color-scheme", "value": theme }] });
        self.tell("Emulation.setEmulatedMedia", media).await;
    }
}

/// Chromium at a low priority, where that can be enforced. As root it raises its own priority, and while it renders it then starves
/// the nodes until they lose their leases and calls fail.
fn chromium() -> Command {
    let lowered = |program: &str| {
        let mut command = Command::new("setpriv");
        command.args([
            "--bounding-set=-sys_nice",
            "--inh-caps=-sys_nice",
            "nice",
            program,
        ]);
        command
    };
    match lowered("true").output() {
        Ok(output) if output.status.success() => lowered("chromium"),
        _ => Command::new("chromium"),
    }
}

/// A browser, and where it takes commands. `None`: there is none, which has been said.
pub fn browser() -> Option<(Running, String)> {
    let Ok(browser) = chromium()
        .args([
            "--headless=new",
            "--no-sandbox",
            "--disable-gpu",
            "--remote-debugging-port=0",
            "about:blank",
        ])
        .args([
            "--no-first-run",
            "--disable-background-networking",
            "--disable-component-update",
            // Containers have little of it.
            "--disable-dev-shm-usage",
        ])
        .stderr(Stdio::piped())
        .stdout(Stdio::null())
        .spawn()
    else {
        skip("chromium", "there is no Chromium");
        return None;
    };
    let mut browser = Running(browser);
    let said = line_with(browser.0.stderr.take().unwrap(), "DevTools listening on");
    if said.is_none() {
        skip("chromium", "Chromium does not start here");
    }
    Some((browser, said?))
}
