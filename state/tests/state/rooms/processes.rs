//! The example `orders` as real processes: each order passes a map, a job, a message, a log and a subscription. Also the example
//! `chatroom` in a browser.

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader, Write};
use std::net::TcpStream;
use std::thread;
use std::time::Instant;

use funk_harness::Signal;
use funk_harness::browser::{Page, browser, word_with};
use serde_json::Value;

use crate::postgres_server::{Postgres, TIMEOUT, wait_until};
use crate::processes::{nodes, retry};

const SHOPS: u64 = 4;
const ORDERS_PER_ROUND: u64 = 8;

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
    /// For each shop.
    ordered: u64,
    received: BTreeMap<String, u64>,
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

    /// The last orders are still on their way when this returns.
    fn order(&mut self, node: u16) {
        let numbers = self.ordered + 1..=self.ordered + ORDERS_PER_ROUND;
        thread::scope(|scope| {
            for shop in 0..SHOPS {
                let numbers = numbers.clone().map(|number| number.to_string());
                scope.spawn(move || {
                    for number in numbers {
                        assert_eq!(
                            retry(
                                (node - 1).into(),
                                &format!("POST /shops/{shop}"),
                                &number,
                                "tea"
                            )
                            .1,
                            number
                        );
                    }
                });
            }
        });
        self.ordered += ORDERS_PER_ROUND;
    }

    fn receive_all(&mut self, events: &mut BufReader<TcpStream>) {
        let (begun, mut lines) = (Instant::now(), events.lines());
        while self.received.values().sum::<u64>() < SHOPS * self.ordered {
            assert!(
                begun.elapsed() < TIMEOUT,
                "{:?} of {}",
                self.received,
                self.ordered
            );
            match lines
                .next()
                .expect("the stream stays open")
                .unwrap()
                .split_once(": ")
            {
                Some(("id", id)) => self.last_id = id.to_owned(),
                Some(("data", order)) => {
                    let order: Value = serde_json::from_str(order).unwrap();
                    let count = self.received.entry(order["shop"].to_string()).or_default();
                    *count += 1;
                    assert_eq!(order["number"], *count);
                }
                _ => {}
            }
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
    // The open stream does not keep its node from leaving, and has nothing more.
    nodes.terminate(1);
    assert!(
        events
            .lines()
            .all(|line| !line.unwrap().starts_with("data"))
    );
}

#[test]
fn orders_in_the_log_arrive_once_through_kills_and_pauses() {
    order_through_faults("log");
}

#[test]
fn orders_in_postgres_arrive_once_through_kills_and_pauses() {
    if let Some(mut postgres) = Postgres::create() {
        postgres.start(&[]);
        order_through_faults(&postgres.url());
    }
}

#[test]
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
