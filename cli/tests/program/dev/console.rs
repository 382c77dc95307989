//! The console: its page in a real browser, the limits of its API, and who may use it.

use std::os::unix::fs::MetadataExt;
use std::process::Command;

use funk_harness::browser::{Page, browser, line_with, word_with};
use funk_harness::http::send_raw;
use funk_harness::process::{PATIENCE, Process, funk};
use serde_json::{Value, json};

use super::{Dev, Project, SERVER, ask, exits, host, request};
use crate::common::{heavy, until};

const HANDLERS: [&str; 4] = ["--timer", "/timer", "--inbox", "/inbox"];
const MARKUP: &str = "<img src=x onerror=alert(1)>";

fn change(method: &str, path: &str, text: &str) -> Value {
    json!({"method": method, "path": path, "text": text})
}

fn store(dev: &Dev, key: &str, changes: &[Value]) {
    dev.post(&format!("/batch/{key}"), &json!(changes).to_string());
}

/// Clicks the first button or link in `parent` that has this label.
async fn press(page: &mut Page, parent: &str, label: &str) {
    let controls = format!("[...document.querySelectorAll('{parent} :is(button, a)')]");
    page.until(&format!(
        "{controls}.some((control) => control.textContent === '{label}' && !control.click())"
    ))
    .await;
}

async fn shows(page: &mut Page, selector: &str, text: &str) {
    let all = format!("[...document.querySelectorAll('{selector}')]");
    page.until(&format!(
        "{all}.some((element) => element.textContent.includes('{text}'))"
    ))
    .await;
}

/// Opens the page, and on it the entity with this key.
async fn open_entity(browser: &str, dev: &Dev, key: &str) -> Page {
    let url = format!("http://{}/{}", dev.console, dev.token);
    let mut page = Page::open(word_with(browser, "ws://"), &url).await;
    press(&mut page, "nav", "Entities").await;
    press(&mut page, "#results", key).await;
    page
}

