//! `funk state`: reads, lists, exports and imports entities.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{BufRead, BufReader, Read};
use std::path::{Path, PathBuf};
use std::pin::pin;

use clap::{Args, Subcommand};
use funk::ShardId;
use funk_state::{EntityClient, Exported};
use futures_util::future::try_join_all;
use futures_util::{StreamExt, stream};
use indicatif::{ProgressBar, ProgressStyle};

use crate::arguments::{HostPort, host_port};
use crate::client::{self, ClientArgs};
use crate::failure::Failure;
use crate::output::errln;

pub(crate) const EXAMPLES: &str = "\
Examples:
  funk state get cart ann                  one entity, as a line of JSON
  funk state list cart                     the keys of one kind
  funk state export > backup.jsonl         all entities, one line each
  funk state import backup.jsonl           replaces the entities in the file; others stay

The nodes must run a program that uses funk-state, or `funk proxy --state`, whose kind is `proxy`. An export is no snapshot while
requests change entities. An import that has failed can be repeated.

With --tls, these commands need an operator's certificate: `funk ca issue DIR NAME --operator`, and --client NAME.

Exit status: 0 done; 1 no such entity, some entity is unreadable, or a request failed; 2 invalid arguments.";

/// Several times the largest entity, for a line that was formatted or escaped anew.
const MAX_LINE_BYTES: u64 = 4 << 20;
/// Entities that are imported at once, and so share commits.
const IMPORT_BATCH: usize = 256;

#[derive(Args, Debug)]
pub(crate) struct StateArgs {
    #[command(subcommand)]
    command: Command,
}

#[derive(Args, Debug)]
struct Connection {
    /// Address of any node of the cluster
    #[arg(long, value_name = "ADDR", default_value = "127.0.0.1:7401", value_parser = host_port)]
    connect: HostPort,
    #[command(flatten)]
    client: ClientArgs,
}

#[derive(Subcommand, Debug)]
enum Command {
    /// Print one entity as a line of JSON
    Get {
        /// Name of its kind
        kind: String,
        /// Its key
        key: String,
        #[command(flatten)]
        connection: Connection,
    },
    /// Print the kind and key of each entity
    List {
        /// Only entities of this kind
        kind: Option<String>,
        /// Print each as a line of JSON
        #[arg(long)]
        json: bool,
        #[command(flatten)]
        connection: Connection,
    },
    /// Print each entity with its state and timers as a line of JSON
    Export {
        /// Only entities of this kind
        kind: Option<String>,
        #[command(flatten)]
        connection: Connection,
    },
    /// Replace entities by the lines of an export
    Import {
        /// The export, or - for standard input
        file: PathBuf,
        #[command(flatten)]
        connection: Connection,
    },
}

pub(crate) async fn run(StateArgs { command }: StateArgs) -> Result<u8, Failure> {
    let (Command::Get { connection, .. }
    | Command::List { connection, .. }
    | Command::Export { connection, .. }
    | Command::Import { connection, .. }) = &command;
    let (client, addresses) = connection
        .client
        .start(std::slice::from_ref(&connection.connect))?;
    let result = match client::status(&client, &addresses).await {
        Ok(status) if status.shards == 0 => Err(Failure::error(
            "the node has not joined a cluster yet; see `funk status`",
        )),
        Ok(status) => execute(&command, &client.clone().into(), status.shards).await,
        Err(error) => Err(Failure::error(connection.client.explain(&error))),
    };
    client.close().await;
    result
}

async fn execute(command: &Command, entities: &EntityClient, shards: u32) -> Result<u8, Failure> {
    let line =
        |entity: &Exported| serde_json::to_string(entity).expect("text and JSON always encode");
    match command {
        Command::Get { kind, key, .. } => match entities
            .get(kind, key.clone())
            .await
            .map_err(Failure::error)?
        {
            Some(entity) => crate::write_out(&(line(&entity) + "\n")),
            None => Err(Failure::error(format!(
                "there is no {kind} {key:?}; `funk state list {kind}` shows the keys"
            ))),
        },
        Command::Export { kind, .. } => print_all(entities, shards, kind.as_deref(), &line).await,
        Command::List { kind, json, .. } => {
            let name = |entity: &Exported| match (&entity.key, &entity.key_hex, json) {
                (Some(key), _, true) => {
                    serde_json::json!({"kind": entity.kind, "key": key}).to_string()
                }
                (None, hex, true) => {
                    serde_json::json!({"kind": entity.kind, "key_hex": hex}).to_string()
                }
                // Keys are users' text, and must not control the terminal.
                (Some(key), _, false) => format!("{} {}", entity.kind, key.escape_debug()),
                (None, hex, false) => {
                    format!("{} 0x{}", entity.kind, hex.as_deref().unwrap_or_default())
                }
            };
            print_all(entities, shards, kind.as_deref(), &name).await
        }
        Command::Import { file, .. } => import(entities, file).await,
    }
}

