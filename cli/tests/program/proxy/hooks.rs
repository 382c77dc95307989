//! Only the proxy may tell the program which shards it has.

use funk_harness::fleet::Fleet;
use funk_harness::http::{get, send_raw};

use super::world::{GRPC, World, post};
use super::{Program, ask, message};
use crate::common::{Scratch, until};

#[test]
fn clients_do_not_reach_the_hooks() {
    let world = World::start::<1>("proxy-hooks");
    the_paths_are_refused_however_they_are_spelled(&world);
    no_connection_is_upgraded_to_http2(&world);
}

fn the_paths_are_refused_however_they_are_spelled(world: &World) {
    let http = &world.http[0];
    for request in [
        "POST /release",
        "POST /acquire",
        "PUT /acquire",
        "POST /release?x=1",
        "POST /release/",
        "POST //release",
        "POST /%72elease",
        "POST /%2572elease",
        "POST /%52ELEASE",
        "POST /release%2F",
        "POST /release%5C",
        "POST /release;v=1",
        "POST /release%0A",
        "POST /release%0D%0A",
        "POST /release%250A",
        "POST /release%00.png",
        "POST /%20release%09",
        "POST /release%E2%80%A8",
        "POST /release%85",
        "POST /release%3Fx",
        "POST /release%23",
        "POST http://shop.example/release",
        // These have a key.
        "POST /./release",
        "POST /carts%0A/release",
        "POST /carts/ann/../../release",
        "POST /carts/%2e%2e/release",
        "POST /carts/..;/release",
        "POST /release/a%2f..%2f../..",
        "POST //shop.example/release",
    ] {
        let (head, _) = ask(http, &format!("{request}\ninvented"));
        assert!(head.starts_with("HTTP/1.1 403"), "{request}: {head}");
        assert!(head.contains("funk-executed: no"), "{request}: {head}");
    }
    let response = world.ask(http, post("/release", GRPC, "invented"));
    assert_eq!(response.headers()["grpc-status"], "7");
    let heard = world.programs[0].heard("");
    assert!(!heard.concat().contains("invented"), "{heard:?}");

    for path in [
        "/carts/release",
        "/releases",
        "/release%20notes",
        "/carts%3F/release",
        "/release/notes",
        "/ready",
        "/",
        "/carts/ann/a/../b",
        "/%ff%2",
    ] {
        let (head, _) = ask(http, &format!("GET {path}"));
        assert!(head.starts_with("HTTP/1.1 200"), "{path}: {head}");
    }
}

/// On such a connection the proxy would not see which paths are asked for.
fn no_connection_is_upgraded_to_http2(world: &World) {
    for path in ["/without-key", "/carts/ann"] {
        for protocol in ["h2c", "other, H2C", "HTTP/2.0"] {
            let headers = format!("Host: shop\r\nConnection: upgrade\r\nUpgrade: {protocol}");
            let mut stream = send_raw(
                &world.http[0],
                &format!("GET {path} HTTP/1.1\r\n{headers}\r\n\r\n"),
            );
            let (head, _) = message(&mut stream).unwrap();
            assert!(
                head.starts_with("HTTP/1.1 200"),
                "{path} {protocol}: {head}"
            );
        }
    }
}

#[test]
#[ignore = "a drill on the wall clock: .ci/run drills"]
fn state_is_not_current_while_an_abandoned_import_could_overwrite_it() {
    for (name, is_current) in [("quick", true), ("slow", false)] {
        let scratch = Scratch::new(&format!("proxy-import-{name}"));
        let fleet = Fleet::new(&scratch, 2, None).growing().shards(2);
        let programs = ["old", name].map(Program::start);
        let start = |at: usize| {
            let (mut node, _) = scratch.proxy(&format!(
                "{} --upstream http://{} --key path:1 --acquire /acquire --export /export --import /import --prepare-timeout 1",
                fleet.flags(at),
                programs[at].addr
            ));
            node.event("shards_gained");
            node
        };
        let _nodes = [0, 1].map(start);
        assert_eq!(
            programs[1].heard("POST /import").len(),
            1 + usize::from(is_current)
        );
        let acquired = programs[1].heard("POST /acquire").concat();
        assert_eq!(acquired.contains("current"), is_current, "{acquired}");
    }
}

#[test]
fn m22_a_failing_import_stalls_the_rollout() {
    for (name, hook) in [
        ("fails funk-part: bulk", "prepare hook"),
        ("fails funk-part: whole", "import hook"),
    ] {
        let scratch = Scratch::new("proxy-rollout");
        let fleet = Fleet::new(&scratch, 2, None).growing().shards(2);
        let programs = ["old", name].map(Program::start);
        let [_old, (new, probes)] = [0, 1].map(|at| {
            let (mut node, _) = scratch.proxy(&format!(
                "{} --app-version {at} --node-http 127.0.0.1:0 --upstream http://{} --key path:1 \
                 --acquire /acquire --export /export --import /import",
                fleet.flags(at),
                programs[at].addr
            ));
            let probes = node.address("serves_health");
            node.event("shards_gained");
            (node, probes)
        });
        let settled = || {
            let response = get(&probes, "/settledz").unwrap();
            assert_eq!(response.status(), 503, "{name}: {}", response.head);
            response.text()
        };
        until(settled, |body| body.contains(hook));
        new.logs(&["with 500"]);
    }
}
