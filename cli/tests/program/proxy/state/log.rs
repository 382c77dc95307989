//! `--state log`: its limit, and a rollout that adds it.

use funk_harness::fleet::Fleet;
use funk_state::limits::MAX_STATE_BYTES;

use super::puppet::{Puppet, send};
use crate::common::{Scratch, heavy, until};

#[test]
fn the_limit_is_a_flag() {
    let scratch = Scratch::new("state-limit");
    let proxy = Puppet::alone(&scratch, "--state log --state-limit 1");
    for key in ["ann", "bob"] {
        proxy.store(key, vec![0; MAX_STATE_BYTES]);
    }
    let (mut client, mut handler) = proxy.call("POST /c/cat", "");
    handler.put("more");
    handler.respond(200, "");
    client.read().is(507, "--state-limit");
    for wrong in ["0", "99999999999999999", "1GiB"] {
        let ran = scratch.funk(&["proxy", "--state-limit", wrong]);
        assert!(
            ran.status == Some(2) && ran.err.contains("a number of MiB"),
            "{ran:?}"
        );
    }
}

#[test]
fn v2_a_paused_rollout_of_the_store_can_be_rolled_back() {
    let (_heavy, scratch) = (heavy(), Scratch::new("state-rollback"));
    let fleet = Fleet::new(&scratch, 3, None).durable(6);
    let start = |at, state: &str| Puppet::start(&scratch, &format!("{} {state}", fleet.flags(at)));
    let wait_settled = |at| fleet.wait_settled(at, |status| status.ready().is_ok());
    let mut old = start(0, "");
    let mut new = [1, 2].map(|at| start(at, "--state log --timer /timer"));
    (0..3).for_each(wait_settled);
    old.node.terminate();
    for (uses_state, status) in [(false, 200), (true, 503)] {
        let mut client = send(&new[0].http, "GET /c/ann", "", b"");
        let serve = || {
            let mut handler = new
                .iter()
                .find_map(|proxy| proxy.requests.try_recv().ok())?;
            if uses_state {
                handler.state("GET", "").is(503, "");
            }
            handler.respond(200, "");
            Some(())
        };
        until(serve, Option::is_some).unwrap();
        client.read().is(status, "");
    }
    let _old = start(0, "");
    wait_settled(0);
    new[0].node.terminate();
    let _rolled_back = start(1, "");
    wait_settled(1);
}
