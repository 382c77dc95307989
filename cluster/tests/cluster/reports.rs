//! What a simulation tells its user: summaries, reports and the page of a timeline.

use std::time::Duration;

use axum::Router;
use axum::routing::get;
use funk_cluster::sim::{Check, Report, SimCluster, SimulationConfig};
use funk_cluster::{App, Entities, EntityClient, Kind, key, sometimes};
use funk_harness::browser::{Page, browser, word_with};

use crate::aimed_faults::{Runs, chain, under};
use crate::verdicts::{Note, assert_has, calm, post_once};

const MARKUP: &str = "\"></select><img src=x onerror=alert(1)>&lt;";

fn double_charge() -> Box<Report> {
    let check = under("kill at after-action step k/pay/charge #1 for 600ms");
    let outcome = check.run(Runs::default, chain, async |cluster, runs| {
        post_once(cluster, runs).await;
        cluster.settle().await;
        let charges = runs
            .lock()
            .unwrap()
            .iter()
            .filter(|run| **run == "step")
            .count();
        cluster.client().ask(MARKUP, Note).await.unwrap().unwrap();
        assert_eq!(charges, 1, "charges of ann");
    });
    outcome.unwrap_err()
}

#[test]
fn a_report_tells_the_story_of_the_key_that_the_failure_names() {
    let report = double_charge().to_string();
    let mut rest = &*report;
    for expected in [
        "\"ann\": message Note writes no state, job pay",
        "\"ann\": step pay/charge begins\n",
        "FAULT kill at after-action step k/pay/charge #1 for 600ms, on n",
        "\"ann\": job pay begins, attempt 2",
        "\"ann\": step pay/charge is committed",
    ] {
        (_, rest) = rest
            .split_once(expected)
            .unwrap_or_else(|| panic!("no {expected:?} in turn in:\n{report}"));
    }
    assert!(
        !report.contains("call Note") && report.lines().count() < 50,
        "{report}"
    );
}

#[tokio::test]
async fn the_page_has_a_lane_for_each_node_and_filters_by_key() {
    let Some((_running, browser)) = browser() else {
        return;
    };
    let path = double_charge().timeline.unwrap().with_extension("html");
    let mut page = Page::open(
        word_with(&browser, "ws://"),
        &format!("file://{}", path.display()),
    )
    .await;
    let shows =
        |text: &str| format!("document.querySelector('tbody').innerText.includes({text:?})");
    page.until(&format!(
        "{} && !{} && !document.images.length",
        shows(MARKUP),
        shows("leader is now")
    ))
    .await;
    page.until(
        "document.querySelector('thead').innerText.trim() == 'seconds\\tclient\\tn1\\tn2\\tn3'",
    )
    .await;
    let hit_lane = "document.querySelector('tr').cells[document.querySelector('.Hit div').parentNode.cellIndex].innerText";
    page.until(&format!(
        "document.querySelector('.Fault').innerText.trim().endsWith('on ' + {hit_lane})"
    ))
    .await;

    page.evaluate("key.value = 'ann'; key.dispatchEvent(new Event('change', { bubbles: true }))")
        .await
        .unwrap();
    page.until(&format!(
        "!{} && {} && {}",
        shows(MARKUP),
        shows("pay/charge begins"),
        shows("FAULT kill")
    ))
    .await;
    page.look(1_200, 900, "light").await;
    page.picture("timeline").await;
    page.evaluate("cluster.click()").await.unwrap();
    page.until(&shows("leader is now")).await;
    assert!(page.errors.is_empty(), "{:?}", page.errors);
}

#[test]
fn a_test_with_its_own_random_faults_gets_a_timeline() {
    let test = std::thread::Builder::new().name(format!("own-faults-{}", std::process::id()));
    let ended = test.spawn(|| {
        let mut sim = SimCluster::new(&SimulationConfig::new(3), |node, _| {
            let kind = Kind::<u64>::new("k").on(async |_, Note| Err("the bank says no".to_owned()));
            Entities::builder().kind(kind).build().install(
                node.bootstrap_expect(1)
                    .shards(2)
                    .storage(funk::Storage::dir("data")),
            )
        });
        let (node, second) = (sim.start_many(1).remove(0), Duration::from_secs(1));
        assert!(sim.run_until_operational(10 * second).unwrap());
        sim.random_faults(3, Duration::ZERO);
        let reply = sim.ask(&node, second, async |node| {
            EntityClient::from(node).ask("ann", Note).await
        });
        reply.unwrap().unwrap().unwrap().unwrap();
    });
    ended.unwrap().join().unwrap_err();
    let path = format!(
        "{}/../funk-sim/own-faults-{}-seed-3.log",
        env!("CARGO_TARGET_TMPDIR"),
        std::process::id()
    );
    let timeline = std::fs::read_to_string(path).unwrap();
    assert_has(&timeline, "FAULTS END");
    assert_has(&timeline, "\"ann\": call Note fails: the bank says no");
}

#[test]
fn a_spent_budget_runs_one_seed_and_names_what_never_ran() {
    let app = |_: &()| {
        let routes = ["/a/{key}", "/a/all", "/b/{*rest}"]
            .iter()
            .fold(Router::new(), |routes, path| {
                routes.route(path, get(async || ()))
            });
        let kind = Kind::<u64>::new("k")
            .on(async |_, Note| Ok(()))
            .on_timer(async |_, _| Ok(()))
            .job("pay", async |_| Ok(()));
        App::new(key::path_segment(1), routes).kind(kind)
    };
    let check = Check::with_budget(Duration::ZERO).fault_duration(Duration::ZERO);
    let outcome = check.run(
        || (),
        app,
        async |cluster, _| {
            cluster.http().get("/a/all").await;
            cluster.http().get("/b/c/d").await;
            cluster.client().ask("ann", Note).await.unwrap().unwrap();
        },
    );
    let summary = outcome.unwrap();
    assert_eq!(summary.seeds, 0..1);
    assert_eq!(
        summary.never_ran(),
        ["route /a/{key}", "timer k/*", "job k/pay"]
    );
    assert_has(
        &summary.to_string(),
        "route GET /b/{*rest}       1  no fault",
    );
}

#[test]
fn what_should_happen_sometimes_must_happen_once() {
    let outcome = calm().run(Runs::default, chain, async |_, _| {
        [false, true, false]
            .into_iter()
            .for_each(|it| sometimes("sold out", it));
        sometimes("refunded", false);
    });
    assert_has(
        &outcome.unwrap_err().failure.reason,
        "[\"refunded\"] should happen",
    );
}
