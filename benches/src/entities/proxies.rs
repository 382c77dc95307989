//! Entities behind three proxies: a Node program with the TypeScript SDK, and subscribers over HTTP.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::future::{try_join, try_join_all};
use http::{Method, Request, Response};
use http_body_util::{BodyExt, Empty};
use hyper::body::Incoming;
use hyper_util::client::legacy::{Client, connect::HttpConnector};
use hyper_util::rt::TokioExecutor;
use rustix::process::{Resource, getrlimit, setrlimit};
use tokio::process::{Child, Command};

use super::nodes::{DEADLINE, Operation};
use super::{IN_FLIGHT, KEYS, start_postgres, transfers, turn};
use crate::Failure;
use crate::compare::{Bench, median};
use crate::folder::Folder;
use crate::processes::{free_addresses, program, spawn, until, usage};
use crate::sidecar::nginx;

const NODE_PROJECT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/node");
const TABLE: &str = "CREATE TABLE counters (key text PRIMARY KEY, n bigint); INSERT INTO counters SELECT generate_series(0, 999), 0";
/// A program for nginx, in which a POST stores a new value.
pub(super) const WRITER: &str = r#"if ($request_method = POST) {
    add_header funk-changes '[{"method":"PUT","path":"","text":"$request_id"}]'; return 204; } return 204;"#;
const TURN: Duration = Duration::from_secs(1);
/// Node has compiled the program after so many requests to each of its processes.
const WARM_UP_REQUESTS: u64 = 10_000;

/// Processes that serve the same over HTTP.
pub(super) struct Servers {
    pub(super) addrs: Vec<SocketAddr>,
    pub(super) processes: Vec<Child>,
    client: Client<HttpConnector, Empty<Bytes>>,
    increments: AtomicU64,
}

impl Servers {
    async fn start(
        count: usize,
        start: impl Fn(usize, &[SocketAddr]) -> Result<Child, Failure>,
    ) -> Result<Arc<Self>, Failure> {
        let addrs = free_addresses(count);
        let servers = Self {
            processes: (0..count)
                .map(|node| start(node, &addrs))
                .collect::<Result<_, _>>()?,
            addrs,
            client: Client::builder(TokioExecutor::new()).build_http(),
            increments: AtomicU64::new(0),
        };
        for lane in 0..count as u64 {
            until(async || servers.send(lane, Method::GET, "/ready/0").await).await?;
        }
        Ok(Arc::new(servers))
    }

    async fn counters(count: usize, database: Option<&str>) -> Result<Arc<Self>, Failure> {
        let start = |node: usize, addrs: &[SocketAddr]| {
            let mut command = Command::new("node");
            command
                .current_dir(NODE_PROJECT)
                .env("PORT", addrs[node].port().to_string());
            command
                .env_remove("DATABASE_URL")
                .envs(database.map(|url| ("DATABASE_URL", url)));
            spawn(command, "counter.mjs")
        };
        Self::start(count, start).await
    }

    /// One proxy for each upstream.
    pub(super) async fn proxies(
        bench: &Bench,
        folder: &Folder,
        upstreams: &[SocketAddr],
        delivery: &str,
    ) -> Result<Arc<Self>, Failure> {
        Self::proxies_with(bench, folder, upstreams, delivery, "--state log").await
    }

    /// The same with these flags for the state.
    pub(super) async fn proxies_with(
        bench: &Bench,
        folder: &Folder,
        upstreams: &[SocketAddr],
        delivery: &str,
        state: &str,
    ) -> Result<Arc<Self>, Failure> {
        let funk = program(bench).await?;
        let start = |node: usize, addrs: &[SocketAddr]| {
            let (addr, upstream) = (addrs[node], upstreams[node]);
            let mut command = Command::new(&funk);
            command
                .current_dir(folder.path())
                .arg("proxy")
                .arg(format!("--route=/counters state={delivery}"));
            command.args(addrs.iter().map(|seed| format!("--join={seed}")));
            let flags = format!(
                "--key path:1 {state} --upstream http://{upstream} --name n{node} --data-dir n{node} --listen {addr} --http {addr} \
                 --bootstrap-expect {}",
                addrs.len()
            );
            spawn(command, &flags)
        };
        Self::start(upstreams.len(), start).await
    }

    pub(super) async fn send(
        &self,
        lane: u64,
        method: Method,
        path: &str,
    ) -> Result<Response<Incoming>, Failure> {
        self.request(lane, Request::builder().method(method), path)
            .await
    }

    pub(super) async fn request(
        &self,
        lane: u64,
        request: http::request::Builder,
        path: &str,
    ) -> Result<Response<Incoming>, Failure> {
        let url = format!(
            "http://{}{path}",
            self.addrs[lane as usize % self.addrs.len()]
        );
        let request = request.uri(&url).body(Empty::new())?;
        let response = self.client.request(request).await?;
        match response.status() {
            status if status.is_success() => Ok(response),
            status => {
                let body = response.collect().await?.to_bytes();
                Err(format!("{url}: {status}: {}", String::from_utf8_lossy(&body)).into())
            }
        }
    }

    async fn count(&self, lane: u64, method: Method, key: u64) -> Result<u64, Failure> {
        let response = self.send(lane, method, &format!("/counters/{key}")).await?;
        Ok(serde_json::from_slice(
            &response.collect().await?.to_bytes(),
        )?)
    }

