//! The commands of `docs/operating/repairs.md`.

use serde_json::json;

use super::puppet::{Puppet, send};
use crate::common::{Ran, Scratch, free, until};

struct Site {
    proxy: Puppet,
    web: String,
    scratch: Scratch,
}

impl Site {
    fn new(name: &str, arguments: &str) -> Self {
        let scratch = Scratch::new(name);
        let [web] = free();
        let arguments = format!(
            "--state log --inbox /inbox --job /job --node-http {web} --node-http-host test {arguments}"
        );
        let proxy = Puppet::alone(&scratch, &arguments);
        proxy.store("ann", "100");
        Self {
            proxy,
            web,
            scratch,
        }
    }

    fn state(&self, arguments: &str) -> Ran {
        let arguments = format!("state {arguments} --connect {}", self.proxy.node.addr);
        self.scratch.funk(&Vec::from_iter(arguments.split(' ')))
    }

    fn import(&self, lines: &str) -> Ran {
        let file = self.scratch.join("lines");
        std::fs::write(&file, lines).unwrap();
        self.state(&format!("import {file} --json"))
    }

    /// Returns the status of a request that makes these changes.
    fn change(&self, key: &str, changes: &[(&str, &str, &str)]) -> u16 {
        let (mut client, mut handler) = self.proxy.call(&format!("POST /c/{key}"), "");
        for (method, path, body) in changes {
            handler.begin(method, path, body.as_bytes()).read();
        }
        handler.respond(200, "");
        client.read().status()
    }

    fn get(&self, path: &str) -> String {
        let request = format!("GET {path}");
        send(&self.web, &request, "", b"").read().text()
    }
}

#[test]
fn each_kind_of_background_work_has_a_command_alerts_and_a_panel() {
    let site = Site::new("state-background", "");
    let manual = |file: &str| {
        let folder = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/operating");
        std::fs::read_to_string(format!("{folder}/{file}")).unwrap()
    };
    let metrics = site.get("/metrics");
    let gauges = metrics.lines();
    let gauges = gauges.filter(|line| line.starts_with("funk_entities_backlog{"));
    let kinds = gauges.filter_map(|line| line.split("work=\"").nth(1)?.split('"').next());
    let kinds = Vec::from_iter(kinds);
    assert!(kinds.contains(&"jobs"), "{metrics}");
    for work in kinds {
        assert_eq!(site.state(work).succeeds(), "");
        for file in [
            "monitoring/alerts.yaml",
            "monitoring/alerts.test.yaml",
            "health.md",
            "repairs.md",
        ] {
            for condition in [format!("{work}-failing"), format!("{work}-late")] {
                assert!(manual(file).contains(&condition), "{file}: {condition}");
            }
        }
    }
    for gauge in ["backlog", "backlog_age_seconds"] {
        let query = format!("by (work) (funk_entities_{gauge}{{");
        assert!(manual("monitoring/grafana.json").contains(&query));
    }
}

