//! What clients see when the program fails.

use super::ask;
use super::world::{GRPC, World, post};
use crate::common::until;

#[test]
fn clients_are_told_how_the_program_has_failed() {
    let mut world = World::start::<1>("proxy-failures");
    a_small_idempotent_request_is_sent_again_when_its_connection_breaks(&world);
    for path in ["/carts/eve/breaks", "/breaks"] {
        assert_eq!(grpc_failure(&world, path), ["2", "maybe"]);
    }

    world.programs.clear();
    for path in ["/carts/ann", "/without-key"] {
        // The first may go out on a connection whose end the proxy has not seen yet.
        let is_refused = |said: &[String; 2]| {
            assert!(*said == ["14", "no"] || *said == ["2", "maybe"], "{said:?}");
            said[1] == "no"
        };
        until(|| grpc_failure(&world, path), is_refused);
    }
    requests_do_not_wait_for_a_program_that_has_gone(&world);
}

/// The status of a gRPC call that fails, and whether it may have been executed.
fn grpc_failure(world: &World, path: &str) -> [String; 2] {
    let response = world.ask(&world.http[0], post(path, GRPC, "apples"));
    assert_eq!(response.status(), 200, "{path}: {response:?}");
    let said = |name: &str| response.headers()[name].to_str().unwrap().to_owned();
    assert_eq!(said("content-type"), GRPC);
    [said("grpc-status"), said("funk-executed")]
}

fn a_small_idempotent_request_is_sent_again_when_its_connection_breaks(world: &World) {
    let http = &world.http[0];
    let (head, body) = ask(http, "PUT /carts/ann/breaks\napples");
    assert!(head.starts_with("HTTP/1.1 200"), "{head}");
    assert_eq!(body, "apples");

    let mut request = post("/carts/bob/breaks", "text/plain", "apples");
    request.headers_mut().insert("idempotency-key", 1.into());
    // Without state, nothing has recorded the key.
    assert_eq!(world.ask(http, request).status(), 502);
    assert_eq!(world.programs[0].heard("POST /carts/bob").len(), 1);

    let response = world.ask(http, post("/carts/joe/breaks", "text/plain", "apples"));
    assert_eq!(response.status(), 502);
    assert_eq!(world.programs[0].heard("POST /carts/joe").len(), 1);
}

/// A request that waited would hold its shard.
fn requests_do_not_wait_for_a_program_that_has_gone(world: &World) {
    let (head, body) = ask(&world.http[0], "POST /carts/ann");
    assert!(head.contains("funk-executed: "), "{head}");
    // Only a wait that was in vain ends with these words.
    assert!(!body.contains("does not know of its shards"), "{body}");
}
