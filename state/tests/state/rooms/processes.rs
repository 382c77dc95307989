//! The example `orders` as real processes: each order passes an index, steps, a wait, a map, a message, a log and a subscription.
//! Also the example `chatroom` in a browser.

use std::collections::BTreeSet;
use std::io::{BufRead, BufReader, Write};
use std::net::TcpStream;
use std::thread;
use std::time::Instant;

use funk_harness::Signal;
use funk_harness::browser::{Page, browser, word_with};
use serde_json::{Value, json};

use crate::postgres_server::{Postgres, TIMEOUT, wait_until};
use crate::processes::{nodes, retry};

const BUYERS: u64 = 4;

/// An event stream that has begun, and the courier's owner.
fn connect(node: u16, last_id: &str) -> Option<(BufReader<TcpStream>, u16)> {
    let mut stream = TcpStream::connect(("127.0.0.1", 8080 + node)).ok()?;
    stream.set_read_timeout(Some(TIMEOUT)).ok()?;
    // In HTTP/1.0 the body is not chunked.
    write!(
        stream,
        "GET /couriers/post HTTP/1.0\r\nLast-Event-ID: {last_id}\r\n\r\n"
    )
    .ok()?;
    let mut stream = BufReader::new(stream);
    let head: Vec<_> = (&mut stream)
        .lines()
        .map_while(Result::ok)
        .take_while(|line| !line.is_empty())
        .collect();
    let owner = head
        .iter()
        .find_map(|line| line.strip_prefix("funk-owner: n"))?;
    head[0]
        .contains(" 200 ")
        .then(|| (stream, owner.parse().unwrap()))
}

#[derive(Default)]
struct Customer {
    rounds: u64,
    /// The orders that wait for a payment, those whose payment was accepted, and those that the courier has.
    open: BTreeSet<String>,
    paid: BTreeSet<String>,
    received: BTreeSet<String>,
    last_id: String,
}

impl Customer {
    fn follow(&self, node: u16) -> (BufReader<TcpStream>, u16) {
        let mut connected = None;
        wait_until("the stream begins", || {
            connected = connect(node, &self.last_id);
            connected.is_some()
        });
        connected.unwrap()
    }

    /// Each buyer places an order that it pays in the next round, one that it pays at once, one that it never pays, and one whose
    /// payment races its timeout. Their jobs are still running when this returns.
    fn order(&mut self, node: u16) {
        let first = u64::from(node - 1);
        let place = |order: &str, seconds: u64| {
            let body = json!({ "item": "tea", "seconds_to_pay": seconds }).to_string();
            retry(first, &format!("POST /orders/{order}"), "place", &body);
        };
        let pay = |order: &str| {
            retry(
                first,
                &format!("POST /orders/{order}/payment"),
                "pay",
                "card",
            )
            .1 == "true"
        };
        let round = self.rounds;
        let buy = |buyer: u64| {
            let name = |round: u64, what: &str| format!("{round}-{buyer}-{what}");
            let [later, now, never, race] =
                ["later", "now", "never", "race"].map(|what| name(round, what));
            for order in [&later, &now, &never] {
                place(order, 3_600);
            }
            let mut paid = vec![now];
            paid.extend(round.checked_sub(1).map(|round| name(round, "later")));
            assert!(paid.iter().all(|order| pay(order)), "{paid:?}");
            place(&race, 0);
            // Some do not even try, so some orders are sure to expire.
            paid.extend((buyer > 0 && pay(&race)).then_some(race));
            ([later, never], paid)
        };
        thread::scope(|scope| {
            let buyers = Vec::from_iter((0..BUYERS).map(|buyer| scope.spawn(move || buy(buyer))));
            for (open, paid) in buyers.into_iter().map(|buyer| buyer.join().unwrap()) {
                self.open.extend(open);
                self.paid.extend(paid);
            }
        });
        self.open.retain(|order| !self.paid.contains(order));
        self.rounds += 1;
        // It has all that was acknowledged. Only the orders that are expiring may be in it or not.
        let mut unpaid = unpaid(first);
        assert!(unpaid.is_disjoint(&self.paid), "{unpaid:?}");
        unpaid.retain(|order| !order.ends_with("race"));
        assert_eq!(unpaid, self.open);
    }

    fn receive_all(&mut self, events: &mut BufReader<TcpStream>) {
        let (begun, mut lines) = (Instant::now(), events.lines());
        while self.received != self.paid {
            assert!(begun.elapsed() < TIMEOUT, "{:?}", self.received);
            let line = lines.next().expect("the stream stays open").unwrap();
            match line.split_once(": ") {
                Some(("id", id)) => self.last_id = id.to_owned(),
                Some(("data", parcel)) => {
                    let parcel: Value = serde_json::from_str(parcel).unwrap();
                    let order = parcel["order"].as_str().unwrap();
                    assert!(self.paid.contains(order), "{order} is not paid");
                    assert!(self.received.insert(order.to_owned()), "{order} came twice");
                }
                _ => {}
            }
        }
    }

    /// Each order is reserved once, and then shipped or released once unless it is still open.
    fn check_warehouse(&self) {
        wait_until("the orders expire", || unpaid(0) == self.open);
        let (reserved, shipped) = (4 * BUYERS * self.rounds, self.paid.len() as u64);
        let released = reserved - shipped - self.open.len() as u64;
        let stock = || get(0, "/warehouses/main");
        wait_until("all orders are reserved", || {
            stock()["reserved"].as_u64() >= Some(reserved)
        });
        assert_eq!(
            stock(),
            json!({ "reserved": reserved, "shipped": shipped, "released": released })
        );
    }
}

