//! `--key`, `--route` and `--wrap-id`: which copy of the program gets a request, and what it sees.

use std::collections::BTreeSet;

use axum::Router;
use axum::body::Body;
use axum::extract::State;
use funk_harness::fleet::Fleet;
use funk_harness::http::send_raw;
use http::{Request, Response};
use http_body_util::BodyExt;
use tokio::net::TcpListener;
use tokio::runtime::{Builder, Runtime};

use super::message;
use crate::common::{Node, Scratch};

const ARGUMENTS: [&str; 15] = [
    "--key=cookie:session",
    "--route=/carts key=path:1",
    "--route=/search key=query:id,/users key=header:x-user",
    "--route=/orders key=json:customer.id",
    "--route=/orders/quick deadline=0.2",
    "--route=/carts/*/hang deadline=0.2",
    "--route=/local key=none",
    "--route=/tenants key=header:tenant_id",
    "--route=/mcp key=header:x-id",
    "--route=/socket.io key=query:sid",
    "--wrap-id=cookie:session,header:X-Id",
    "--wrap-id=query:sid",
    "--deadline=600",
    "--http",
    "127.0.0.1:0",
];

/// Responds with its name and the request. A request header `x-reply-NAME` becomes the response header `NAME`.
async fn program(State(name): State<&'static str>, request: Request<Body>) -> Response<Body> {
    let (head, body) = request.into_parts();
    if head.uri.path().ends_with("/hang") {
        std::future::pending::<()>().await;
    }
    let mut response = Response::builder().header("x-program", name);
    let mut text = format!("{}\n", head.uri);
    for (name, value) in &head.headers {
        match name.as_str().strip_prefix("x-reply-") {
            Some(name) => response = response.header(name, value),
            None => text += &format!("{name}: {}\n", value.to_str().unwrap()),
        }
    }
    text += str::from_utf8(&body.collect().await.unwrap().to_bytes()).unwrap();
    if head.headers.contains_key("upgrade") {
        response = response
            .status(101)
            .header("connection", "upgrade")
            .header("upgrade", "websocket");
        text.clear();
    } else if head.uri.query() == Some("EIO=4&transport=polling") {
        text = r#"0{"sid":"Ab-1","upgrades":["websocket"]}"#.to_owned();
    }
    response.body(text.into()).unwrap()
}

/// Three proxies and their programs.
struct Shop {
    http: Vec<String>,
    _nodes: Vec<Node>,
    _programs: Runtime,
    _scratch: Scratch,
}

#[derive(Debug)]
struct Reply {
    head: String,
    body: String,
}

impl Shop {
    fn start(name: &str) -> Self {
        let scratch = Scratch::new(name);
        let programs = Builder::new_multi_thread()
            .worker_threads(1)
            .enable_all()
            .build()
            .unwrap();
        let fleet = Fleet::new(&scratch, 3, None).shards(32);
        let secret = scratch.join("wrap-id.secret");
        funk_quic::internal::files::replace(secret.as_ref(), &"s".repeat(32)).unwrap();
        let (mut nodes, mut http) = (Vec::new(), Vec::new());
        for (at, name) in ["n1", "n2", "n3"].into_iter().enumerate() {
            let listener = programs.block_on(TcpListener::bind("127.0.0.1:0")).unwrap();
            let upstream = format!("http://{}", listener.local_addr().unwrap());
            programs.spawn(
                axum::serve(listener, Router::new().fallback(program).with_state(name))
                    .into_future(),
            );
            let own = format!(
                "proxy --json {} --upstream {upstream} --wrap-id-secret {secret}",
                fleet.flags(at)
            );
            let mut node = scratch.start(&[], &Vec::from_iter(own.split(' ').chain(ARGUMENTS)));
            http.push(node.address("serves_http"));
            nodes.push(node);
        }
        for node in &mut nodes {
            node.event("shards_gained");
        }
        Self {
            http,
            _nodes: nodes,
            _programs: programs,
            _scratch: scratch,
        }
    }

