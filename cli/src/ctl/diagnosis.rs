//! `funk ctl diag`: collects the state of all nodes in one file for a bug report.

use std::path::PathBuf;

use clap::Args;
use funk::Client;
use funk_http::internal::status::without_passwords;
use futures_util::future::join_all;
use serde_json::{Value, json};

use super::CommonArgs;
use crate::failure::Failure;

pub(super) const EXAMPLES: &str = "\
Examples:
  funk ctl diag                        writes funk-diag.json
  funk ctl diag --out - | less

Queries every node that the first one knows. The file contains their status, recent events and changes of the shard map. It has no
certificates, private keys or stored values, and no passwords of endpoints. Warnings may name a busy key, or quote the store and the
hooks of a Rust service, so review it before you send it.

Exit status: 0 the file is written; 1 it is not, or no node responded; 2 invalid arguments.";

/// Arguments of `funk ctl diag`.
#[derive(Args, Clone, Debug)]
pub(super) struct DiagnosisArgs {
    /// The file to write; `-` means standard output
    #[arg(long, value_name = "FILE", default_value = "funk-diag.json")]
    out: PathBuf,
    #[command(flatten)]
    common: CommonArgs,
}

pub(super) async fn run(arguments: &DiagnosisArgs) -> Result<Vec<String>, Failure> {
    let asked = arguments.common.ask(async |client, addr| {
        let status = client.status(addr).await?;
        let nodes = status.members.iter().map(async |member| {
            let said = describe(client, member.addr).await;
            json!({ "node": member.node, "addr": member.addr, "said": said })
        });
        Ok(join_all(nodes).await)
    });
    let nodes = asked.await?;
    let all = nodes.len();
    let count = nodes
        .iter()
        .filter(|node| node["said"]["error"].is_null())
        .count();
    let report = json!({
        "program": { "version": env!("CARGO_PKG_VERSION"), "os": std::env::consts::OS, "arch": std::env::consts::ARCH },
        "nodes": nodes,
    });
    let text =
        serde_json::to_string_pretty(&report).expect("text and numbers always encode") + "\n";
    if arguments.out.as_os_str() == "-" {
        return Ok(text.lines().map(str::to_owned).collect());
    }
    std::fs::write(&arguments.out, text).map_err(|error| {
        let file = arguments.out.display();
        Failure::error(format!(
            "cannot write {file}: {error}; name another one with --out"
        ))
    })?;
    Ok(vec![format!(
        "wrote {}: reports from {count} of {all} nodes",
        arguments.out.display()
    )])
}

/// A node's status, history and events, or the error that prevented fetching them.
async fn describe(client: &Client, addr: std::net::SocketAddr) -> Value {
    let status = match client.status(addr).await {
        Ok(status) => without_passwords(status),
        Err(error) => return json!({ "error": error.to_string() }),
    };
    let history = client.history(addr).await.ok();
    let events = client.events(addr, 0).await.ok();
    json!({ "status": status, "history": history, "events": events })
}
