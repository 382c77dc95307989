//! The program's hooks for planned moves: `--prepare`, `--export` and `--import`.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::{Buf, BufMut, Bytes};
use clap::Args;
use funk::internal::lock;
use funk::limits::MAX_EXPORT_BYTES;
use funk::moves::{ExportRequest, Exported, GainedShard, IncomingShard, Transferred};
use funk::{Cluster, Epoch, OwnedShard, ShardId};
use funk_http::{EPOCH, SHARD};
use futures_util::{StreamExt, stream};
use http::header::{CONTENT_LENGTH, CONTENT_TYPE, TRANSFER_ENCODING};
use http::{HeaderMap, HeaderName, HeaderValue, StatusCode, Version};
use serde_json::json;
use tokio::sync::{Mutex as AsyncMutex, OwnedMutexGuard};

use crate::hooks::transfers::TransferHook;
use crate::upstream::Upstream;
use crate::upstream::acquired::list;
use crate::upstream::client::{parse_hook, parse_path};

/// Says what a body of state is: `bulk`, `changes` or `whole`.
const PART: HeaderName = HeaderName::from_static("funk-part");
/// Identifies a bulk to the process that exported it.
const MARK: HeaderName = HeaderName::from_static("funk-mark");
/// Below the five connections that Python's servers let wait by default.
const MAX_CONCURRENT_IMPORTS: usize = 4;
/// How long an import or a cancellation waits for the response to an earlier one.
const EARLIER_REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
/// What `--prepare` gets in place of a token. Every store that checks tokens rejects it.
const NO_TOKEN: Epoch = Epoch(0);

/// How the program takes part in planned moves.
#[derive(Args, Clone, Debug)]
pub(crate) struct MoveArgs {
    /// Path of the program to which shards are posted while another node still serves them, or grpc:/SERVICE/METHOD. Their move
    /// waits for the response, up to --prepare-timeout
    #[arg(long, value_name = "PATH", value_parser = parse_hook)]
    pub(crate) prepare: Option<String>,
    /// Path of the program that responds with a shard's state, which goes to its next owner
    #[arg(long, value_name = "PATH", value_parser = parse_path, requires_all = ["import", "acquire"])]
    pub(crate) export: Option<String>,
    /// Path of the program to which that state is posted
    #[arg(long, value_name = "PATH", value_parser = parse_path, requires = "export")]
    pub(crate) import: Option<String>,
}

pub(crate) struct Moves {
    pub(crate) hooks: MoveArgs,
    program: Upstream,
    export: Option<Arc<TransferHook>>,
    import: Option<Arc<TransferHook>>,
    /// Where cancellations are posted.
    cancel: Option<String>,
    /// Locked until the program has responded to an import or a cancellation of the shard. Otherwise the handler of an abandoned
    /// request could overwrite a later import.
    turns: Mutex<BTreeMap<ShardId, Arc<AsyncMutex<()>>>>,
    /// Which process has imported the bulk of each shard.
    bulks: Mutex<BTreeMap<ShardId, u64>>,
    /// Which process has imported the final state of each shard, for which epoch. `--acquire` may be repeated, but an import must not.
    imported: Mutex<BTreeMap<ShardId, (Epoch, u64)>>,
}

fn without_token(shard: ShardId) -> OwnedShard {
    OwnedShard {
        shard,
        epoch: NO_TOKEN,
    }
}

impl Moves {
    pub(crate) fn new(hooks: MoveArgs, acquire: Option<String>, program: Upstream) -> Self {
        let hook = |path: &Option<String>| Some(TransferHook::new(path.clone()?, program.clone()));
        Self {
            export: hook(&hooks.export),
            import: hook(&hooks.import),
            cancel: hooks.prepare.clone().or(acquire),
            turns: Mutex::default(),
            hooks,
            program,
            bulks: Mutex::default(),
            imported: Mutex::default(),
        }
    }