    /// Sends lines of a path and headers. With an empty line and a body after them, it is a POST.
    fn send(&self, proxy: usize, request: &str) -> Reply {
        let (head, body) = request.split_once("\n\n").unwrap_or((request, ""));
        let mut lines = head.lines();
        let method = if body.is_empty() { "GET" } else { "POST" };
        let mut text = format!(
            "{method} {} HTTP/1.1\r\nhost: shop\r\n",
            lines.next().unwrap()
        );
        lines.for_each(|line| text += &format!("{line}\r\n"));
        if !head.contains("content-length") {
            text += &format!("content-length: {}\r\n", body.len());
        }
        let mut stream = send_raw(&self.http[proxy % 3], &format!("{text}\r\n{body}"));
        let (head, body) = message(&mut stream).expect("a response");
        Reply { head, body }
    }

    /// Checks that one program gets the request with one key, through every proxy.
    fn send_to_all(&self, request: &str) -> Reply {
        let [first, others @ ..] = [0, 1, 2].map(|proxy| self.send(proxy, request));
        for other in others {
            assert_eq!(other.program(), first.program(), "{request}");
            assert_eq!(other.seen("funk-key"), first.seen("funk-key"), "{request}");
        }
        first
    }

    fn rejects(&self, request: &str, status: &str, reason: &str) {
        let reply = self.send(0, request);
        assert_eq!(reply.status(), status, "{request}: {reply:?}");
        assert_eq!(reply.header("funk-executed"), "no", "{request}");
        assert!(reply.body.contains(reason), "{request}: {reply:?}");
    }
}

fn values<'a>(text: &'a str, name: &str) -> Vec<&'a str> {
    let values = text
        .lines()
        .filter_map(|line| line.strip_prefix(name)?.strip_prefix(": "));
    values.collect()
}

impl Reply {
    fn status(&self) -> &str {
        &self.head[9..12]
    }

    #[track_caller]
    fn header(&self, name: &str) -> &str {
        values(&self.head, name)
            .first()
            .unwrap_or_else(|| panic!("no {name} in {self:?}"))
    }

    #[track_caller]
    fn program(&self) -> &str {
        self.header("x-program")
    }

    /// The lines of a header, as the program received them.
    fn seen(&self, name: &str) -> Vec<&str> {
        values(&self.body, name)
    }

    /// The first cookie, as a client returns it.
    fn cookie(&self) -> String {
        format!(
            "cookie: {}",
            self.header("set-cookie").split(';').next().unwrap()
        )
    }
}

const JSON: &str = "content-type: application/json";

#[test]
fn the_proxy_and_the_program_agree_on_the_key() {
    let shop = Shop::start("proxy-keys");
    a_key_has_one_owner_on_all_routes(&shop);
    ambiguous_requests_do_not_reach_the_program(&shop);
    clients_cannot_set_the_headers_of_the_proxy(&shop);
    bodies_with_a_key_are_limited(&shop);
    assert_eq!(shop.send(0, "/carts/ann/hang").status(), "504");
}

