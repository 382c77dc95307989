//! The example `carts` serves through restarts and a crash.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use crate::world::PATIENCE;
use funk_harness::examples::{Answers, Nodes, example};

/// Each makes a request every so often, if it has its answer by then.
const CUSTOMERS: usize = 10;
const EVERY: Duration = Duration::from_millis(20);

/// Asks one node over a connection of its own, as curl does.
fn ask(node: u16, request: &str, body: &str) -> std::io::Result<String> {
    let mut stream = TcpStream::connect(("127.0.0.1", 8080 + node))?;
    stream.set_read_timeout(Some(PATIENCE))?;
    let length = body.len();
    write!(
        stream,
        "{request} HTTP/1.1\r\nHost: shop\r\nConnection: close\r\nContent-Length: {length}\r\n\r\n{body}"
    )?;
    let mut answer = String::new();
    stream.read_to_string(&mut answer)?;
    Ok(answer)
}

/// Somebody who fills a cart and looks into it, at one node after the other.
struct Customer {
    name: String,
    answers: Answers,
    requests: u16,
    /// Connections that broke before there was an answer.
    broken: usize,
}

impl Customer {
    /// What the answer contains. Whoever has no answer asks the next node.
    fn ask(&mut self, method: &str, body: &str) -> String {
        let begun = Instant::now();
        loop {
            self.requests = self.requests.wrapping_add(1);
            let request = format!("{method} /carts/{}", self.name);
            let answer = ask(self.requests % 3 + 1, &request, body).unwrap_or_default();
            if let Some((head, content)) = answer.split_once("\r\n\r\n") {
                assert!(head.starts_with("HTTP/1.1 200"), "{request}: {answer}");
                let header = |name: &str| {
                    let prefix = format!("{name}: ");
                    let mut lines = head.lines();
                    lines.find_map(|line| line.strip_prefix(&prefix)).unwrap()
                };
                self.answers.add(begun, header);
                return content.to_owned();
            }
            self.broken += 1;
            assert!(begun.elapsed() < PATIENCE, "nobody answers");
            thread::sleep(Duration::from_millis(5));
        }
    }

    fn shop(mut self, is_over: &AtomicBool) -> usize {
        let (begun, name) = (Instant::now(), self.name.clone());
        let mut next = begun;
        for n in 0.. {
            if is_over.load(Ordering::SeqCst) {
                break;
            }
            let (cart, broken) = (format!("{n} apples"), self.broken);
            assert_eq!(self.ask("PUT", &cart), cart);
            assert_eq!(self.ask("GET", ""), cart);
            if self.broken > broken {
                // What was not answered may be executed yet: the next cart is another one.
                self.name = format!("{name}-{n}");
            }
            next += 2 * EVERY;
            thread::sleep(next.saturating_duration_since(Instant::now()));
        }
        self.broken
    }
}

fn carts(n: u16) -> Command {
    example("carts", n)
}

#[tokio::test(flavor = "multi_thread")]
async fn what_the_folder_refuses_is_an_error_for_the_client() {
    let nodes = Nodes::start_all(carts, "shop").await;
    let answer = ask(1, "PUT /carts/ann", "apples").unwrap();
    assert!(answer.starts_with("HTTP/1.1 200"), "{answer}");
    // As if a later owner had read the cart.
    std::fs::write(nodes.dir.join("carts/.ann.token"), u64::MAX.to_string()).unwrap();
    for (request, body) in [("PUT /carts/ann", "pears"), ("GET /carts/ann", "")] {
        let answer = ask(1, request, body).unwrap();
        assert!(answer.starts_with("HTTP/1.1 500"), "{answer}");
        assert!(answer.contains("too old"), "{answer}");
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a drill on the wall clock: .ci/run drills"]
async fn no_request_for_a_cart_fails_while_nodes_restart_and_crash() {
    let mut nodes = Nodes::start_all(carts, "shop").await;
    let answers = Answers::default();
    let is_over = Arc::new(AtomicBool::new(false));
    let customers = (0..CUSTOMERS).map(|n| {
        let customer = Customer {
            name: format!("customer-{n}"),
            answers: answers.clone(),
            requests: n as u16,
            broken: 0,
        };
        let is_over = is_over.clone();
        thread::spawn(move || customer.shop(&is_over))
    });
    let customers: Vec<_> = customers.collect();
    // A client that stalls within its request must not keep the node from ending.
    let mut stalled = TcpStream::connect(("127.0.0.1", 8081)).unwrap();
    stalled.write_all(b"GET /carts/ann HTTP/1.1\r\n").unwrap();
    let disturbed = tokio::time::timeout(3 * PATIENCE, nodes.disturb(&answers));
    disturbed.await.expect("a node does not end");
    is_over.store(true, Ordering::SeqCst);
    let broken = customers.into_iter().map(|one| one.join().unwrap());
    println!("{} connections broke", broken.sum::<usize>());
    answers.check();
    let file = std::fs::read_to_string(nodes.dir.join("carts/customer-0"));
    assert!(file.unwrap().ends_with("apples"));
}