    /// Imports the bulks, and then posts the shards to `--prepare`.
    pub(crate) async fn prepare(&self, shards: Vec<IncomingShard>) -> Result<(), String> {
        let listed: Vec<_> = shards
            .iter()
            .map(|incoming| without_token(incoming.shard))
            .collect();
        let import = |incoming: IncomingShard| async move {
            let Some(bulk) = incoming.bulk else {
                return Ok(());
            };
            let process = self
                .import(without_token(incoming.shard), "bulk", bulk)
                .await?;
            lock(&self.bulks).insert(incoming.shard, process);
            Ok(())
        };
        let imports = stream::iter(shards)
            .map(import)
            .buffer_unordered(MAX_CONCURRENT_IMPORTS);
        let imported: Vec<Result<(), String>> = imports.collect().await;
        if let Some(hook) = &self.hooks.prepare {
            self.program.ask(hook, Some(list(&listed))).await?;
        }
        imported.into_iter().collect()
    }

    /// A program that does not know of cancellations sees an empty list.
    pub(crate) async fn cancel(&self, shards: &[ShardId]) -> Result<(), String> {
        self.forget(shards.iter().copied());
        let Some(hook) = self.cancel.clone() else {
            return Ok(());
        };
        let mut turns = Vec::new();
        for &shard in BTreeSet::from_iter(shards) {
            turns.push(self.turn(shard).await?);
        }
        let cancelled: Vec<_> = shards
            .iter()
            .map(|shard| json!({"shard": shard.0}))
            .collect();
        let body = json!({"shards": [], "cancelled": cancelled});
        let program = self.program.clone();
        finish(turns, async move {
            program.ask(&hook, Some(body.to_string())).await
        })
        .await
    }

    async fn turn(&self, shard: ShardId) -> Result<OwnedMutexGuard<()>, String> {
        let turn = lock(&self.turns).entry(shard).or_default().clone();
        let turn = tokio::time::timeout(EARLIER_REQUEST_TIMEOUT, turn.lock_owned()).await;
        turn.map_err(|_| format!("it has not responded to an earlier request for shard {shard}"))
    }

    pub(crate) fn forget(&self, shards: impl Iterator<Item = ShardId>) {
        for shard in shards {
            lock(&self.bulks).remove(&shard);
            lock(&self.imported).remove(&shard);
        }
    }

    pub(crate) async fn export(&self, request: ExportRequest) -> Result<Option<Exported>, String> {
        let Some(hook) = &self.export else {
            return Ok(None);
        };
        let process = self.process()?;
        // A mark means nothing to a later process.
        let since = request
            .since
            .and_then(|mut mark| (mark.try_get_u64() == Ok(process)).then_some(mark));
        let body = json!({
            "shard": request.owned.shard.0,
            "epoch": request.owned.epoch.0,
            "final": request.is_final,
            "since": since.as_deref().map(String::from_utf8_lossy),
        });
        let headers = [(CONTENT_TYPE, HeaderValue::from_static("application/json"))];
        // One byte more, so that the library sees and reports a state that is too large.
        let posted = hook.clone().post(
            process,
            HeaderMap::from_iter(headers),
            body.to_string().into(),
            MAX_EXPORT_BYTES + 1,
        );
        let hook = &hook.path;
        let (head, state) = posted.await?.into_parts();
        let exported = match head.headers.get(PART).is_some_and(|part| part == "changes") {
            _ if head.status == StatusCode::NO_CONTENT => return Ok(None),
            // A crash would look like the end of the body.
            _ if head.version < Version::HTTP_2
                && !head.headers.contains_key(CONTENT_LENGTH)
                && !head.headers.contains_key(TRANSFER_ENCODING) =>
            {
                return Err(format!(
                    "{hook} must respond with a Content-Length, or in chunks"
                ));
            }
            true if since.is_none() => {
                return Err(format!(
                    "{hook} responded with changes, but `since` was null"
                ));
            }
            true => Exported::changes(state),
            false => Exported::whole(state),
        };
        Ok(Some(match head.headers.get(MARK) {
            Some(own) => {
                let mut mark = process.to_be_bytes().to_vec();
                mark.put_slice(own.as_bytes());
                exported.with_mark(mark)
            }
            None => exported,
        }))
    }

