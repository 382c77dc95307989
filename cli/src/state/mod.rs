//! `funk state`: inspects, repairs, backs up and restores entities.

mod archive;
mod backup;
mod changes;
mod compact;
mod connection;
pub(crate) mod console;
mod entities;
mod error_patterns;
mod failing;
mod import;
mod indexes;
mod input;
pub(crate) mod job_repairs;
mod job_selection;
mod jobs;
mod limits;
mod rejected;
mod shards;
mod temporary;
mod timeline;
mod top;
mod usage;

use std::path::PathBuf;

use clap::{Args, Subcommand};
use funk_state::internal::lineage;
use funk_state::{EntityClient, Exported};
use futures_util::StreamExt;
use indicatif::{ProgressBar, ProgressStyle};

use crate::failure::Failure;
use connection::Connection;
use job_repairs::{Bulk, Repair};
use job_selection::Filter;
use rejected::Action;
use shards::{Shards, items};

pub(crate) const EXAMPLES: &str = "\
Examples:
  funk state console                       a web page with problems, jobs and entities, on this machine
  funk state get cart ann                  one entity, as a line of JSON
  funk state list cart                     the keys of one kind
  funk state find order status --term new  the keys with a term in an index
  funk state changes --kind cart --follow  each committed change; the nodes need --feed
  funk state indexes                       the indexes, and how far each is built
  funk state timers                        the timers that fail, and why
  funk state jobs                          where each job is, and why it fails; see retry and cancel
  funk state timeline order 17             what its jobs have done, also finished ones; the nodes need --feed
  funk state limits                        what runs and waits under each limit for steps
  funk state limits --set mail --concurrency 0
  funk state messages                      the messages that block an inbox; see retry and discard
  funk state messages --waiting            how many messages wait for each receiver, delayed ones included
  funk state messages --rejected           the messages that handlers have refused; see resend and discard
  funk state discard cart ann --all        deletes all messages that wait for one receiver
  funk state usage                         what takes the space of the store
  funk state compact                       shrinks the files of each node, and erases deleted data
  funk state backup shop.backup            one point in time of all entities
  funk state backup shop.backup --verify   checks that file, without a cluster
  funk state restore shop.backup           loads it into an empty cluster; a copy stays suspended
  funk state restore shop.backup --take-over
  funk state archive s3://b/shop           copies every change there, until it is stopped
  funk state history cart ann --archive s3://b/shop
  funk state restore --archive s3://b/shop --at '10 minutes ago' --only cart ann
  funk state export > entities.jsonl       all entities, one line each
  funk state import entities.jsonl         replaces the keys in the file, with their messages; others stay

The nodes must run a program that uses funk-state, or `funk proxy --state`, whose kind is `proxy` unless a route has kind=KIND. An
export is for inspection and repair, and is no backup. An import or a restore that has failed can be repeated.
A restore that is complete changes nothing if it is run again.

With --tls, these commands need an operator's certificate: `funk ca issue DIR NAME --operator`, and --client NAME.

Exit status: 0 done; 1 a name matches nothing, some entity is unreadable, or a request failed; 2 invalid arguments.";

