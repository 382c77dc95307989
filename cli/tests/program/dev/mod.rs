//! `funk dev` with real programs.

mod chaos;
mod console;
mod lifecycle;
mod routes;
mod serving;

use std::path::PathBuf;
use std::process::Command;

use funk_harness::http::{rest, send_raw};
use funk_harness::process::{PATIENCE, Process, funk};
use funk_harness::test_dir::TestDir;
use serde_json::Value;

use crate::common::until;

const SERVER: &[&str] = &["python3", "server.py"];

/// A user's directory with a program and a test.
struct Project(TestDir);

impl Project {
    fn new(name: &str) -> Option<Self> {
        if Command::new("python3").arg("--version").output().is_err() {
            crate::skip::skip("python3", "it is not installed");
            return None;
        }
        let project = Self(TestDir::new(name));
        project.write("server.py", include_str!("server.py"));
        project.write("count.py", include_str!("count.py"));
        project.write(
            "funk.toml",
            "key = 'path:1'\nshards = 12\nhttp = '127.0.0.1:0'",
        );
        Some(project)
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.folder().join(name)
    }

    fn write(&self, name: &str, text: &str) {
        std::fs::write(self.path(name), text).unwrap();
    }

    fn spawn(&self, flags: &[&str], program: &[&str]) -> Process {
        let mut command = Command::new(funk());
        command
            .args([&["dev", "--config", "funk.toml"], flags, &["--"], program].concat())
            .env_remove("PYTHONUNBUFFERED")
            .env("FUNK_PROGRAM", "is no setting")
            .current_dir(self.0.folder());
        Process::spawn(command, &self.0, "dev")
    }

    #[track_caller]
    fn start(&self, flags: &[&str], program: &[&str]) -> Dev {
        let process = self.spawn(&[flags, &["--json"]].concat(), program);
        let ready = event(&process, "ready");
        Dev {
            address: host(&ready["url"]),
            console: host(&ready["console"]),
            token: ready["console"]
                .as_str()
                .unwrap()
                .rsplit('/')
                .next()
                .unwrap()
                .to_owned(),
            process,
        }
    }
}

fn host(url: &Value) -> String {
    url.as_str().unwrap().split('/').nth(2).unwrap().to_owned()
}

#[track_caller]
fn event(process: &Process, name: &str) -> Value {
    let found = process.stdout.wait(0, 3 * PATIENCE, |line| {
        Some(serde_json::from_str::<Value>(line).expect(line))
            .filter(|event| event["event"] == name)
    });
    assert!(found.is_some(), "no {name} in {}", process.describe());
    found.unwrap()
}

#[track_caller]
fn exits(mut process: Process, status: i32, texts: &[&str]) {
    assert_eq!(
        process.wait().code(),
        Some(status),
        "{}",
        process.describe()
    );
    for text in texts {
        process.logs(&[text]);
    }
}

/// The status and the body of the response. `line` is a method and a path.
fn request(address: &str, line: &str, headers: &str, body: &str) -> (u16, String) {
    let request = format!(
        "{line} HTTP/1.0\r\n{headers}\r\ncontent-length: {}\r\n\r\n{body}",
        body.len()
    );
    let response = rest(send_raw(address, &request));
    let (head, body) = response.split_once("\r\n\r\n").expect(line);
    (head[9..12].parse().unwrap(), body.to_owned())
}

fn ask(address: &str, line: &str) -> (u16, String) {
    request(address, line, "host: localhost", "")
}

struct Dev {
    process: Process,
    address: String,
    console: String,
    token: String,
}

impl Dev {
    /// Takes effect once, even if a busy machine causes a failover.
    fn post(&self, path: &str, body: &str) -> String {
        let headers = format!(
            "host: localhost\r\nidempotency-key: {}",
            rand::random::<u64>()
        );
        let post = || request(&self.address, &format!("POST {path}"), &headers, body);
        let (status, body) = until(post, |(status, _)| *status <= 500);
        assert_eq!(status, 200, "{body}");
        body
    }

    /// Asks the console, with its token.
    fn ask(&self, line: &str) -> (u16, String) {
        let line = line.replacen(" /", &format!(" /{}/", self.token), 1);
        ask(&self.console, &line)
    }

    fn increment(&self) -> u32 {
        self.post("/durable/ann", "").parse().unwrap()
    }

    #[track_caller]
    fn act(&self, node: &str, action: &str) {
        let (status, why) = self.ask(&format!("POST /nodes/{node}/{action}"));
        assert_eq!(status, 204, "{why}{}", self.process.describe());
    }

    fn read(&self, path: &str) -> Value {
        let (_, body) = until(
            || self.ask(&format!("GET {path}")),
            |(status, _)| *status != 503,
        );
        serde_json::from_str(&body).expect(&body)
    }
}
