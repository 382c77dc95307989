//! The console in a real browser. Without Chromium the test says that it is skipped.
//!
//! With `FUNK_SCREENSHOTS=DIR` it leaves pictures of each state there.

use std::io::{BufRead, BufReader};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use funk_harness::browser::{Page, browser, line_with, word_with};
use funk_harness::http::send_raw;
use funk_harness::ports::FixedPorts;
use funk_harness::process::Running;
use funk_harness::settings::seed;
use serde_json::Value;

use crate::common::{Scratch, heavy};

const PATIENCE: Duration = Duration::from_secs(60);
/// On a busy machine, a warning about leases may follow.
const ALL_SERVED: &str =
    "document.querySelector('#summary').textContent.startsWith('All shards are served.')";

async fn press(page: &mut Page, node: &str, button: &str) {
    let press = format!(
        "(() => {{ const card = [...document.querySelectorAll('.node')].find((card) => card.querySelector('.name').textContent === '{node}'); \
             const button = [...card.querySelectorAll('.acts button')].find((button) => button.textContent === '{button}'); \
             if (button) button.click(); return !!button; }})()"
    );
    page.until(&press).await;
}

fn card(node: &str, is: &str) -> String {
    format!(
        "[...document.querySelectorAll('.node')].some((card) => card.querySelector('.name').textContent === '{node}' && {is})"
    )
}

#[test]
fn an_open_page_goes_on_with_another_node_when_its_own_is_gone() {
    let _alone = heavy();
    let Some((_browser, at)) = browser() else {
        return;
    };
    let _ports = FixedPorts::Defaults.claim();
    let scratch = Scratch::new("console-goes-on");
    let start = |name: &str| {
        let mut node = scratch.node(&["--name", name, "--http", "0"]);
        let port = node.address("serves_health");
        (node, port)
    };
    let mut nodes = ["n1", "n2", "n3"].map(start);
    for (node, _) in &mut nodes {
        node.operational();
    }
    let [first, others @ ..] = nodes;
    let runtime = tokio::runtime::Runtime::new().unwrap();
    runtime.block_on(async {
        let mut page = Page::open(word_with(&at, "ws://"), &format!("http://{}/", first.1)).await;
        page.until("document.querySelectorAll('.node').length === 3")
            .await;
        // By gossip the page's node learns where it can go on.
        page.until("document.querySelectorAll('.node[data-console^=http]').length === 3")
            .await;
        drop(first);
        let there = others
            .each_ref()
            .map(|(_, at)| format!("location.host === '{at}'"));
        page.until(&there.join(" || ")).await;
        page.until("document.querySelectorAll('.node.gone').length === 1")
            .await;
    });
}

#[test]
#[ignore = "a drill on the wall clock: .ci/run drills"]
fn the_console_shows_a_killed_node_and_shards_on_their_way() {
    let _alone = heavy();
    let Some((_browser, at)) = browser() else {
        return;
    };
    let scratch = Scratch::new("console");
    let mut demo = Command::new(env!("CARGO_BIN_EXE_funk"));
    demo.args(["demo", "--console", "0", "--rate", "200"])
        .args(["--seed", &seed().to_string()])
        .env("XDG_DATA_HOME", scratch.path());
    let mut demo = Running(demo.stdout(Stdio::piped()).spawn().unwrap());
    let says =
        line_with(demo.0.stdout.take().unwrap(), "http://").expect("it says where the page is");
    let runtime = tokio::runtime::Runtime::new().unwrap();
    runtime.block_on(async {
        let mut page = Page::open(word_with(&at, "ws://"), word_with(&says, "http://")).await;
        page.look(1280, 800, "light").await;
        page.until("document.querySelectorAll('.node').length === 5")
            .await;
        page.until(ALL_SERVED)
            .await;
        page.until("parseFloat(document.querySelector('#served').textContent) > 0")
            .await;
        page.picture("console").await;

        press(&mut page, "n3", "kill").await;
        let took = page
            .until(&card("n3", "card.classList.contains('gone')"))
            .await;
        eprintln!("a killed node was shown as gone after {took:?}");
        page.until("+document.querySelector('#squares').dataset.flown > 0")
            .await;
        page.picture("hand-over").await;
        page.until(
            "document.querySelector('#history li span').textContent === 'n3 does not answer'",
        )
        .await;
        page.picture("dead").await;

        press(&mut page, "n3", "start").await;
        page.until(&card(
            "n3",
            "!card.classList.contains('gone') && /[1-9].* shards/.test(card.textContent)",
        ))
        .await;
        press(&mut page, "n1", "upgrade all").await;
        page.until("/during a rollout: . on v/.test(document.querySelector('#summary').textContent)")
            .await;
        page.until("/rollout: .*prepared in/.test(document.querySelector('#history').textContent)")
            .await;
        page.picture("rollout").await;
        page.until("[...document.querySelectorAll('.node')].every((card) => card.textContent.includes('v2'))")
            .await;
        page.until(ALL_SERVED)
            .await;
        press(&mut page, "n2", "drain").await;
        page.until(&card("n2", "card.textContent.includes('drained')"))
            .await;
        page.until(
            "(document.querySelector('.open').click(), !document.querySelector('#details').hidden)",
        )
        .await;
        for theme in ["light", "dark"] {
            page.look(380, 900, theme).await;
            page.until("document.documentElement.scrollWidth <= innerWidth")
                .await;
            page.picture(&format!("narrow-{theme}")).await;
        }
        page.look(1280, 800, "dark").await;
        // A card's count changes at once, but its squares take a second to arrive: a picture taken meanwhile seems to count them twice.
        page.until(&card("n2", "card.textContent.includes('0.0/s')"))
            .await;
        page.until("document.querySelector('#squares').dataset.flying === '0'")
            .await;
        page.picture("dark").await;
        // The figures come from a call, which may fail while nodes are killed. The page then says that they are out of date.
        page.errors.retain(|error| {
            let has = |field: &str, text| error["entry"][field].to_string().contains(text);
            !(has("url", "/console/top") && has("text", "status of 503"))
        });
        assert!(page.errors.is_empty(), "{:#?}", page.errors);
    });
}

