use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};

use axum::Router;
use axum::body::Body;
use axum::http::StatusCode;
use axum::routing::{get, post};
use futures_util::stream;
use tokio::runtime::{Builder, Runtime};

use super::*;

const HANG: Duration = Duration::from_secs(60);
const SHORT_TIMEOUT: Duration = Duration::from_millis(500);

struct Server {
    address: SocketAddr,
    /// `/slow`, `/stream` and `/socket` each wait for a permit.
    gate: Arc<Semaphore>,
    places: Arc<Semaphore>,
    runtime: Runtime,
}

fn routes(gate: &Arc<Semaphore>) -> Router {
    let gate = gate.clone();
    let pass = move || {
        let gate = gate.clone();
        async move {
            gate.acquire().await.unwrap().forget();
            Ok::<_, Infallible>("done")
        }
    };
    let (slow, streamed) = (pass.clone(), pass.clone());
    let socket = move |request: Request| async move {
        Environment::current().spawn(async move {
            let upgraded = hyper::upgrade::on(request).await.unwrap();
            let mut socket = TokioIo::new(upgraded);
            let text = pass().await.unwrap();
            let written = tokio::io::AsyncWriteExt::write_all(&mut socket, text.as_bytes());
            written.await.unwrap();
        });
        (StatusCode::SWITCHING_PROTOCOLS, [("upgrade", "test")])
    };
    let endless = || stream::repeat(Ok::<_, Infallible>(Bytes::from(vec![0; 1 << 16])));
    Router::new()
        .route("/", get(async || "done"))
        .route("/upload", post(async |_: Bytes| "done"))
        .route("/slow", get(slow))
        .route(
            "/stream",
            get(move || async move { Body::from_stream(stream::once(streamed())) }),
        )
        .route(
            "/endless",
            get(move || async move { Body::from_stream(endless()) }),
        )
        .route("/socket", get(socket))
}

impl Server {
    fn start(connections: usize, timeout: Duration, evicts_busy: bool) -> Self {
        let mut builder = Builder::new_multi_thread();
        let runtime = builder.worker_threads(1).enable_all().build().unwrap();
        let listener = runtime.block_on(TcpListener::bind("127.0.0.1:0")).unwrap();
        let (address, gate) = (listener.local_addr().unwrap(), Arc::new(Semaphore::new(0)));
        let limits = Limits {
            connections,
            timeout,
            evicts_busy,
        };
        let port = Port::new(listener, limits);
        let places = port.places.clone();
        runtime.spawn(port.serve(routes(&gate)));
        Self {
            address,
            gate,
            places,
            runtime,
        }
    }

    fn send(&self, text: &str) -> TcpStream {
        let mut client = TcpStream::connect(self.address).unwrap();
        client.set_read_timeout(Some(HANG)).unwrap();
        client.write_all(text.as_bytes()).unwrap();
        client
    }

    fn get(&self, path: &str) -> TcpStream {
        self.send(&format!(
            "GET {path} HTTP/1.1\r\nhost: a\r\nconnection: upgrade\r\nupgrade: test\r\n\r\n"
        ))
    }
}

#[track_caller]
fn read_through(client: &mut TcpStream, end: &str) {
    let (mut bytes, mut byte) = (Vec::new(), [0]);
    while !bytes.ends_with(end.as_bytes()) {
        client.read_exact(&mut byte).unwrap();
        bytes.push(byte[0]);
    }
}

#[track_caller]
fn is_closed(mut client: TcpStream) {
    if let Err(error) = client.read_to_end(&mut Vec::new()) {
        assert_eq!(error.kind(), std::io::ErrorKind::ConnectionReset);
    }
}

#[test]
fn only_connections_that_wait_for_their_client_time_out() {
    let server = Server::start(16, SHORT_TIMEOUT, false);
    let busy = ["/slow", "/stream", "/socket"].map(|path| server.get(path));
    let _stalled_reader = server.get("/endless");
    let waiting = [
        "",
        "GET / HTTP/1.1\r\nhost",
        "GET / HTTP/1.1\r\nhost: a\r\n\r\n",
        "POST /upload HTTP/1.1\r\nhost: a\r\ncontent-length: 2\r\n\r\n1",
        "PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0",
    ];
    for client in waiting.map(|text| server.send(text)) {
        is_closed(client);
    }
    server.gate.add_permits(busy.len());
    for mut client in busy {
        read_through(&mut client, "done");
    }
    // The reader is still connected.
    let all_closed = server.places.acquire_many(16);
    let all_closed = Environment::current().timeout(HANG, all_closed);
    assert!(server.runtime.block_on(all_closed).is_some());
}

#[test]
fn a_full_port_closes_an_idle_connection_and_keeps_those_in_use() {
    let server = Server::start(3, 2 * HANG, false);
    let mut clients = ["/stream", "/socket", "/"].map(|path| server.get(path));
    for client in &mut clients {
        read_through(client, "\r\n\r\n");
    }
    read_through(&mut server.get("/"), "done");
    let [mut stream, mut socket, idle] = clients;
    is_closed(idle);
    server.gate.add_permits(2);
    read_through(&mut stream, "done");
    read_through(&mut socket, "done");
}

#[test]
fn nothing_locks_a_probe_out() {
    let server = Server::start(2, 2 * HANG, true);
    let streams = [(); 8].map(|()| {
        let mut client = server.get("/stream");
        read_through(&mut client, "\r\n\r\n");
        client
    });
    read_through(&mut server.get("/"), "done");
    streams.into_iter().take(7).for_each(is_closed);
}