    /// Imports the final states. Returns the running process, and the shards whose current state it has.
    pub(crate) async fn import_final(
        &self,
        cluster: &Cluster,
        shards: &[GainedShard],
    ) -> (Option<u64>, BTreeSet<ShardId>) {
        let imports = stream::iter(shards.to_vec()).map(|gained| self.import_once(gained));
        let results: Vec<_> = imports
            .buffer_unordered(MAX_CONCURRENT_IMPORTS)
            .collect()
            .await;
        let failures: Vec<String> = results.into_iter().filter_map(Result::err).collect();
        if shards
            .iter()
            .any(|gained| gained.state != Transferred::Missing)
        {
            cluster.report_hook(
                "import",
                failures.first().map_or(Ok(()), |error| Err(error.as_str())),
            );
        }
        if let Some(error) = failures.first() {
            tracing::warn!(
                error,
                shards = failures.len(),
                "the program gets shards without their state"
            );
        }
        let process = self.process().ok();
        let owned = shards.iter().map(|gained| gained.owned);
        let current =
            owned.filter(|owned| process.is_some_and(|process| self.has_imported(*owned, process)));
        (process, current.map(|owned| owned.shard).collect())
    }

    fn has_imported(&self, owned: OwnedShard, process: u64) -> bool {
        lock(&self.imported).get(&owned.shard) == Some(&(owned.epoch, process))
    }

    async fn import_once(
        &self,
        GainedShard { owned, state, .. }: GainedShard,
    ) -> Result<(), String> {
        let (part, state) = match state {
            Transferred::Whole(state) => ("whole", state),
            Transferred::Changes(state) => ("changes", state),
            _ => return Ok(()),
        };
        let process = self.process()?;
        if self.has_imported(owned, process) {
            return Ok(());
        }
        // Removed first: after an import that fails, the bulk may hold some of the changes.
        if lock(&self.bulks).remove(&owned.shard) != Some(process) && part == "changes" {
            return Err("it has lost the bulk that the changes refer to".to_owned());
        }
        if self.import(owned, part, state).await? == process {
            lock(&self.imported).insert(owned.shard, (owned.epoch, process));
        }
        Ok(())
    }

    /// Returns the process that has accepted the state.
    async fn import(
        &self,
        owned: OwnedShard,
        part: &'static str,
        state: Bytes,
    ) -> Result<u64, String> {
        let hook = self.import.as_ref().ok_or("there is no --import")?;
        let headers = HeaderMap::from_iter([
            (
                CONTENT_TYPE,
                HeaderValue::from_static("application/octet-stream"),
            ),
            (SHARD, owned.shard.0.into()),
            (EPOCH, owned.epoch.0.into()),
            (PART, HeaderValue::from_static(part)),
        ]);
        let turn = self.turn(owned.shard).await?;
        let process = self.process()?;
        finish(turn, hook.clone().post(process, headers, state, 0)).await?;
        Ok(process)
    }

    fn process(&self) -> Result<u64, String> {
        let generation = self.program.acquired.generation();
        generation.ok_or_else(|| "the program has restarted".to_owned())
    }
}

/// Holds `turn` until the request has its response, even if the caller gives up.
async fn finish<T: Send + 'static>(
    turn: impl Send + 'static,
    request: impl Future<Output = Result<T, String>> + Send + 'static,
) -> Result<T, String> {
    let task = tokio::spawn(async move {
        let _turn = turn;
        request.await
    });
    task.await.map_err(|error| error.to_string())?
}