/// `funk demo --console`, used without a browser.
struct Demo {
    _process: Running,
    host: String,
}

impl Demo {
    fn start(scratch: &Scratch, nodes: &str) -> Self {
        let mut command =
            scratch.command(&["demo", "--console", "0", "--rate", "200", "--nodes", nodes]);
        command.args(["--seed", &seed().to_string()]);
        let mut process = Running(command.stdout(Stdio::piped()).spawn().unwrap());
        let line = line_with(process.0.stdout.take().unwrap(), "http://").unwrap();
        let host = word_with(&line, "http://").split('/').nth(2).unwrap();
        Self {
            _process: process,
            host: host.to_owned(),
        }
    }

    fn request(&self, method: &str, path: &str) -> impl Iterator<Item = String> + use<> {
        let head = format!(
            "{method} /console/{path} HTTP/1.0\r\nhost: {}\r\nx-funk-console: 1\r\n\r\n",
            self.host
        );
        BufReader::new(send_raw(&self.host, &head))
            .lines()
            .map(Result::unwrap)
    }

    fn kill(&self, node: &str) {
        let status = self.request("POST", &format!("act/{node}/kill")).next();
        assert!(status.as_ref().unwrap().contains("204"), "{status:?}");
    }

    /// The updates that a page receives.
    fn views(&self) -> impl Iterator<Item = Value> + use<> {
        let begun = Instant::now();
        self.request("GET", "live").filter_map(move |line| {
            assert!(begun.elapsed() < PATIENCE, "{line}");
            Some(serde_json::from_str(line.strip_prefix("data: ")?).unwrap())
        })
    }
}

#[test]
#[ignore = "a drill on the wall clock: .ci/run drills"]
fn the_demo_makes_no_calls_before_its_cluster_has_formed() {
    let _alone = heavy();
    let scratch = Scratch::new("console-unformed");
    // The kills race with the formation, and almost always win.
    let unformed = (0..10).find_map(|_| {
        let demo = Demo::start(&scratch, "3");
        demo.kill("n2");
        demo.kill("n3");
        // Longer than the five seconds after which a call fails.
        let end = Instant::now() + Duration::from_secs(7);
        let view = demo.views().find(|_| Instant::now() > end).unwrap();
        (view["map"]["shards"] == 0).then_some(view)
    });
    let view = unformed.expect("the cluster always formed before the kills");
    assert_eq!(view["nodes"][0]["traffic"]["failed"], 0, "{view}");
}

#[test]
#[ignore = "a drill on the wall clock: .ci/run drills"]
fn the_counts_on_the_cards_agree_with_the_squares_during_a_failover() {
    let _alone = heavy();
    let scratch = Scratch::new("console-counts");
    let demo = Demo::start(&scratch, "5");
    let nodes = |view: &Value| view["nodes"].as_array().unwrap().clone();
    let owners = |view: &Value| {
        nodes(view)
            .iter()
            .filter(|node| node["shards"] != 0)
            .count()
    };
    let mut views = demo.views().inspect(|view| {
        for node in nodes(view) {
            let runs = view["map"]["runs"].as_array().unwrap().iter();
            let own = runs.filter(|run| run[0] == node["worker"]);
            let squares: u64 = own.map(|run| run[1].as_u64().unwrap()).sum();
            assert_eq!(node["shards"], squares, "{view}");
        }
    });
    let formed = views.find(|view| owners(view) == 5).unwrap();
    // Shortly before the next update, so that the map changes while that update waits for the dead node.
    std::thread::sleep(Duration::from_millis(400));
    demo.kill(if formed["leader"] == "n3" { "n4" } else { "n3" });
    views.find(|view| owners(view) < 5).unwrap();
}
