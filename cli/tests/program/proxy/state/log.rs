//! `--state log`: its limit, and a rollout that adds it.

use funk::NodeStatus;
use funk_state::limits::MAX_STATE_BYTES;

use super::puppet::{Puppet, send};
use crate::common::{Scratch, free, heavy, until};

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
    let addrs: [String; 3] = free();
    let start = |at: usize, state: &str| {
        let (listen, join, dir) = (&addrs[at], addrs.join(","), scratch.join("nodes"));
        let node = format!("--name n{at} --listen {listen} --join {join} --data-dir {dir}/{at}");
        Puppet::start(
            &scratch,
            &format!("{node} --bootstrap-expect 3 --shards 6 {state}"),
        )
    };
    let wait_settled = |at: usize| {
        let settled = || {
            let ran = scratch.funk(&["status", "--json", "--connect", &addrs[at]]);
            let status: NodeStatus =
                serde_json::from_str(&ran.out).map_err(|_| format!("{ran:?}"))?;
            status.ready().and(status.settled())
        };
        until(settled, Result::is_ok).unwrap();
    };
    let stop = |proxy: &mut Puppet| {
        proxy.node.signal("TERM");
        assert!(proxy.node.ended().success(), "{}", proxy.node.log());
    };
    let mut old = start(0, "");
    let mut new = [1, 2].map(|at| start(at, "--state log --timer /timer"));
    (0..3).for_each(wait_settled);
    stop(&mut old);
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
    stop(&mut new[0]);
    let _rolled_back = start(1, "");
    wait_settled(1);
}
