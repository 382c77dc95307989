//! What the repeat of a request with an `Idempotency-Key` gets.

use super::KEY;
use super::puppet::{Puppet, send};
use crate::common::Scratch;

#[test]
fn a_response_is_replayed_only_to_its_caller_and_only_if_it_fits() {
    let scratch = Scratch::new("state-caller");
    for (flags, credential, ignored) in [
        ("", "Authorization", "X-User"),
        ("--credential-headers x-tenant,X-User", "X-User", "Cookie"),
    ] {
        let proxy = Puppet::alone(&scratch, &format!("--state log {flags}"));
        let ann = format!("{KEY}{credential}: ann\r\n");
        let (mut client, mut handler) = proxy.call("POST /c/room", &ann);
        handler.put("ann").is(204, "");
        let headers = "Set-Cookie: ticket\r\nVary: Accept\r\nContent-Length: 6";
        handler
            .peer
            .write(&format!("HTTP/1.1 200 OK\r\n{headers}\r\n\r\nticket"));
        client.read().is(200, "ticket");
        let repeat = |headers: &str| send(&proxy.http, "POST /c/room", headers, b"").read();
        for (headers, reason) in [
            (format!("{KEY}{credential}: bob\r\n"), "other credentials"),
            (KEY.to_owned(), "other credentials"),
            (format!("{ann}Accept: text/xml\r\n"), "Vary"),
        ] {
            let response = repeat(&headers);
            response.is(409, reason);
            assert_eq!(response.header("funk-executed"), Some("maybe"));
            assert_eq!(response.header("set-cookie"), None);
        }
        repeat(&format!("{ann}{ignored}: new\r\n")).is(200, "ticket");
    }
}
