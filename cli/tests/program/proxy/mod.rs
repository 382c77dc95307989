//! `funk proxy` beside programs that know nothing of funk.

mod failures;
mod gateway;
mod health;
mod hooks;
mod http2;
mod malformed;
mod operators;
mod protocols;
mod routing;
mod settings;
mod shards;
mod single;
#[cfg(unix)]
mod state;
mod streams;
mod world;

use std::io::{BufReader, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;

use funk_harness::fleet::Fleet;
use funk_harness::http::{Message, send};

use crate::common::{Node, Scratch, free, until};

/// A program that says its name and what it was asked. Dropped, it ends.
struct Program {
    addr: SocketAddr,
    /// The first lines of all requests, and the bodies of those to `/acquire` and `/release`.
    heard: Arc<Mutex<Vec<String>>>,
    has_ended: Arc<AtomicBool>,
    connections: Arc<Mutex<Vec<TcpStream>>>,
    listens: Option<JoinHandle<()>>,
}

impl Program {
    fn start(name: &'static str) -> Self {
        // Not port 0: a client could take such a port while the program is down.
        let [addr] = free();
        Self::start_at(addr.parse().unwrap(), name)
    }

    fn start_at(addr: SocketAddr, name: &'static str) -> Self {
        // A child that another test has just forked holds the closed listener until it execs.
        let listener = until(|| TcpListener::bind(addr), Result::is_ok).unwrap();
        let addr = listener.local_addr().unwrap();
        let heard: Arc<Mutex<Vec<String>>> = Arc::default();
        let has_ended: Arc<AtomicBool> = Arc::default();
        let connections: Arc<Mutex<Vec<TcpStream>>> = Arc::default();
        let (own, ends, open) = (heard.clone(), has_ended.clone(), connections.clone());
        let listens = std::thread::spawn(move || {
            for stream in listener.incoming() {
                if ends.load(Ordering::SeqCst) {
                    return;
                }
                let (heard, mut stream) = (own.clone(), stream.unwrap());
                open.lock().unwrap().push(stream.try_clone().unwrap());
                std::thread::spawn(move || {
                    while answer(name, &mut stream, &heard) {}
                    let _ = stream.shutdown(Shutdown::Both);
                });
            }
        });
        Self {
            addr,
            heard,
            has_ended,
            connections,
            listens: Some(listens),
        }
    }

    /// Another process at the same address.
    fn restart(&mut self, name: &'static str) {
        self.end();
        *self = Self::start_at(self.addr, name);
    }

    fn heard(&self, beginning: &str) -> Vec<String> {
        let heard = self.heard.lock().unwrap();
        let like = heard.iter().filter(|line| line.starts_with(beginning));
        like.cloned().collect()
    }

    fn end(&mut self) {
        self.has_ended.store(true, Ordering::SeqCst);
        // So that it looks.
        let _ = TcpStream::connect(self.addr);
        // From now on connections are refused, not broken.
        let _ = self.listens.take().map(JoinHandle::join);
        for connection in &*self.connections.lock().unwrap() {
            let _ = connection.shutdown(Shutdown::Both);
        }
    }
}

impl Drop for Program {
    fn drop(&mut self) {
        if self.listens.is_some() {
            self.end();
        }
    }
}

/// Answers one request; whether the connection is kept for more. `p2` keeps none, and `refuses` takes no shards. Once `p5` has
/// its shards it answers no further empty list, as if it ended right after taking them. `slow` never finishes the import of a bulk.
/// `fails TEXT` responds with 500 to requests with that text in their head.
fn answer(name: &str, stream: &mut TcpStream, heard: &Mutex<Vec<String>>) -> bool {
    let Some((head, body)) = message(stream) else {
        return false;
    };
    let first = head.lines().next().unwrap().to_owned();
    let is_hook = first.contains(" /acquire ") || first.contains(" /release ");
    let line = if is_hook {
        format!("{first} {body}")
    } else {
        first
    };
    let is_first = {
        let mut heard = heard.lock().unwrap();
        heard.push(line.clone());
        heard.iter().filter(|earlier| **earlier == line).count() == 1
    };
    if is_first && line.contains("/breaks") {
        return false;
    }
    if name == "slow" && head.contains("funk-part: bulk") {
        let _ = stream.read(&mut [0]);
        return false;
    }
    let names_shards = |line: &String| line.contains("\"shard\":");
    let has_shards = heard.lock().unwrap().iter().any(names_shards);
    if name == "p5" && is_hook && has_shards && !names_shards(&line) {
        let _ = stream.read(&mut [0]);
        return false;
    }
    let (status, connection) = match name {
        "refuses" if is_hook => ("409 Conflict", "keep-alive"),
        _ if name
            .strip_prefix("fails ")
            .is_some_and(|part| head.contains(part)) =>
        {
            ("500 Broken", "keep-alive")
        }
        "p2" => ("200 OK", "close"),
        _ => ("200 OK", "keep-alive"),
    };
    let text = format!("{name}\n{head}{body}");
    let length = text.len();
    let answer = format!(
        "HTTP/1.1 {status}\r\nContent-Length: {length}\r\nConnection: {connection}\r\n\r\n{text}"
    );
    stream.write_all(answer.as_bytes()).is_ok() && connection != "close"
}

/// Reads a message. Returns its head without the empty line, and its body.
fn message(stream: &mut TcpStream) -> Option<(String, String)> {
    Message::read_from(&mut BufReader::new(stream)).map(parts)
}

fn parts(message: Message) -> (String, String) {
    let head = message.head.strip_suffix("\r\n").unwrap();
    (head.to_owned(), message.text())
}

/// Sends a method and a path, and any further lines as the body. It has no timeout, because a program may hold it throughout a test.
fn ask(http: &str, request: &str) -> (String, String) {
    let (first, body) = request.split_once('\n').unwrap_or((request, ""));
    let headers = "Host: shop.example\r\nfunk-epoch: 7\r\n";
    let client = send(http, first, headers, body.as_bytes());
    parts(client.with_timeout(None).read())
}

fn start(scratch: &Scratch, programs: &[Program]) -> [(Node, String); 3] {
    let fleet = Fleet::new(scratch, 3, None).shards(32);
    let mut nodes = [0, 1, 2].map(|at| {
        scratch.proxy(&format!(
            "{} --upstream http://{} --key path:1 --acquire /acquire --release /release",
            fleet.flags(at),
            programs[at].addr
        ))
    });
    nodes.iter_mut().for_each(|(node, _)| node.operational());
    nodes
}

#[test]
fn the_program_beside_the_owner_answers_whichever_proxy_is_asked() {
    let scratch = Scratch::new("proxy");
    let mut programs = Vec::from(["p1", "p2", "p3"].map(Program::start));
    let nodes = start(&scratch, &programs);
    let mut answered = Vec::new();
    for (_, http) in &nodes {
        let (head, body) = ask(http, "POST /carts/ann?x=1\napples");
        assert!(head.starts_with("HTTP/1.1 200"), "{head}");
        let lower = body.to_lowercase();
        assert!(lower.contains("post /carts/ann?x=1 http/1.1"), "{body}");
        for header in [
            "host: shop.example",
            "x-forwarded-for: 127.0.0.1",
            "funk-shard: ",
        ] {
            assert!(lower.contains(header), "{header} is not in {body}");
        }
        assert!(!lower.contains("funk-epoch: 7\r"), "a forged token: {body}");
        assert!(body.ends_with("apples"), "{body}");
        answered.push(body[..2].to_owned());
    }
    assert!(
        answered.iter().all(|name| *name == answered[0]),
        "{answered:?}"
    );
    let owner: usize = answered[0][1..].parse::<usize>().unwrap() - 1;
    assert!(!programs[owner].heard("POST /acquire").is_empty());

    // A connection breaks before there is an answer.
    let (head, _) = ask(&nodes[0].1, "GET /carts/ann/breaks");
    assert!(head.starts_with("HTTP/1.1 200"), "{head}");
    let (head, _) = ask(&nodes[0].1, "POST /carts/ann/breaks");
    assert!(head.starts_with("HTTP/1.1 502"), "{head}");
    assert!(head.contains("funk-executed: maybe"), "{head}");

    // A program that has gone loses its shards; another one answers.
    drop(programs.remove(owner));
    let (_, body) = until(
        || ask(&nodes[(owner + 1) % 3].1, "GET /carts/ann"),
        |(head, _)| {
            let is_answered = head.starts_with("HTTP/1.1 200");
            assert!(is_answered || head.contains("funk-executed: no"), "{head}");
            is_answered
        },
    );
    assert_ne!(body[..2], answered[0]);
}

#[test]
fn a_program_that_has_restarted_takes_its_shards_before_it_answers() {
    let scratch = Scratch::new("proxy-restart");
    let mut programs = Vec::from(["p1", "p3", "p4"].map(Program::start));
    let nodes = start(&scratch, &programs);
    let get = || {
        let answer = ask(&nodes[0].1, "GET /carts/ann");
        let is_answered = answer.0.starts_with("HTTP/1.1 200");
        // A request that was on its way when the program ended may have been executed.
        assert!(
            is_answered || answer.0.contains("funk-executed: "),
            "{answer:?}"
        );
        is_answered.then_some(answer.1)
    };
    let answered = until(get, Option::is_some).unwrap();
    let is_owner = |program: &Program| !program.heard("GET /carts/ann").is_empty();
    let owner = programs.iter().position(is_owner).unwrap();
    let header = answered
        .lines()
        .find(|line| line.starts_with("funk-shard: "));
    let shard = header.unwrap().replace("funk-shard: ", "\"shard\":");
    let tells = |line: &String| {
        [",", "}"]
            .iter()
            .any(|end| line.contains(&format!("{shard}{end}")))
    };

    programs[owner].restart("p5");
    assert!(until(get, Option::is_some).unwrap().starts_with("p5"));
    let heard = programs[owner].heard("");
    let asked = heard.iter().position(|line| line.starts_with("GET "));
    let before = &heard[..asked.unwrap()];
    assert!(before.iter().any(tells), "{shard} is not in {before:?}");

    // One that does not take its shards loses them.
    programs[owner].restart("refuses");
    assert_ne!(until(get, Option::is_some).unwrap()[..2], *"p5");
    assert_eq!(programs[owner].heard("GET "), [""; 0]);
}

#[test]
fn what_cannot_be_is_refused_before_the_node_starts() {
    let scratch = Scratch::new("proxy-arguments");
    let taken = TcpListener::bind("127.0.0.1:0").unwrap();
    let taken = taken.local_addr().unwrap().to_string();
    let proxy = |http: &str, upstream: &str, key: &str| {
        let node = ["proxy", "--name", "n1", "--listen", "127.0.0.1:0"];
        let more = ["--http", http, "--upstream", upstream, "--key", key];
        scratch.funk(&[&node[..], &more].concat())
    };
    let upstream = "http://127.0.0.1:3000";
    proxy(&taken, upstream, "path:1").fails(4, &["--http: cannot listen on", &taken]);
    proxy("127.0.0.1:0", "127.0.0.1:3000", "path:1").fails(2, &["http://127.0.0.1:3000"]);
    proxy("127.0.0.1:0", upstream, "body:1").fails(2, &["header:NAME"]);
}