#[test]
fn a_kind_needs_a_route_or_an_entity() {
    let folder = Scratch::new("state-kinds-routes");
    let routes = folder.join("routes");
    std::fs::write(&routes, "/carts/{key} kind=cart").unwrap();
    let site = Site::new("state-kinds-known", &format!("--routes-file {routes}"));
    site.import(r#"{"kind":"note","key":"a","text":"1"}"#)
        .fails(1, &["line 1", "no kind \"note\"", "--allow-unknown"]);
    let file = site.scratch.join("lines");
    site.state(&format!("import {file} --allow-unknown"))
        .succeeds();
    std::fs::write(&file, r#"{"kind":"notes","key":"a"}"#).unwrap();
    site.state(&format!("import {file} --allow-delete"))
        .fails(1, &["no kind \"notes\""]);
    for command in [
        "list KIND",
        "export KIND",
        "find KIND",
        "get KIND a",
        "jobs KIND a",
        "jobs --kind KIND",
        "messages KIND a",
        "messages KIND a --rejected",
    ] {
        site.state(&command.replace("KIND", "notes"))
            .fails(1, &["no kind \"notes\"", "cart"]);
        site.state(&command.replace("KIND", "note")).succeeds();
    }
    for repair in [
        "retry notes a",
        "discard notes a --all",
        "drop-index notes a",
        "changes --kind notes",
    ] {
        site.state(repair).fails(1, &["no kind \"notes\""]);
    }
    site.state("find note unknown")
        .fails(1, &["no index \"unknown\""]);
    let addr = site.proxy.node.addr.to_string();
    for command in [
        "state compact --forget n9",
        "ctl endpoints n9",
        "ctl shards --node n9",
        "ctl plan --without n9",
        "ctl history --shard 99999",
    ] {
        let words = Vec::from_iter(command.split(' '));
        let ran = site
            .scratch
            .funk(&[&words[..], &["--connect", &addr]].concat());
        ran.fails(1, &[words[words.len() - 1]]);
    }
    assert_eq!(site.state("export cart").succeeds(), "");
    assert!(!site.state("indexes").succeeds().contains("notes"));
}

#[test]
fn a_store_that_delayed_messages_have_filled_is_emptied() {
    let site = Site::new("state-full", "--state-limit 1");
    let text = "x".repeat(300_000);
    let send = [("POST", "/send?key=bob&after=2592000", &text[..])];
    assert_eq!([(); 4].map(|()| site.change("ann", &send)), [200; 4]);
    assert_ne!(site.change("cid", &[("PUT", "", "1")]), 200);
    let usage = site.state("usage --top 1 --json").json().remove(0);
    assert_eq!(usage["largest"].as_array().unwrap().len(), 1);
    assert_eq!(usage["largest"][0]["key"], "bob");
    assert!(usage["kinds"]["proxy"]["message_bytes"].as_u64() > Some(1_200_000));
    assert!(site.state("usage").succeeds().contains("proxy bob\n"));
    assert_eq!(
        site.state("messages --waiting").succeeds(),
        "proxy bob has 4 waiting messages, 4 of them delayed\n"
    );
    assert_eq!(site.state("messages proxy bob").json().len(), 4);
    site.state("discard proxy bob").fails(2, &["POSITION"]);
    assert_eq!(
        site.state("discard proxy bob --all").succeeds(),
        "4 messages were discarded\n"
    );
    site.state("discard proxy bob --all")
        .fails(1, &["no message"]);
    site.proxy.store("cid", "1");
}

#[test]
fn a_repair_of_one_line_keeps_its_messages_and_the_jobs_of_other_keys() {
    let site = Site::new("state-repair", "");
    let changes = [
        ("POST", "/send?key=ann&after=2592000", "later"),
        ("PUT", "/jobs/encode", ""),
    ];
    assert_eq!(site.change("video", &changes), 200);
    let mut job = site.proxy.next("POST /job");
    let mut line = site.state("get proxy ann").json().remove(0);
    assert_eq!(line["messages"], 1);
    line["expires"] = 2_000_000_000.into();
    site.import(&line.to_string())
        .fails(1, &["line 1", "seconds", "Nothing was imported"]);
    (line["expires"], line["text"]) = (json!(null), "200".into());
    assert_eq!(
        site.import(&line.to_string()).json()[0]["discarded_messages"],
        0
    );
    site.proxy.value("ann").is(200, "200");
    let lines = site.state("get proxy ann --rows").succeeds().to_owned();
    let summary = site
        .import(&lines.replace("later", "edited"))
        .json()
        .remove(0);
    assert_eq!(
        [&summary["messages"], &summary["discarded_messages"]],
        [1, 1]
    );
    job.put("encoded").is(204, "");
    job.respond(200, "");
    until(
        || site.state("jobs").succeeds().to_owned(),
        String::is_empty,
    );
    site.proxy.value("video").is(200, "encoded");
}

#[test]
fn o8a_an_import_refuses_a_key_that_has_changed_since_its_get() {
    let site = Site::new("state-revision", "");
    let key = "-a'b";
    site.proxy.store(key, "1");
    let addr = site.proxy.node.addr.to_string();
    let get = ["state", "get", "--connect", &addr, "--", "proxy", key];
    let line = site.scratch.funk(&get).succeeds().to_owned();
    site.proxy.store(key, "2");
    let hint = format!("`funk --encoded state get --connect {addr} -- proxy -a%27b`");
    let encoded = [
        "--encoded",
        "state",
        "get",
        "--connect",
        &addr,
        "--",
        "proxy",
        "-a%27b",
    ];
    assert!(site.scratch.funk(&encoded).succeeds().contains(key));
    site.import(&line)
        .fails(1, &["line 1", "has changed", &hint, "--force"]);
    site.import(&line.repeat(2))
        .fails(1, &["line 2", "earlier line"]);
    site.proxy.value(key).is(200, "2");
    let file = site.scratch.join("lines");
    site.state(&format!("import {file} --force")).succeeds();
    site.proxy.value(key).is(200, "1");
}

#[test]
fn w14_failed_jobs_are_listed_resumed_and_discarded_by_filters() {
    let site = Site::new("state-failed-jobs", "");
    for (key, job, error) in [
        ("a", "ship", "down"),
        ("b", "ship", "lost"),
        ("c", "mail", "down"),
    ] {
        let start = format!("/jobs/{job}?attempts=1");
        assert_eq!(site.change(key, &[("PUT", &start, "")]), 200);
        site.proxy.next("POST /job").peer.write(&format!(
            "HTTP/1.1 500 X\r\ncontent-type: text/plain\r\nConnection: close\r\nContent-Length: 4\r\n\r\n{error}"
        ));
        let mut handler = site.proxy.next("POST /job");
        handler.state("PUT", "/keep?exhausted=true").is(204, "");
        handler.respond(200, "");
    }
    let keys = |filter: &str| {
        let lines = site.state(&format!("jobs --json {filter}")).json();
        String::from_iter(lines.iter().map(|line| line["key"].as_str().unwrap()))
    };
    until(|| keys("--failed"), |keys| keys == "cab");
    assert_eq!(keys("--job ship"), "ab");
    assert_eq!(keys("--failed --error down"), "ca");
    assert_eq!(keys("--state waiting"), "");
    assert_eq!(keys("--state waiting --job ship"), "");
    for mistyped in [
        "jobs",
        "jobs proxy a",
        "retry --failed",
        "cancel --failed --discard",
    ] {
        site.state(&format!("{mistyped} --job shpi"))
            .fails(1, &["no job has the name", "--allow-unknown"]);
    }
    let line = site.state("jobs proxy b").succeeds().to_owned();
    assert!(
        line.contains("can be resumed") && line.contains("lost"),
        "{line}"
    );
    until(
        || site.get("/metrics"),
        |metrics| metrics.contains(r#"condition="jobs-failed"} 1"#),
    );

    site.state("retry --failed --dry-run").succeeds();
    site.state("cancel --failed").fails(2, &["--discard"]);
    site.state("cancel proxy c --job mail --compensate")
        .fails(1, &["--discard"]);
    site.state("cancel --failed --job mail --discard")
        .succeeds();
    assert_eq!(keys("--failed"), "ab");
    site.state("retry --failed --error down --rate 10")
        .succeeds();
    let resumed = site.proxy.next("POST /job");
    assert_eq!(resumed.request.header("funk-failure"), None);
    assert_eq!([keys("--failed"), keys("--state running")], ["b", "a"]);
}

#[test]
fn w14_a_second_start_and_a_plain_cancel_compensate_and_only_a_discard_does_not() {
    let site = Site::new("state-compensated-jobs", "");
    let start = |path| assert_eq!(site.change("a", &[("PUT", path, "")]), 200);
    let reserve = || {
        let job = site.proxy.next("POST /job");
        assert_eq!(job.request.header("funk-failure"), None);
        job.state("PUT", "/steps/reserve").is(204, "");
        job
    };
    let compensation = |reason| {
        let handler = site.proxy.next("POST /job");
        let failure = handler.request.header("funk-failure");
        assert!(
            failure.is_some_and(|text| text.contains(reason)),
            "{failure:?}"
        );
        handler
    };
    start("/jobs/book");
    let _replaced = reserve();
    // A program that does not ask for compensation may not know `funk-failure`.
    start("/jobs/book");
    let _compensated = reserve();
    start("/jobs/book?compensate=true");
    compensation("replaced").respond(200, "");
    let _cancelled = reserve();
    assert_eq!(
        site.change("a", &[("PUT", "/jobs/book/signals/paid", "1")]),
        200
    );

    site.state("cancel proxy a --job book").succeeds();
    let _discarded = compensation("operator");
    site.state("cancel --state compensating")
        .fails(2, &["--discard"]);
    site.state("cancel --state compensating --discard")
        .succeeds();
    site.state("cancel --state unread").fails(2, &["--discard"]);
    let discarded = site.state("cancel --state unread --discard");
    assert_eq!(discarded.succeeds(), "discarded 1 job\n");
    assert_eq!(site.state("jobs").succeeds(), "");
}
