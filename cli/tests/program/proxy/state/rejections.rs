//! Rule E29 behind the proxy, and its commands.

use serde_json::{Value, json};

use super::handlers::{request, succeed, with_carts};
use crate::common::{Scratch, until};

#[test]
fn e29_a_rejected_message_returns_to_its_sender_and_an_operator_resends_or_discards_it() {
    let scratch = Scratch::new("state-rejections");
    let proxy = with_carts(&scratch);
    let state = |arguments: &str| {
        let arguments = format!("state {arguments} --connect {}", proxy.node.addr);
        scratch.funk(&Vec::from_iter(arguments.split(' ')))
    };
    let next = |body: &str| {
        let handler = proxy.next("POST /.funk");
        assert_eq!(handler.request.text(), body);
        handler.state("GET", "").is(404, "");
        handler
    };
    let reject = |body: &str, status: u16| {
        let mut handler = next(body);
        handler.put("discarded").is(204, "");
        handler.peer.write(&format!(
            "HTTP/1.1 {status} X\r\nfunk-rejected: true\r\nConnection: close\r\nContent-Length: 8\r\n\r\nsold out"
        ));
    };
    let sent = request(&proxy, "/carts/ann", |handler| {
        for (body, notifies) in [("a", false), ("b", false), ("c", true)] {
            let path = format!("/send?kind=stock&key=figs&notify={notifies}");
            handler
                .begin("POST", &path, body.as_bytes())
                .read()
                .is(204, "");
        }
    });
    sent.is(200, "");
    // Neither the status nor the header is enough.
    next("a").respond(404, "x");
    reject("a", 500);
    for body in ["a", "b", "c"] {
        reject(body, 409);
    }
    let mut told = proxy.next("POST /.funk");
    let data =
        json!({"kind": "stock", "key": "figs", "status": 409, "reason": "sold out", "text": "c"});
    let notice: Value = serde_json::from_slice(&told.request.body).unwrap();
    assert_eq!(
        notice,
        json!({"type": "funk.rejected", "version": 1, "data": data})
    );
    assert_eq!(told.request.header("funk-key"), Some("ann"));
    told.state("GET", "/find?kind=stock")
        .is(200, r#""entries":[]"#);
    succeed(&mut told, "");

    let kept = until(
        || state("messages --rejected --json").json(),
        |kept| kept.len() == 3,
    );
    assert_eq!(kept[1]["message"]["text"], "b");
    let discard = format!("discard stock figs --rejected {}", kept[1]["id"]);
    state(&discard).succeeds();
    state(&discard).fails(1, &["no such rejected message"]);
    state("discard stock figs --rejected").fails(2, &["an id or --all"]);
    let listed = state("messages --rejected stock figs").succeeds();
    assert_eq!(listed.matches("was rejected: sold out").count(), 2);
    assert_eq!(
        state("resend stock figs --all").succeeds(),
        "2 messages were sent again\n"
    );
    for body in ["a", "c"] {
        succeed(&mut next(body), "");
    }
    assert_eq!(state("messages --rejected").succeeds(), "");
}
