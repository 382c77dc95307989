//! `funk state top`: the busiest entities and kinds of the last minute.

use std::net::SocketAddr;

use funk::Client;
use funk_state::EntityClient;
use funk_state::internal::{Activity, Top};
use futures_util::future::select_ok;
use indicatif::HumanBytes;

use crate::failure::Failure;
use crate::output::errln;

pub(super) async fn print(
    client: &Client,
    addresses: &[SocketAddr],
    count: u8,
    json: bool,
) -> Result<u8, Failure> {
    let maps = addresses.iter().map(|address| {
        Box::pin(async {
            match client.shard_map(*address).await.map_err(Failure::error)? {
                map if map.shards() > 0 => Ok(map),
                _ => Err(Failure::error("the node has not joined a cluster yet")),
            }
        })
    });
    let (map, _) = select_ok(maps).await?;
    let top = EntityClient::from(client.clone())
        .top(&map, count.into())
        .await;
    let top = top.map_err(Failure::error)?;
    for (node, reason) in &top.missing {
        errln!("funk state: the figures of {node} are missing: {reason}");
    }
    match json {
        true => crate::write_out([crate::output::json(&top)]),
        false if top.kinds.is_empty() => {
            crate::write_out(["no entity was used in the last minute"])
        }
        false => crate::write_out(table(&top)),
    }
}

fn table(top: &Top) -> Vec<String> {
    let row =
        |cells: [String; 4], name: &str| cells.map(|cell| format!("{cell:>11}  ")).concat() + name;
    let heading = |name| {
        row(
            ["REQUESTS", "LOCK TIME", "REJECTED", "WRITTEN"].map(str::to_owned),
            name,
        )
    };
    let figures = |activity: &Activity, name: &str| {
        let cells = [
            activity.requests.to_string(),
            format!("{:.3} s", activity.lock_micros as f64 / 1e6),
            activity.rejections.to_string(),
            HumanBytes(activity.written_bytes).to_string(),
        ];
        row(cells, name)
    };
    let mut lines = vec![heading("KIND, IN THE LAST MINUTE")];
    lines.extend(top.kinds.iter().map(|of| figures(&of.activity, &of.kind)));
    lines.extend([String::new(), heading("BUSIEST KEYS")]);
    for key in &top.keys {
        let mut name = super::kind_and_key(&key.entity);
        name.extend(key.hash.iter().map(|hash| format!(" ({hash})")));
        lines.push(figures(&key.activity, &name));
    }
    lines
}
