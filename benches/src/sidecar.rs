//! `funk proxy` beside nginx, under load from wrk. The program behind both is another nginx with a fixed response.

use std::net::SocketAddr;
use std::time::Duration;

use bytes::Bytes;
use http_body_util::Empty;
use hyper_util::client::legacy::Client;
use hyper_util::rt::TokioExecutor;
use tokio::net::TcpStream;
use tokio::process::{Child, Command};

use crate::Failure;
use crate::compare::Bench;
use crate::folder::Folder;
use crate::processes::{free_addresses, program, spawn, until};

const TURNS: usize = 15;

/// One process that serves `location` at `addr`, and keeps connections to `upstream`.
pub(crate) async fn nginx(
    folder: &Folder,
    addr: SocketAddr,
    upstream: SocketAddr,
    location: &str,
) -> Result<Child, Failure> {
    let port = addr.port();
    let temporary = ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"]
        .map(|kind| format!("{kind}_temp_path .;"));
    let config = format!(
        "daemon off; master_process off; pid {port}.pid; events {{}}
         http {{ access_log off; keepalive_requests 1000000000; keepalive_timeout 1h; {}
           upstream next {{ server {upstream}; keepalive 64; keepalive_requests 1000000000; }}
           server {{ listen {addr}; location / {{ {location} }} }} }}",
        temporary.concat()
    );
    std::fs::write(folder.path().join(format!("{port}.conf")), config)?;
    let debian = std::path::Path::new("/usr/sbin/nginx");
    let mut command = Command::new(if debian.exists() {
        debian
    } else {
        "nginx".as_ref()
    });
    command.arg("-p").arg(folder.path());
    let child = spawn(command, &format!("-e stderr -c {port}.conf"))?;
    until(async || Ok(TcpStream::connect(addr).await?)).await?;
    Ok(child)
}

/// The time per request over one second.
async fn wrk(addr: SocketAddr, path: &str, in_flight: usize) -> Result<Duration, Failure> {
    let mut wrk = Command::new("wrk");
    wrk.args([
        "-t1",
        "-d1s",
        &format!("-c{in_flight}"),
        &format!("http://{addr}{path}"),
    ]);
    let output = wrk.kill_on_drop(true).output().await;
    let output = String::from_utf8(
        output
            .map_err(|error| format!("cannot start wrk: {error}; install it"))?
            .stdout,
    )?;
    let rate = output.lines().find_map(|line| {
        line.strip_prefix("Requests/sec:")?
            .trim()
            .parse::<f64>()
            .ok()
    });
    match rate.filter(|&rate| {
        rate > 0.0 && !output.contains("Non-2xx") && !output.contains("Socket errors")
    }) {
        Some(rate) => Ok(Duration::from_secs_f64(1.0 / rate)),
        None => Err(format!("requests failed: {output}").into()),
    }
}

/// A path whose key belongs to `n1`.
async fn path_of_second(addr: SocketAddr) -> Result<String, Failure> {
    let client = Client::builder(TokioExecutor::new()).build_http::<Empty<Bytes>>();
    for path in (0..20).map(|key| format!("/carts/{key}")) {
        let response = client.get(format!("http://{addr}{path}").parse()?).await?;
        if response
            .headers()
            .get(funk_http::OWNER)
            .is_some_and(|owner| owner == "n1")
        {
            return Ok(path);
        }
    }
    Err("the second proxy has no shards".into())
}

pub(crate) async fn run(bench: &mut Bench) -> Result<(), Failure> {
    bench.group_of_rates("The sidecar");
    if !bench.wants(
        "funk proxy, owner here, forwarded, 1 in flight, 32 in flight, beside two nginx in a row",
    ) {
        return Ok(());
    }
    let funk = program(bench).await?;
    let folder = Folder::new("sidecar")?;
    let [app, near, far, elsewhere, here] = free_addresses(5)[..] else {
        unreachable!()
    };
    let pass = r#"proxy_pass http://next; proxy_http_version 1.1; proxy_set_header Connection "";"#;
    let mut running = vec![
        nginx(
            &folder,
            app,
            app,
            &format!("return 200 {};", "x".repeat(100)),
        )
        .await?,
        nginx(&folder, near, app, pass).await?,
        nginx(&folder, far, near, pass).await?,
    ];
    for (node, addr) in [elsewhere, here].into_iter().enumerate() {
        let arguments = format!(
            "proxy --key path:1 --upstream http://{app} --name n{node} --listen {addr} --http {addr} \
             --join {elsewhere},{here} --bootstrap-expect 2"
        );
        running.push(spawn(Command::new(&funk), &arguments)?);
    }
    let path = &until(async || path_of_second(elsewhere).await).await?;
    let (one, two) = (("nginx", near), ("two nginx in a row", far));
    for in_flight in [1, 32] {
        for (what, ours, (rival, theirs)) in [
            ("funk proxy, owner here", here, one),
            ("funk proxy, forwarded", elsewhere, two),
        ] {
            let ours = async || wrk(ours, path, in_flight).await;
            let theirs = async || wrk(theirs, path, in_flight).await;
            bench
                .compare(
                    format!("{what}, {in_flight} in flight"),
                    TURNS,
                    ours,
                    rival,
                    theirs,
                )
                .await?;
        }
    }
    Ok(())
}