/// Shown on standard error if that is a terminal.
fn progress(length: Option<u64>, template: &str) -> ProgressBar {
    let style = ProgressStyle::with_template(template).expect("the template is valid");
    length
        .map_or_else(ProgressBar::no_length, ProgressBar::new)
        .with_style(style)
}

async fn print_all(
    entities: &EntityClient,
    shards: u32,
    kind: Option<&str>,
    line: &dyn Fn(&Exported) -> String,
) -> Result<u8, Failure> {
    let bar = progress(Some(shards.into()), "{wide_bar} {pos} of {len} shards");
    let mut all = pin!(
        stream::iter(0..shards)
            .inspect(|_| bar.inc(1))
            .flat_map(|shard| entities.export(ShardId(shard)))
    );
    let mut unreadable = 0;
    while let Some(entity) = all.next().await {
        let entity =
            entity.map_err(|error| Failure::error(format!("the output is incomplete: {error}")))?;
        if kind.is_none_or(|kind| kind == entity.kind) {
            unreadable += u64::from(entity.error.is_some());
            if !crate::write_on(&(line(&entity) + "\n"))? {
                break;
            }
        }
    }
    bar.finish_and_clear();
    match unreadable {
        0 => Ok(0),
        _ => Err(Failure::error(format!(
            "{unreadable} entities cannot be read; in an export, their lines have an `error`"
        ))),
    }
}

async fn import(entities: &EntityClient, path: &Path) -> Result<u8, Failure> {
    let unreadable = |error: std::io::Error| {
        Failure::error(format!("{} cannot be read: {error}", path.display()))
    };
    let mut input: Box<dyn BufRead> = match path.to_str() {
        Some("-") => Box::new(std::io::stdin().lock()),
        _ => Box::new(BufReader::new(File::open(path).map_err(unreadable)?)),
    };
    let failed = |number: u64, reason: &dyn std::fmt::Display| {
        Failure::error(format!(
            "line {number}: {reason}. Other lines may have been imported; correct it and import the file again"
        ))
    };
    let bar = progress(None, "{spinner} {human_pos} entities imported");
    let flush = async |batch: Vec<(u64, Exported)>| {
        let imports = batch.iter().map(async |(number, entity)| {
            entities
                .import(entity)
                .await
                .map_err(|error| failed(*number, &error))
        });
        try_join_all(imports)
            .await
            .map(|done| bar.inc(done.len() as u64))
    };
    let (mut batch, mut keys) = (Vec::new(), BTreeSet::new());
    for number in 1.. {
        let mut line = Vec::new();
        match input
            .by_ref()
            .take(MAX_LINE_BYTES)
            .read_until(b'\n', &mut line)
            .map_err(unreadable)? as u64
        {
            0 => break,
            MAX_LINE_BYTES => {
                return Err(failed(
                    number,
                    &format!("it is longer than {MAX_LINE_BYTES} bytes"),
                ));
            }
            _ => {}
        }
        let text = line
            .strip_prefix("\u{feff}".as_bytes())
            .unwrap_or(&line)
            .trim_ascii();
        if text.is_empty() {
            continue;
        }
        let entity: Exported = serde_json::from_slice(text)
            .map_err(|error| failed(number, &format!("it is no exported entity ({error})")))?;
        // Of two lines for one entity, the later one wins.
        let key = (
            entity.kind.clone(),
            entity.key.clone(),
            entity.key_hex.clone(),
        );
        if batch.len() == IMPORT_BATCH || keys.contains(&key) {
            flush(std::mem::take(&mut batch)).await?;
            keys.clear();
        }
        keys.insert(key);
        batch.push((number, entity));
    }
    flush(batch).await?;
    bar.finish_and_clear();
    errln!("{} entities imported", bar.position());
    Ok(0)
}