fn get(first: u64, path: &str) -> Value {
    serde_json::from_str(&retry(first, &format!("GET {path}"), "", "").1).unwrap()
}

/// From all pages.
fn unpaid(first: u64) -> BTreeSet<String> {
    let (mut orders, mut path) = (BTreeSet::new(), "/unpaid".to_owned());
    loop {
        let page = get(first, &path);
        for order in page["orders"].as_array().unwrap() {
            assert!(orders.insert(order.as_str().unwrap().to_owned()), "{page}");
        }
        match page["next"].as_str() {
            Some(next) => path = format!("/unpaid?{next}"),
            None => return orders,
        }
    }
}

/// Until all three nodes serve, a loss could cost the quorum.
fn await_all(route: &str) {
    for n in 1..=3 {
        let mut probes = (0..).map(|key| format!("HEAD /{route}/{key}"));
        wait_until("the node serves", || {
            retry(0, &probes.next().unwrap(), "", "").0 == n
        });
    }
}

fn order_through_faults(store: &str) {
    let (mut nodes, mut customer) = (nodes("orders", store), Customer::default());
    (1..=3).for_each(|n| nodes.start(n));
    await_all("couriers");
    // This stream ends when the first parcel creates the courier (rule E24).
    let vacant = customer.follow(1).0;
    customer.order(1);
    assert!(
        vacant
            .lines()
            .all(|line| !line.unwrap().starts_with("data"))
    );
    for signal in [Signal::KILL, Signal::STOP] {
        await_all("couriers");
        let victim = customer.follow(1).1;
        let survivor = victim % 3 + 1;
        let mut events = customer.follow(survivor).0;
        customer.order(survivor);
        nodes.signal(victim, signal);
        customer.order(survivor);
        customer.receive_all(&mut events);
        if signal == Signal::STOP {
            nodes.signal(victim, Signal::CONT);
        } else {
            nodes.start(victim);
        }
    }
    customer.order(1);
    nodes.kill(&[1, 2, 3]);
    (1..=3).for_each(|n| nodes.start(n));
    customer.order(1);
    let mut events = customer.follow(1).0;
    customer.receive_all(&mut events);
    customer.check_warehouse();
    // The open stream does not keep its node from leaving, and has nothing more.
    nodes.terminate(1);
    assert!(
        events
            .lines()
            .all(|line| !line.unwrap().starts_with("data"))
    );
}

#[test]
#[ignore = "a drill on the wall clock: .ci/run drills"]
fn orders_in_the_log_arrive_once_through_kills_and_pauses() {
    order_through_faults("log");
}

#[test]
#[ignore = "a drill on the wall clock: .ci/run drills"]
fn orders_in_postgres_arrive_once_through_kills_and_pauses() {
    if let Some(mut postgres) = Postgres::create() {
        postgres.start(&[]);
        order_through_faults(&postgres.url());
    }
}

#[test]
#[ignore = "a drill on the wall clock: .ci/run drills"]
fn a_browser_shows_each_post_once_through_a_kill_and_a_rolling_restart() {
    let mut nodes = nodes("chatroom", "log");
    let Some((_browser, address)) = browser() else {
        return;
    };
    (1..=3).for_each(|n| nodes.start(n));
    await_all("rooms");
    let owner = retry(0, "HEAD /rooms/lobby", "", "").0;
    let url = format!("http://127.0.0.1:{}/rooms/lobby", 8081 + owner % 3);
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let open = || runtime.block_on(Page::open(word_with(&address, "ws://"), &url));
    let until = |page: &mut Page, condition: &str| runtime.block_on(page.until(condition));
    let shows = |first: &str| {
        format!(
            "(all => all.length === sent - {first} && all.every((post, n) => post.textContent === `<i>${{{first} + n}}`))([...document.querySelectorAll('li span')])"
        )
    };
    let mut page = open();
    until(
        &mut page,
        "document.querySelector('#status').textContent === 'Connected'",
    );
    let typing = "sent = 0; typing = setInterval(() => { text.value = `<i>${sent++}`; form.requestSubmit(); }, 200)";
    runtime.block_on(page.evaluate(typing)).unwrap();
    let goes_on = |page: &mut Page| {
        let sent = runtime.block_on(page.evaluate("sent")).unwrap();
        until(page, &format!("posts.children.length > {sent}"));
    };
    goes_on(&mut page);
    nodes.kill(&[owner]);
    goes_on(&mut page);
    nodes.start(owner);
    for n in 1..=3 {
        await_all("rooms");
        nodes.terminate(n);
        nodes.start(n);
        goes_on(&mut page);
    }
    until(&mut page, "sent > 50 && !clearInterval(typing)");
    until(&mut page, &shows("0"));
    runtime.block_on(page.picture("chat"));
    let (sent, mut late) = (runtime.block_on(page.evaluate("sent")).unwrap(), open());
    until(
        &mut late,
        &format!("sent = {sent}; {}", shows("(sent - 50)")),
    );
    until(&mut late, &format!("earlier.click(); {}", shows("0")));
}