#[derive(Args, Debug)]
pub(crate) struct StateArgs {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand, Debug)]
enum Command {
    /// Serve a web page on this machine that shows problems, jobs and entities, until it is stopped
    Console(console::ConsoleArgs),
    /// Print one entity as a line of JSON, with a revision: an import refuses the line if the entity has changed since
    Get {
        /// Name of its kind
        kind: String,
        /// Its key
        key: String,
        /// Also print the rows of its maps and logs and its waiting messages, as further lines
        #[arg(long)]
        rows: bool,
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
    /// Print the keys that an index finds, or those of a kind in order
    Find {
        #[command(flatten)]
        query: indexes::FindArgs,
        #[command(flatten)]
        connection: Connection,
    },
    /// Print each index and listing with its state, and the progress of its build
    Indexes {
        /// List the entities that indexes leave out, because their terms cannot be derived
        #[arg(long)]
        skipped: bool,
        /// Print each as a line of JSON
        #[arg(long)]
        json: bool,
        #[command(flatten)]
        connection: Connection,
    },
    /// Delete all terms of an index that the program no longer uses, or a listing
    DropIndex {
        /// Name of its kind
        kind: String,
        /// Its name
        #[arg(required_unless_present = "listing")]
        name: Option<String>,
        /// Delete the listing of the kind instead
        #[arg(long, conflicts_with = "name")]
        listing: bool,
        #[command(flatten)]
        connection: Connection,
    },
    /// Print the committed changes in order; the nodes need --feed
    Changes(changes::ChangesArgs),
    /// Print the size of the feed of changes, and how far its readers are behind
    Feed(changes::FeedArgs),
    /// Print each entity with its state and timers as a line of JSON
    Export {
        /// Only entities of this kind
        kind: Option<String>,
        #[command(flatten)]
        connection: Connection,
    },
    /// Check an export, then replace its keys: their entities and their waiting messages
    Import {
        #[command(flatten)]
        arguments: import::ImportArgs,
        #[command(flatten)]
        connection: Connection,
    },
    /// Print the timers whose last attempt has failed, with its error
    Timers {
        /// Print each as a line of JSON
        #[arg(long)]
        json: bool,
        #[command(flatten)]
        connection: Connection,
    },
    /// Print the jobs that run, wait, fail or are kept, with their step and their last error
    Jobs {
        /// Print only those of one entity: the name of its kind
        #[arg(requires = "key")]
        kind: Option<String>,
        /// The key of that entity
        key: Option<String>,
        #[command(flatten)]
        filter: Filter,
        /// Print each as a line of JSON
        #[arg(long)]
        json: bool,
        #[command(flatten)]
        connection: Connection,
    },
    /// Print what the jobs of one entity have done, also finished ones: argument, steps, errors, signals and result; the nodes need --feed
    Timeline(timeline::TimelineArgs),
    /// Print the messages that block an inbox, with their position and last error
    Messages {
        /// Print all messages that wait for one entity instead, as lines of an export: the name of its kind
        #[arg(requires = "key", conflicts_with = "waiting")]
        kind: Option<String>,
        /// The key of that entity
        key: Option<String>,
        /// Print each receiver with the number of its waiting and delayed messages instead
        #[arg(long)]
        waiting: bool,
        /// Print the messages that handlers have rejected instead, of all entities or of one
        #[arg(long, conflicts_with = "waiting")]
        rejected: bool,
        /// Print each as a line of JSON, with its content
        #[arg(long)]
        json: bool,
        #[command(flatten)]
        connection: Connection,
    },
    /// Retry the first message of an entity's inbox at once, or with --job one of its jobs, or all jobs that match
    ///
    /// The results of a job's steps stay. A job that has failed for good and is kept is resumed.
    Retry {
        /// Name of the entity's kind
        #[arg(requires = "key", required_unless_present_any = ["state", "failed", "of_kind", "job", "error", "listed"])]
        kind: Option<String>,
        /// Its key
        key: Option<String>,
        #[command(flatten)]
        filter: Filter,
        #[command(flatten)]
        bulk: Bulk,
        #[command(flatten)]
        connection: Connection,
    },
    /// Send a rejected message to its receiver again
    Resend {
        /// Name of the receiver's kind
        kind: String,
        /// Its key
        key: String,
        /// The message's id, as `funk state messages --rejected` prints it
        #[arg(required_unless_present = "all")]
        id: Option<u64>,
        /// Send all that it has rejected, oldest first
        #[arg(long, conflicts_with = "id")]
        all: bool,
        #[command(flatten)]
        connection: Connection,
    },
    /// Cancel a job of an entity, or all jobs that match, and run the program's handler of failed jobs, which can undo their steps
    Cancel {
        /// Run no handler, and end one that is running; this also deletes kept jobs, and with --state unread, unread signals
        #[arg(long)]
        discard: bool,
        /// The default, which 0.1.4 needed a flag for
        #[arg(long, hide = true, conflicts_with = "discard")]
        compensate: bool,
        /// Name of the entity's kind
        #[arg(requires_all = ["key", "job"], required_unless_present_any = ["state", "failed", "of_kind", "job", "error", "listed"])]
        kind: Option<String>,
        /// Its key
        key: Option<String>,
        #[command(flatten)]
        filter: Filter,
        #[command(flatten)]
        bulk: Bulk,
        #[command(flatten)]
        connection: Connection,
    },
    /// Delete the first message of an entity's inbox, or all messages that wait for it
    Discard {
        /// Name of its kind
        kind: String,
        /// Its key
        key: String,
        /// The message's position, as `funk state messages` prints it
        #[arg(required_unless_present_any = ["all", "rejected"])]
        position: Option<funk_state::Position>,
        /// Delete the rejected message with this id instead, or with --all each rejected one
        #[arg(long, value_name = "ID", conflicts_with = "position")]
        rejected: Option<Option<u64>>,
        /// Delete all its messages, also the delayed ones
        #[arg(long, conflicts_with = "position")]
        all: bool,
        #[command(flatten)]
        connection: Connection,
    },
    /// Print the limits for steps with their queues, or override the numbers of one
    Limits {
        #[command(flatten)]
        options: limits::Options,
        #[command(flatten)]
        connection: Connection,
    },
    /// Print the kinds and keys with the most requests, lock time, rejections and written bytes in the last minute
    Top {
        /// How many keys to print for each of these measures
        #[arg(long, value_name = "N", default_value_t = 5, value_parser = clap::value_parser!(u8).range(1..=funk_state::limits::MAX_TOP_KEYS as i64))]
        limit: u8,
        /// Print it as JSON
        #[arg(long)]
        json: bool,
        #[command(flatten)]
        connection: Connection,
    },
    /// Print what takes the space of the store: by kind and for the largest keys, as states, rows, messages and receipts
    Usage {
        /// How many of the largest keys to print
        #[arg(long, value_name = "N", default_value_t = 10)]
        top: usize,
        /// Print it as JSON
        #[arg(long)]
        json: bool,
        #[command(flatten)]
        connection: Connection,
    },
    /// Shrink the files of one node after the other, and erase deleted data from them, while the cluster serves
    ///
    /// It exits with 1 if deleted data may remain: on a node that it could not compact, in receipts or messages, or in the feed.
    Compact {
        /// First delete the changes in the feed that all stored readers have read
        #[arg(long)]
        trim_feed: bool,
        /// Confirm that the data directory of this former member is deleted, so that it is no longer named; may be repeated
        #[arg(long, value_name = "NODE", value_parser = crate::arguments::node_name)]
        forget: Vec<funk::NodeId>,
        /// Print the result as JSON
        #[arg(long)]
        json: bool,
        #[command(flatten)]
        connection: Connection,
    },
    /// Write all entities, timers and receipts to a file, as they are at one point in time
    Backup {
        /// The backup, or - for standard output (with --verify, standard input)
        file: PathBuf,
        /// Only check the existing file; needs no cluster
        #[arg(long)]
        verify: bool,
        /// Confirm that the file is overwritten although it is no earlier backup of this cluster, or the cluster is empty
        #[arg(long, conflicts_with = "verify")]
        replace: bool,
        /// Print the summary as JSON
        #[arg(long)]
        json: bool,
        #[command(flatten)]
        connection: Connection,
    },
    /// Load a backup, or any time of an archive, into the store that the nodes were started with; or put back some entities
    Restore(archive::restore::RestoreArgs),
    /// Copy every change to S3 or a folder until it is stopped, so that any time can be restored; the nodes need --feed
    Archive(archive::ArchiveArgs),
    /// Print each state that an archive has of one entity, with its time; needs no cluster
    History(archive::history::HistoryArgs),
    /// Stop all changes and timers; requests that write get a retryable error
    Suspend(Connection),
    /// End a suspension
    Resume(Connection),
    /// Open a new cluster whose nodes await a restore, when there is nothing to restore; changes no other cluster
    Init(Connection),
    /// Serve the store that the nodes were started with, as it is, instead of the one that the cluster remembers
    UseStore(Connection),
}

pub(crate) async fn run(StateArgs { command }: StateArgs) -> Result<u8, Failure> {
    if let Command::Backup {
        file,
        verify: true,
        json,
        ..
    } = &command
    {
        return backup::verify(file, *json);
    }
    if let Command::Timeline(arguments) = &command
        && let Some(url) = &arguments.archive
    {
        return arguments.print_from_archive(url).await;
    }
    if let Command::Discard {
        rejected: Some(id),
        all,
        ..
    } = &command
        && id.is_some() == *all
    {
        return Err(Failure::bad_arguments(
            "--rejected needs either an id or --all",
        ));
    }
    let (Command::Get { connection, .. }
    | Command::Timers { connection, .. }
    | Command::Jobs { connection, .. }
    | Command::Messages { connection, .. }
    | Command::Limits { connection, .. }
    | Command::Top { connection, .. }
    | Command::Usage { connection, .. }
    | Command::Compact { connection, .. }
    | Command::Retry { connection, .. }
    | Command::Resend { connection, .. }
    | Command::Cancel { connection, .. }
    | Command::Discard { connection, .. }
    | Command::Backup { connection, .. }
    | Command::Suspend(connection)
    | Command::Resume(connection)
    | Command::Init(connection)
    | Command::UseStore(connection)
    | Command::List { connection, .. }
    | Command::Find { connection, .. }
    | Command::Indexes { connection, .. }
    | Command::DropIndex { connection, .. }
    | Command::Changes(changes::ChangesArgs { connection, .. })
    | Command::Feed(changes::FeedArgs { connection, .. })
    | Command::Timeline(timeline::TimelineArgs { connection, .. })
    | Command::Export { connection, .. }
    | Command::Import { connection, .. }) = &command
    else {
        return match &command {
            Command::Console(arguments) => arguments.run().await,
            Command::Restore(arguments) => arguments.run().await,
            Command::Archive(arguments) => arguments.run().await,
            Command::History(arguments) => arguments.run().await,
            _ => unreachable!("all others have a connection"),
        };
    };
    let (client, addresses) = connection.start()?;
    let result = match connection.shards(&client, &addresses).await {
        Ok(shards) => execute(&command, &client, &addresses, shards).await,
        Err(failure) => Err(failure),
    };
    client.close().await;
    result
}

async fn execute(
    command: &Command,
    client: &funk::Client,
    addresses: &[std::net::SocketAddr],
    shards: u32,
) -> Result<u8, Failure> {
    let entities = &EntityClient::from(client.clone());
    let all = Shards {
        entities,
        count: shards,
    };
    let repair = match command {
        Command::Cancel { discard: true, .. } => Repair::Discard,
        Command::Cancel { .. } => Repair::Cancel,
        _ => Repair::Retry,
    };
    let result = match command {
        Command::Get {
            kind, key, rows, ..
        } => entities::get(all, kind, key, *rows).await,
        Command::Find { query, .. } => {
            // First, because a query would declare a listing of the mistyped kind.
            all.check_kind(&query.kind).await?;
            query.print(entities).await
        }
        Command::Indexes {
            skipped: true,
            json,
            ..
        } => indexes::print_skipped(entities, *json).await,
        Command::Indexes { json, .. } => indexes::print(entities, shards, *json).await,
        Command::Changes(arguments) => arguments.print(entities, shards).await,
        Command::Timeline(arguments) => arguments.print_from_feed(entities).await,
        Command::Feed(arguments) => arguments.run(entities).await,
        Command::DropIndex { kind, name, .. } => {
            indexes::remove(entities, kind, name.as_deref()).await
        }
        Command::Export { kind, .. } => entities::export(all, kind.as_deref()).await,
        Command::List { kind, json, .. } => entities::list(all, kind.as_deref(), *json).await,
        Command::Import { arguments, .. } => arguments.run(all).await,
        Command::Timers { json, .. } => {
            all.print(None, *json, |entities, shard, _| {
                items(entities.failing_timers(shard))
            })
            .await
        }
        Command::Jobs {
            kind: Some(kind),
            key: Some(key),
            filter,
            json,
            ..
        } => filter.print_of(all, kind, key, *json).await,
        Command::Jobs { filter, json, .. } => filter.print(all, *json).await,
        Command::Messages {
            rejected: true,
            kind: Some(kind),
            key: Some(key),
            json,
            ..
        } => {
            let messages = entities.rejected_messages_of(kind, key.clone().into());
            all.print_one(kind, *json, messages.boxed()).await
        }
        Command::Messages {
            rejected: true,
            json,
            ..
        } => {
            all.print(None, *json, |entities, shard, _| {
                entities.rejected_messages(shard).boxed()
            })
            .await
        }
        Command::Resend { kind, key, id, .. } => {
            rejected::take(entities, kind, key, *id, Action::Resend).await
        }
        Command::Discard {
            kind,
            key,
            rejected: Some(id),
            ..
        } => rejected::take(entities, kind, key, *id, Action::Discard).await,
        Command::Messages {
            kind: Some(kind),
            key: Some(key),
            ..
        } => {
            let lines = entities.export_messages(kind, key.clone().into());
            all.print_one(kind, true, lines.boxed()).await
        }
        Command::Messages {
            waiting: true,
            json,
            ..
        } => {
            all.print(None, *json, |entities, shard, _| {
                items(entities.waiting_messages(shard))
            })
            .await
        }
        Command::Messages { json, .. } => {
            all.print(None, *json, |entities, shard, _| {
                items(entities.failing_messages(shard))
            })
            .await
        }
        Command::Retry {
            kind: Some(kind),
            key: Some(key),
            filter: Filter { job: Some(job), .. },
            bulk: Bulk {
                revision: Some(revision),
                ..
            },
            ..
        }
        | Command::Cancel {
            kind: Some(kind),
            key: Some(key),
            filter: Filter { job: Some(job), .. },
            bulk: Bulk {
                revision: Some(revision),
                ..
            },
            ..
        } => {
            repair
                .run_one(entities, (kind, key.clone().into(), job), revision)
                .await
        }
        Command::Retry {
            kind: Some(kind),
            key: Some(key),
            filter,
            ..
        } => match &filter.job {
            Some(job) => {
                let job = filter.full_name(entities, (kind, key, job)).await?;
                failing::job_repaired(
                    entities.retry_job(kind, key.clone(), &job).await,
                    "the job is retried now",
                )
            }
            None => failing::repaired(
                entities.retry_message(kind, key.clone()).await,
                "the message is retried now",
            ),
        },
        Command::Cancel {
            kind: Some(kind),
            key: Some(key),
            filter: filter @ Filter { job: Some(job), .. },
            discard,
            ..
        } => {
            let job = &filter.full_name(entities, (kind, key, job)).await?;
            match discard {
                false => failing::job_aborted(
                    entities
                        .abort_job(kind, key.clone(), job, job_repairs::ABORT_REASON)
                        .await,
                ),
                true => failing::job_repaired(
                    entities.cancel_job(kind, key.clone(), job).await,
                    "the job was discarded",
                ),
            }
        }
        Command::Retry { filter, bulk, .. } | Command::Cancel { filter, bulk, .. } => {
            bulk.run(all, filter, repair).await
        }
        Command::Discard {
            kind,
            key,
            position: Some(position),
            ..
        } => failing::repaired(
            entities.discard_message(kind, key.clone(), *position).await,
            "the message was discarded",
        ),
        Command::Discard { kind, key, .. } => {
            match entities.discard_messages(kind, key.clone()).await {
                Ok(0) => Err(Failure::error(
                    "no message waits for this entity; see `funk state messages --waiting`",
                )),
                Ok(count) => crate::write_out([format!("{count} messages were discarded")]),
                Err(error) => Err(Failure::error(error)),
            }
        }
        Command::Limits { options, .. } => options.run(entities).await,
        Command::Top { limit, json, .. } => top::print(client, addresses, *limit, *json).await,
        Command::Usage { top, json, .. } => usage::print(entities, shards, *top, *json).await,
        Command::Compact {
            trim_feed,
            forget,
            json,
            ..
        } => compact::run(entities, forget, *trim_feed, *json).await,
        Command::Backup {
            file,
            replace,
            json,
            ..
        } => backup::write(entities, file, *replace, *json).await,
        Command::Console(_) | Command::Restore(_) | Command::Archive(_) | Command::History(_) => {
            unreachable!("these connect by themselves")
        }
        Command::Suspend(_) => done(
            entities.suspend().await,
            "all changes are suspended until `funk state resume` or a restore",
        ),
        Command::Resume(_) => done(entities.resume().await, "changes are accepted"),
        Command::Init(_) => match lineage::init(entities).await.map_err(Failure::error)? {
            true => crate::write_out(["the cluster now serves its empty store"]),
            false => crate::write_out(["the cluster's store is open already. Nothing has changed"]),
        },
        Command::UseStore(_) => done(
            entities.use_store().await,
            "the cluster now uses the store that its nodes were started with",
        ),
    };
    // Only after a failure, because a kind that has no entities may still have messages or indexes.
    if let Err(failure) = &result
        && let Command::Retry {
            kind: Some(kind), ..
        }
        | Command::Resend { kind, .. }
        | Command::Cancel {
            kind: Some(kind), ..
        }
        | Command::Discard { kind, .. }
        | Command::DropIndex { kind, .. } = command
        && let Err(unknown) = entities.check_kind(kind, shards).await
        && unknown.kind() == funk_state::ErrorKind::Invalid
    {
        return Err(Failure::error(format!("{}; {unknown}", failure.message)));
    }
    result
}

fn done(result: Result<(), funk_state::Error>, text: &str) -> Result<u8, Failure> {
    result
        .map_err(Failure::error)
        .and_then(|()| crate::write_out([text]))
}

/// Backslashes and invisible characters are escaped too, so that different keys look different.
fn kind_and_key(entity: &Exported) -> String {
    match (&entity.key, &entity.key_hex) {
        (Some(key), _) => format!("{} {}", entity.kind, key.escape_debug()),
        (None, hex) => format!("{} 0x{}", entity.kind, hex.as_deref().unwrap_or_default()),
    }
}

/// Shown on standard error if that is a terminal.
fn progress(length: Option<u64>, template: &str) -> ProgressBar {
    let style = ProgressStyle::with_template(template).expect("the template is valid");
    length
        .map_or_else(ProgressBar::no_length, ProgressBar::new)
        .with_style(style)
}