    async fn increment(
        self: &Arc<Self>,
        clients: u64,
        keys: u64,
        duration: Duration,
    ) -> Result<Duration, Failure> {
        let servers = self.clone();
        let increment: Operation = Arc::new(move |lane, key| {
            let servers = servers.clone();
            servers.increments.fetch_add(1, Relaxed);
            Box::pin(async move { servers.count(lane, Method::POST, key).await.map(drop) })
        });
        turn(&increment, clients, keys, duration).await
    }

    async fn warm_up(self: &Arc<Self>, bench: &Bench) -> Result<(), Failure> {
        let wanted = WARM_UP_REQUESTS * self.addrs.len() as u64;
        while self.increments.load(Relaxed) < wanted && !bench.is_quick() {
            self.increment(IN_FLIGHT, KEYS, TURN).await?;
        }
        Ok(())
    }

    async fn check_total(&self) -> Result<(), Failure> {
        let mut total = 0;
        for key in 0..KEYS {
            total += self.count(0, Method::GET, key).await?;
        }
        match self.increments.load(Relaxed) {
            sent if sent == total => Ok(()),
            sent => Err(format!("{sent} increments were counted as {total}").into()),
        }
    }

    pub(super) fn processor_seconds(&self) -> Result<f64, Failure> {
        let processes = self.processes.iter();
        processes.map(|process| Ok(usage(process)?.seconds)).sum()
    }

    pub(super) fn megabytes(&self) -> Result<f64, Failure> {
        self.processes
            .iter()
            .map(|process| Ok(usage(process)?.megabytes))
            .sum()
    }
}

pub(crate) async fn run_node(bench: &mut Bench) -> Result<(), Failure> {
    bench.group_of_rates("A Node program");
    if !bench
        .wants("Node, default settings, `state=inline`, `state=pipelined`, 64 clients, 1 client, 1,000 keys, one key")
    {
        return Ok(());
    }
    let mut npm = Command::new("npm");
    npm.current_dir(NODE_PROJECT);
    if !spawn(npm, "run setup")?.wait().await?.success() {
        return Err("`npm run setup` has failed in benches/node".into());
    }
    let postgres = start_postgres()?;
    transfers::connect(&postgres.url())
        .await?
        .batch_execute(TABLE)
        .await?;
    let (rival, programs) = (
        Servers::counters(1, Some(&postgres.url())).await?,
        Servers::counters(3, None).await?,
    );
    rival.warm_up(bench).await?;
    for (delivery, setting) in [
        ("url", "default settings"),
        ("inline", "`state=inline`"),
        ("pipelined", "`state=pipelined`"),
    ] {
        let folder = Folder::new(delivery)?;
        let proxies = Servers::proxies(bench, &folder, &programs.addrs, delivery).await?;
        until(async || proxies.check_total().await).await?;
        proxies.warm_up(bench).await?;
        for (load, clients, keys) in [
            ("64 clients, 1,000 keys", IN_FLIGHT, KEYS),
            ("64 clients, one key", IN_FLIGHT, 1),
            ("1 client, 1,000 keys", 1, KEYS),
        ] {
            let ours = async || proxies.increment(clients, keys, TURN).await;
            let theirs = async || rival.increment(clients, keys, TURN).await;
            bench
                .compare(
                    format!("Node, {setting}, {load}"),
                    5,
                    ours,
                    "a locked row in PostgreSQL",
                    theirs,
                )
                .await?;
        }
        proxies.check_total().await?;
    }
    rival.check_total().await
}

/// Each subscriber has its own HTTP/1 connection.
pub(super) async fn subscribers(bench: &Bench, count: u64) -> Result<Vec<String>, Failure> {
    let mut files = getrlimit(Resource::Nofile);
    files.current = files.maximum;
    setrlimit(Resource::Nofile, files)?;
    let (folder, app) = (Folder::new("subscribers")?, free_addresses(1)[0]);
    let room = r#"location /ready { return 204; }
        location /events { add_header funk-follow posts; add_header funk-follow-last 0; add_header funk-follow-max-age 3600; return 200; }
        location /posts { add_header funk-changes '[{"method":"POST","path":"/logs/posts","text":"!"}]'; return 204; }"#;
    let _program = nginx(&folder, app, app, room).await?;
    let proxies = Servers::proxies(bench, &folder, &[app; 3], "url").await?;
    let post = async || proxies.send(0, Method::POST, "/posts/room").await;
    // A stream of an empty key would end with the first post.
    post().await?;
    let (before, mut streams, mut times) = (proxies.megabytes()?, Vec::new(), Vec::new());
    for lane in 0..count {
        streams.push(proxies.send(lane, Method::GET, "/events/room").await?);
    }
    for _ in 0..5 {
        let received = try_join_all(streams.iter_mut().map(async |stream| {
            while let Some(frame) = stream.frame().await {
                if frame?.data_ref().is_some_and(|data| data.contains(&b'!')) {
                    return Ok(());
                }
            }
            Err("a subscription has ended".into())
        }));
        let begun = Instant::now();
        tokio::time::timeout(DEADLINE, try_join(post(), received)).await??;
        times.push(begun.elapsed().as_secs_f64());
    }
    Ok(vec![
        format!("{count} HTTP connections to three proxies follow one log"),
        format!(
            "{:.1} KiB each",
            (proxies.megabytes()? - before) * 1_024.0 / count as f64
        ),
        format!(
            "{:.0} ms from an append until all have it",
            median(times) * 1e3
        ),
    ])
}