#[test]
fn the_page_shows_state_as_text_and_its_buttons_work() {
    let _alone = heavy();
    let (Some(project), Some((_browser, at))) = (Project::new("dev-page"), browser()) else {
        return;
    };
    let dev = project.start(&HANDLERS, SERVER);
    let changes = [
        change("PUT", "", &format!("value {MARKUP}")),
        change("PUT", "/maps/items/%3Cb%3Eapples", &format!("row {MARKUP}")),
        json!({"method": "PUT", "path": "/maps/items/pears", "base64": "/wA="}),
        change("POST", "/logs/events", &format!("entry {MARKUP}")),
        change("PUT", "/timers/remind?after=3600", ""),
        change("PUT", "/timers/poll?every=3600", ""),
        change("PUT", "/timers/report?cron=@yearly&zone=Asia/Tokyo", ""),
        change("POST", "/send?key=%3Cb%3Eann", &format!("blocked {MARKUP}")),
        change(
            "POST",
            "/send?key=%3Cb%3Eann&after=3600",
            &format!("delayed {MARKUP}"),
        ),
    ];
    store(&dev, "%3Cb%3Eann", &changes);
    for total in ["9007199254740992", "9007199254740993"] {
        let value = format!(r#"{{"name": "{MARKUP}", "cart": {{"total": {total}}}}}"#);
        store(&dev, "%3Cb%3Eann", &[change("PUT", "", &value)]);
    }
    tokio::runtime::Runtime::new().unwrap().block_on(async {
        let page = &mut open_entity(&at, &dev, "<b>ann").await;
        for part in ["row", "entry", "blocked", "delayed"] {
            shows(page, "section:not(#history)", &format!("{part} {MARKUP}")).await;
        }
        for text in [
            "9007199254740993",
            "<b>apples",
            "/wA=",
            "remind",
            "every 1 h",
            "@yearly in Asia/Tokyo",
            "The first message has failed",
        ] {
            shows(page, "section:not(#history)", text).await;
        }
        shows(page, "#history del", &format!("value {MARKUP}")).await;
        shows(page, "#history del", "cart.total: 9007199254740992").await;
        shows(page, "#history ins", "cart.total: 9007199254740993").await;
        assert_eq!(
            page.evaluate("document.querySelectorAll('img, b').length")
                .await,
            Ok(0.into())
        );
        page.look(380, 1200, "dark").await;
        page.until("document.documentElement.scrollWidth <= innerWidth")
            .await;
        page.picture("dev-narrow").await;
        page.look(1280, 960, "light").await;
        press(page, "nav", "Overview").await;
        for (button, state) in [
            ("Pause", "paused"),
            ("Resume", "running"),
            ("Kill", "killed"),
            ("Restart", "running"),
        ] {
            press(page, "[data-key=n2]", &format!("{button}…")).await;
            press(page, "dialog[open]", button).await;
            shows(page, "[data-key=n2] .badge", state).await;
            page.picture(&format!("dev-{state}")).await;
        }
        shows(page, "#faults", "kill n2").await;
        // A read during an election may get 503.
        page.errors
            .retain(|error| !error.to_string().contains("status of 503"));
        assert!(page.errors.is_empty(), "{:#?}", page.errors);
    });
}

#[test]
#[ignore = "a drill on the wall clock: .ci/run drills"]
fn the_page_shows_where_the_steps_of_a_job_are_and_discards_it() {
    let _alone = heavy();
    let (Some(project), Some((_browser, at))) = (Project::new("dev-job"), browser()) else {
        return;
    };
    let dev = project.start(&["--job", "/missing", "--nodes", "1"], SERVER);
    let changes = [
        change("PUT", "", "order"),
        change("PUT", "/jobs/fulfil?backoff=3600", ""),
        change("PUT", "/jobs/fulfil/signals/payment", "paid"),
    ];
    store(&dev, "ann", &changes);
    tokio::runtime::Runtime::new().unwrap().block_on(async {
        let page = &mut open_entity(&at, &dev, "ann").await;
        shows(page, ".timeline", "has failed 1 time; its next attempt").await;
        shows(page, ".timeline", "Signal payment has arrived").await;
        press(page, "#jobs", "Discard…").await;
        press(page, "dialog[open]", "Discard the job").await;
        shows(page, "#jobs h3", "Unread signals").await;
        // Without any node, the page still offers to restart one.
        dev.act("n1", "kill");
        shows(page, "#banner", "The cluster is unreachable").await;
        press(page, "[data-key=n1]", "Restart…").await;
        press(page, "dialog[open]", "Restart").await;
        shows(page, ".timeline", "Signal payment has arrived").await;
    });
}

#[test]
#[ignore = "a drill on the wall clock: .ci/run drills"]
fn the_pages_show_failures_and_terms_but_no_internal_lines() {
    let _alone = heavy();
    let (Some(project), Some((_browser, at))) = (Project::new("dev-failures"), browser()) else {
        return;
    };
    let dev = project.start(
        &["--route", "/batch/{key} kind=order", "--nodes", "1"],
        SERVER,
    );
    let changes = json!([
        change("PUT", "", "funk:v2\n[7]"),
        change(
            "PUT",
            "/indexes/state?version=1",
            "unpaid%00c045000000000000%00\n"
        ),
        change("PUT", "/timers/remind?after=0", ""),
        change("POST", "/send?kind=order&key=ann&after=3600", "later"),
    ]);
    let headers = format!("host: localhost\r\ntraceparent: 00-{:032}-{:016}-01", 1, 1);
    let status = dev.read("/status");
    assert_eq!(
        request(
            &host(&status["url"]),
            "POST /batch/ann",
            &headers,
            &changes.to_string()
        )
        .0,
        200
    );
    assert!(
        dev.read("/entity?kind=order&key=ann")
            .to_string()
            .contains("funk:trace")
    );
    tokio::runtime::Runtime::new().unwrap().block_on(async {
        let page = &mut open_entity(&at, &dev, "ann").await;
        for text in [
            "[7]version 2",
            "[unpaid, 42 (",
            "later",
            "Has failed",
            "500 ",
        ] {
            shows(page, "main", text).await;
        }
        page.until("!/funk[:.](v2|trace)/.test(document.querySelector('main').textContent)")
            .await;
        press(page, "nav", "Overview").await;
        shows(page, ".problem", "Timers fail").await;
        page.picture("dev-failures").await;
        press(page, ".problem", "Timers fail").await;
        shows(page, "main td", "remind").await;
        let page = &mut Page::open(
            word_with(&at, "ws://"),
            status["nodes"][0]["console"].as_str().unwrap(),
        )
        .await;
        shows(page, "#summary", "n1 warns").await;
        page.picture("warnings").await;
    });
}

#[test]
fn the_view_of_a_large_entity_is_bounded() {
    let Some(project) = Project::new("dev-large") else {
        return;
    };
    let dev = project.start(&[&HANDLERS[..], &["--nodes", "1"]].concat(), SERVER);
    let mut changes = vec![change("PUT", "", &"€".repeat(50_000))];
    for number in 0..200 {
        changes.push(change(
            "PUT",
            &format!("/maps/items/{number:03}"),
            &"€".repeat(400),
        ));
        changes.push(change("POST", "/logs/events", "entry"));
    }
    store(&dev, "large", &changes);
    let view = dev.read("/entity?key=large");
    assert!(view.to_string().len() < 128 << 10);
    assert!(view["truncated"] == true && view["maps"]["items"] == 200);
    let [map, log] = [0, 1].map(|at| view["parts"][at]["rows"].as_array().unwrap());
    assert_eq!((map.len(), log.len()), (50, 50));
    assert!(map[0]["key"] == "000" && map[0]["truncated"] == true);
    assert_eq!(log[49]["index"], 199);
    let history = dev.read("/history?key=large");
    assert!(history["changes"].as_array().unwrap().len() == 100 && history["skipped"] == true);

    store(
        &dev,
        "large",
        &vec![change("POST", "/send?key=receiver", "message"); 60],
    );
    until(
        || dev.read("/entity?key=receiver"),
        |view| view["messages"].as_array().unwrap().len() == 50,
    );
    assert_eq!(dev.read("/entity?key=receive")["messages"], json!([]));
    assert_eq!(dev.ask("GET /entity").0, 400);

    let delayed = change("POST", "/send?kind=cart&key=large&after=3600", "message");
    store(&dev, "large", &[delayed]);
    let cart = dev.read("/entity?kind=cart&key=large");
    assert!(cart["kind"] == "cart" && cart["messages"][0]["text"] == "message");
    assert_eq!(cart["parts"], json!([]));
    assert_eq!(dev.read("/keys")["kinds"], json!(["proxy"]));
}

#[test]
fn neither_other_users_and_pages_nor_the_console_of_a_proxy_reach_the_state() {
    let Some(project) = Project::new("dev-private") else {
        return;
    };
    let dev = project.start(&["--nodes", "1"], SERVER);
    store(&dev, "secret-key", &[change("PUT", "", "secret-value")]);
    assert_eq!(dev.read("/entity?key=secret-key")["text"], "secret-value");
    let production = host(&dev.read("/status")["nodes"][0]["console"]);
    for line in [
        "GET /entity?key=secret-key",
        "GET /history?key=secret-key",
        "GET /keys",
        "POST /job/cancel?key=secret-key&job=a",
        "GET /api/keys",
        "POST /nodes/n1/kill",
    ] {
        for (headers, status) in [
            ("host: other.example", 421),
            ("host: localhost\r\norigin: http://other.example", 403),
            ("host: localhost:1\r\norigin: http://localhost:2", 403),
            ("host: localhost\r\norigin: null", 403),
        ] {
            assert_eq!(
                request(&dev.console, line, headers, "").0,
                status,
                "{line} {headers}"
            );
        }
        let (status, why) = ask(&dev.console, line);
        assert!(
            status == 401 && why.contains("$FUNK_CONSOLE"),
            "{line} {why}"
        );
        let guess = line.replacen(" /", &format!(" /{}/", "0".repeat(32)), 1);
        assert_eq!(ask(&dev.console, &guess).0, 404, "{line}");
        assert_eq!(ask(&production, line).0, 404);
        assert_eq!(ask(&production, &line.replace(" /", " /console/")).0, 404);
    }
    assert_eq!(dev.ask("GET /nodes/n1/kill").0, 405);
    let file = project.path(".funk-dev/console");
    let url = std::fs::read_to_string(&file).unwrap();
    assert_eq!(url, format!("http://{}/{}\n", dev.console, dev.token));
    assert_eq!(std::fs::metadata(file).unwrap().mode() & 0o077, 0);
    check_guards_of_state_console(&project, &dev);
    assert_eq!(dev.read("/status")["faults"], 0);

    let live = send_raw(
        &production,
        "GET /console/live HTTP/1.0\r\nhost: localhost\r\n\r\n",
    );
    assert!(!line_with(live, "\"entities\"").unwrap().contains("secret"));
    let top = || ask(&production, "GET /console/top").1;
    assert!(!until(top, |top| top.contains("\"keys\":[{")).contains("secret"));
    for path in ["/console", "/status", "/metrics"] {
        let (status, body) = ask(&production, &format!("GET {path}"));
        assert!(status == 200 && !body.contains("secret"), "{body}");
    }
}

/// `funk state console` for the nodes of `dev`, which has the key `secret-key`.
fn check_guards_of_state_console(project: &Project, dev: &Dev) {
    let status = dev.read("/status");
    let [cluster, node] = [&status["cluster"], &status["nodes"][0]["connect"]];
    let start = |name: &str, flags: &[&str]| {
        let mut command = Command::new(funk());
        command.args(["state", "console", "--cluster", cluster.as_str().unwrap()]);
        command.args(["--connect", node.as_str().unwrap()]);
        command.args(flags);
        Process::spawn(command, &project.0, name)
    };
    let open = start("open", &["--http", "0.0.0.0:0"]);
    exits(open, 2, &["not a loopback address"]);

    for (flags, repaired) in [(&[][..], 403), (&["--allow-changes"], 409)] {
        let console = start("console", &[&["--http", "0"], flags].concat());
        let url = console.stdout.wait(0, PATIENCE, |line| {
            Some(line.split_once("http://")?.1.to_owned())
        });
        let url = url.unwrap_or_else(|| panic!("{}", console.describe()));
        let (address, token) = url.split_once("/#token=").unwrap();
        let send = |line: &str, token: &str, headers: &str| {
            let headers = format!("authorization: Bearer {token}\r\n{headers}");
            let send = || request(address, line, &headers, "");
            until(send, |(status, _)| *status != 503)
        };
        let (read, own) = (
            "GET /api/entity?kind=proxy&key=secret-key",
            "host: localhost",
        );
        assert!(send(read, token, own).1.contains("secret-value"));
        for wrong in ["", &token[..31], &"0".repeat(32)] {
            assert_eq!(send(read, wrong, own).0, 401, "{wrong}");
        }
        assert_eq!(ask(address, read).0, 401);
        for foreign in ["host: other.example", "host: 192.0.2.1"] {
            assert_eq!(send(read, token, foreign).0, 421, "{foreign}");
        }
        let foreign = "host: localhost\r\norigin: http://other.example";
        assert_eq!(send(read, token, foreign).0, 403);
        // With the flag, it finds that there is no such job.
        let repair = "POST /api/repair?kind=proxy&key=secret-key&action=job&repair=%22cancel%22&job=none&revision=0";
        assert_eq!(send(repair, token, own).0, repaired);
    }
}
