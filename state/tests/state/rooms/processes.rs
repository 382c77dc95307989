//! The example `orders` as real processes: each order passes a map, a job, a message, a log and a subscription.

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader, Write};
use std::net::TcpStream;
use std::thread;
use std::time::Instant;

use funk_harness::Signal;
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

fn order_through_faults(store: &str) {
    let (mut nodes, mut customer) = (nodes("orders", store), Customer::default());
    (1..=3).for_each(|n| nodes.start(n));
    for signal in [Signal::KILL, Signal::STOP] {
        // Until all three serve, a loss could cost the quorum.
        for n in 1..=3 {
            let mut probes = (0..).map(|key| format!("HEAD /couriers/{key}"));
            wait_until("the node serves", || {
                retry(0, &probes.next().unwrap(), "", "").0 == n
            });
        }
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