fn a_key_has_one_owner_on_all_routes(shop: &Shop) {
    let mut owners = BTreeSet::new();
    for user in ["ann", "bob", "cid", "dan", "eve", "fay", "7"] {
        let owner = shop.send(0, &format!("/carts/{user}")).program().to_owned();
        let body = format!(r#"{{"customer":{{"id":"{user}"}}}}"#);
        for request in [
            format!("/carts/{user}/files/a%2Fb;v=1//c/../d"),
            format!("/search?q=a;b&%69d={user}"),
            format!("/users\nX-User: {user}"),
            format!("/\ncookie: theme=dark\ncookie: session=\"{user}\""),
            format!("/orders\n{JSON}\n\n{body}"),
        ] {
            let reply = shop.send_to_all(&request);
            assert_eq!(
                (reply.program(), reply.seen("funk-key")),
                (&*owner, vec![user]),
                "{request}"
            );
            assert!(
                reply.body.contains(request.lines().next().unwrap()),
                "{reply:?}"
            );
            assert_eq!(reply.body.ends_with(&body), request.ends_with(&body));
        }
        owners.insert(owner);
    }
    assert!(owners.len() > 1);
    assert_eq!(
        shop.send_to_all("/carts/J%C3%BCrgen+%25%20-")
            .seen("funk-key"),
        ["J%C3%BCrgen%2B%25%20-"]
    );
    for request in [
        "/local\ncookie: session=ann",
        "/carts/",
        "/orders",
        &format!("/orders\n{JSON}\n\n{{}}"),
    ] {
        assert_eq!(
            [0, 2].map(|proxy| shop.send(proxy, request).program().to_owned()),
            ["n1", "n3"]
        );
    }
}

fn ambiguous_requests_do_not_reach_the_program(shop: &Shop) {
    for (request, reason) in [
        ("/carts%2Fann", "%2F"),
        ("/carts/ann%2Fitems", "%2F"),
        ("/carts/./ann", "`.`"),
        ("/carts//ann", "empty"),
        ("/carts/bob/../ann", "`..`"),
        ("/Carts/ann", "`carts`"),
        ("/search?id=bob&id=ann", "repeated"),
        ("/search?id=&id=ann", "repeated"),
        ("/users\nx_user: ann", "punctuation"),
        ("/users\ntrailer: x-user", "trailer"),
        (
            "/\ncookie: session=ann\ncookie: session=bob",
            "two different values",
        ),
        (
            &format!("/orders\n{JSON}\n\n{}", r#"{"customer":{"id":1,"ID":2}}"#),
            "customer.id",
        ),
    ] {
        shop.rejects(request, "400", reason);
    }
    let call = shop.send(
        0,
        "/users\ncontent-type: application/grpc\nx-user: ann, bob\n\nmessage",
    );
    assert_eq!(call.header("grpc-status"), "3");
}

fn clients_cannot_set_the_headers_of_the_proxy(shop: &Shop) {
    let names = [
        "funk-key",
        "funk_key",
        "funk-state",
        "Funk.State",
        "funk_epoch",
        "funk_shard",
    ];
    let forged = names.map(|name| format!("\n{name}: forged")).concat();
    for path in ["/carts/ann", "/local"] {
        for proxy in 0..3 {
            let reply = shop.send(
                proxy,
                &format!("{path}{forged}\nfunk-keys: kept\ntrailer: forged, Funk-Key"),
            );
            assert!(!reply.body.contains("forged"), "{reply:?}");
            assert_eq!(reply.seen("funk-keys"), ["kept"]);
        }
    }
    // The owner keeps what the receiving proxy has recorded, and the header that is a key.
    for proxy in 0..3 {
        let request = "/tenants\ntenant_id: 7\nx_user: forged\nx-forwarded-for: forged";
        let reply = shop.send(proxy, request);
        assert!(!reply.body.contains("forged"), "{reply:?}");
        let seen = ["tenant_id", "x-forwarded-for"].map(|name| reply.seen(name));
        assert_eq!(seen, [["7"], ["127.0.0.1"]]);
    }
}

fn bodies_with_a_key_are_limited(shop: &Shop) {
    let body = format!(
        r#"{{"text":"{}","customer":{{"id":7}}}}"#,
        "x".repeat(100_000)
    );
    let reply = shop.send(1, &format!("/orders\n{JSON}\n\n{body}"));
    assert!(reply.seen("funk-key") == ["7"] && reply.body.ends_with(&body));
    shop.rejects(
        &format!("/orders\n{JSON}\ncontent-length: 1048577\n\n{{"),
        "413",
        "1048576",
    );
    shop.rejects(
        &format!("/orders\n{JSON}\ncontent-encoding: gzip\n\n{{}}"),
        "415",
        "uncompressed",
    );
    shop.rejects(
        &format!("/orders/quick\n{JSON}\ncontent-length: 2\n\n{{"),
        "408",
        "200ms",
    );
}

#[test]
fn ids_that_the_program_chooses_lead_back_to_it() {
    let shop = Shop::start("proxy-ids");
    let mut programs = BTreeSet::new();
    for client in 0..24 {
        let first = shop.send(0, &format!("/mcp\nx-reply-x-id: id-{client}"));
        let id = first.header("x-id");
        let next = shop.send_to_all(&format!("/mcp\nx-id: {id}\nx-reply-x-id: id-{client}"));
        assert_eq!((next.program(), next.header("x-id")), (first.program(), id));
        assert_eq!(next.seen("x-id"), [format!("id-{client}")]);
        assert_eq!(next.seen("funk-key"), first.seen("funk-key"));
        programs.insert(first.program().to_owned());
    }
    assert!(programs.len() > 1, "one copy got all sessions");
    for proxy in 0..3 {
        a_cookie_keeps_its_key_until_it_is_deleted(&shop, proxy);
        ids_are_wrapped_on_every_route(&shop, proxy);
        the_sid_of_socket_io_is_wrapped_in_the_handshake(&shop, proxy);
    }
    a_key_is_reached_only_with_its_own_id(&shop);
}

/// Turns `funk.TOKEN.SIGNATURE.ID` into `funk.TOKEN.ID`.
fn without_signature(text: &str) -> String {
    match Vec::from_iter(text.splitn(4, '.'))[..] {
        [prefix, token, _, id] => format!("{prefix}.{token}.{id}"),
        _ => text.to_owned(),
    }
}

fn a_cookie_keeps_its_key_until_it_is_deleted(shop: &Shop, proxy: usize) {
    let attributes = "; Path=/; session=x; Expires=Wed, 21 Oct 2099 07:28:00 GMT; HttpOnly";
    let first = shop.send(
        proxy,
        &format!(
            "/\nx-reply-set-cookie: session=s%3Aa.b{attributes}\nx-reply-set-cookie: sessions=1"
        ),
    );
    let key = first.seen("funk-key")[0];
    let cookies = values(&first.head, "set-cookie").into_iter();
    let wrapped = format!("session={key}.s%3Aa.b{attributes}");
    assert_eq!(
        Vec::from_iter(cookies.map(without_signature)),
        [&wrapped, "sessions=1"]
    );

    let login = shop.send_to_all(&format!(
        "/login\n{}; a=b\nx-reply-set-cookie: session=\"new\"",
        first.cookie()
    ));
    assert_eq!(login.seen("cookie"), ["session=s%3Aa.b; a=b"]);
    assert_eq!(
        without_signature(login.header("set-cookie")),
        format!("session=\"{key}.new\"")
    );

    let upgrade = "connection: upgrade\nupgrade: websocket\nx-reply-set-cookie: session=newer";
    let socket = shop.send_to_all(&format!("/socket\n{}\n{upgrade}", login.cookie()));
    assert_eq!(
        (socket.status(), socket.program()),
        ("101", first.program())
    );
    assert_eq!(
        without_signature(socket.header("set-cookie")),
        format!("session={key}.newer")
    );

    let logout = shop.send_to_all(&format!(
        "/logout\n{}\nx-reply-set-cookie: session=; Max-Age=0",
        login.cookie()
    ));
    assert_eq!(
        (logout.seen("cookie"), logout.seen("funk-key")),
        (vec!["session=\"new\""], vec![key])
    );
    assert_eq!(logout.header("set-cookie"), "session=; Max-Age=0");
    assert_ne!(
        shop.send(proxy, "/\ncookie: session=").seen("funk-key"),
        [key]
    );
}

/// Also for a client whose id is older than the flag.
fn ids_are_wrapped_on_every_route(shop: &Shop, proxy: usize) {
    for request in [
        "/local".to_owned(),
        format!("/carts/{proxy}"),
        format!("/\ncookie: session=old-{proxy}"),
    ] {
        let first = shop.send(
            proxy,
            &format!("{request}\nx-reply-set-cookie: session=new"),
        );
        let next = shop.send_to_all(&format!("/\n{}", first.cookie()));
        assert_eq!(next.program(), first.program(), "{request}");
        assert_ne!(next.seen("funk-key"), first.seen("funk-key"), "{request}");
        let renewed = shop.send(
            proxy,
            &format!(
                "/carts/ann\n{}\nx-reply-set-cookie: session=new",
                first.cookie()
            ),
        );
        assert_eq!(
            (renewed.seen("cookie"), renewed.cookie()),
            (vec!["session=new"], first.cookie())
        );
    }
    let renewed = shop.send(
        proxy,
        "/\ncookie: session=old\nx-reply-set-cookie: session=old",
    );
    assert_eq!(
        (renewed.seen("funk-key"), renewed.header("set-cookie")),
        (vec!["old"], "session=old")
    );
}

fn the_sid_of_socket_io_is_wrapped_in_the_handshake(shop: &Shop, proxy: usize) {
    let first = shop.send(proxy, "/socket.io/?EIO=4&transport=polling");
    let packet: serde_json::Value = serde_json::from_str(&first.body[1..]).unwrap();
    let next = shop.send_to_all(&format!(
        "/socket.io/?EIO=4&sid={}&t=1",
        packet["sid"].as_str().unwrap()
    ));
    assert_eq!(next.program(), first.program());
    assert!(
        next.body.contains("/socket.io/?EIO=4&sid=Ab-1&t=1\n"),
        "{next:?}"
    );
}

fn a_key_is_reached_only_with_its_own_id(shop: &Shop) {
    let [ann, bob] = ["ann", "bob"].map(|id| shop.send(0, &format!("/mcp\nx-reply-x-id: {id}")));
    let key = ann.seen("funk-key")[0];
    for forged in [
        ann.header("x-id").replace(".ann", ".bob"),
        bob.header("x-id").replace(bob.seen("funk-key")[0], key),
        format!("{key}.bob"),
        key.to_owned(),
    ] {
        let reply = shop.send(1, &format!("/mcp\nx-id: {forged}"));
        assert_ne!(reply.seen("funk-key"), [key], "{forged}");
        assert_eq!(reply.seen("x-id"), [&forged]);
    }
    let escaped = format!("/\ncookie: session={}", key.replace('.', "%2E"));
    assert_ne!(shop.send(1, &escaped).seen("funk-key"), [key]);
    let (token, other) = ("0".repeat(32), "1".repeat(32));
    shop.rejects(
        &format!("/\ncookie: session=funk.{token}.a; session=funk.{other}.a"),
        "400",
        "two different",
    );
}

#[test]
fn routes_and_ids_are_checked_before_the_node_starts() {
    let scratch = Scratch::new("proxy-routes");
    let proxy = |more: &[&str]| {
        let node =
            "proxy --name n1 --listen 127.0.0.1:0 --http 127.0.0.1:0 --upstream http://127.0.0.1:1";
        scratch.funk(&[&node.split(' ').collect::<Vec<_>>(), more].concat())
    };
    proxy(&[]).fails(2, &["--key"]);
    proxy(&["--route=/a key=none,/a deadline=1"]).fails(2, &["--route /a", "merge"]);
    proxy(&["--key=path:1", "--wrap-id=cookie:s"]).fails(2, &["add --key cookie:s"]);
    proxy(&["--key=cookie:s", "--wrap-id=cookie:s"]).fails(2, &["--wrap-id-secret FILE"]);
    proxy(&["--key=header:X-Forwarded-User"]).fails(2, &["--trusted-proxies"]);
    proxy(&["--key=query:id", "--wrap-id=query:id"]).fails(2, &["Socket.IO"]);
}
