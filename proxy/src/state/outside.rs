//! `--state-url-file`: transactions outside any request, for whoever can read that file.

use std::convert::Infallible;
use std::fs::File;
use std::io::{self, Write};
use std::path::Path;
use std::sync::Arc;

use axum::body::Body;
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use funk::Cluster;
use funk_http::EPOCH;
use funk_state::internal::blob::{Admitted, BlobRef, LogCursor, resumable_guard};
use funk_state::{Entities, EntityClient};
use http::StatusCode;
use http::header::{CONTENT_TYPE, LOCATION};
use serde_json::json;
use tokio::sync::{Semaphore, mpsc, oneshot};

use super::CURSOR;
use super::fault::Fault;
use super::operation::Operation;
use super::query::Query;
use super::request::Program;
use super::urls::{self, Call};

const MAX_OPEN: usize = 4_096;

/// Replaces the file in one step, so that the program never reads half of it.
pub(super) fn publish(path: &Path, url: &[u8]) -> io::Result<()> {
    if path
        .symlink_metadata()
        .is_ok_and(|metadata| !metadata.is_file())
    {
        return Err(io::Error::other("it is not a regular file"));
    }
    let (partial, mut options) = (path.with_added_extension("partial"), File::options());
    _ = std::fs::remove_file(&partial);
    #[cfg(unix)]
    std::os::unix::fs::OpenOptionsExt::mode(&mut options, 0o600);
    options
        .write(true)
        .create_new(true)
        .open(&partial)?
        .write_all(url)?;
    std::fs::rename(partial, path)
}

pub(super) struct Outside {
    cluster: Cluster,
    pub(super) entities: Arc<Entities>,
    pub(super) client: EntityClient,
    pub(super) program: Arc<Program>,
    open: Arc<Semaphore>,
}

impl Outside {
    pub(super) fn new(cluster: Cluster, entities: Entities, program: Arc<Program>) -> Self {
        Self {
            client: cluster.clone().into(),
            cluster,
            entities: Arc::new(entities),
            program,
            open: Arc::new(Semaphore::new(MAX_OPEN)),
        }
    }

    /// Responds with a state URL for one transaction. It is bound to the present epoch, so the condition holds until its commit.
    pub(super) async fn begin(&self, query: &str) -> Result<Response, Fault> {
        let mut query = Query::new(query)?;
        let (key, wanted) = (Bytes::from(query.key()?), query.parse::<u64>("epoch")?);
        let (kind, is_pipelined) = (query.kind()?, query.parse("pipelined")? == Some(true));
        query.end()?;
        let permit = self
            .open
            .clone()
            .try_acquire_owned()
            .map_err(|_| Fault::too_many_transactions(MAX_OPEN))?;
        let (shard, map) = (
            self.cluster.shard_of(&key).ok_or_else(Fault::not_owner)?,
            self.cluster.shard_map(),
        );
        let (borrowed, socket_guard) = self.program.socket_guards.borrow(shard).unzip();
        let guard = resumable_guard(&self.cluster, shard);
        let guard = guard.map(|guard| funk_http::internal::proxy::shard(guard, key.clone()));
        let guard = guard.or(borrowed.filter(|guard| guard.is_valid()));
        let epoch = guard
            .as_ref()
            .map_or(map.epoch(shard), |guard| guard.epoch())
            .0;
        let guard = match guard {
            _ if wanted.is_some_and(|wanted| wanted != epoch) => return Err(Fault::other_epoch()),
            None if map.owner(shard) != Some(self.cluster.instance()) => {
                return Err(Fault::other_owner());
            }
            guard => guard.ok_or_else(Fault::not_owner)?,
        };
        let entity = BlobRef::guarded(&self.entities, &guard, key).with_kind(kind);
        let has_timers = self.program.has_timers(entity.kind());
        let admitted = guard.run(entity.admit(None, has_timers)).await;
        let Admitted::New(admission) = admitted.ok_or_else(Fault::not_owner)?? else {
            unreachable!("there is no idempotency key");
        };
        let mut session = self.program.session(admission, guard);
        session.is_pipelined = is_pipelined;
        session.socket_guards = Some(self.program.socket_guards.clone());
        let cursor = LogCursor::since(Some(session.seen())).to_string();
        let cursor = cursor.try_into().expect("Base64 is valid in a header");
        let headers = [
            (LOCATION, session.url.header()),
            (EPOCH, epoch.into()),
            (CURSOR, cursor),
        ];
        self.cluster.environment().spawn(async move {
            session.serve_one_transaction().await;
            drop((permit, socket_guard));
        });
        Ok((StatusCode::CREATED, headers).into_response())
    }

    /// `POST URL/submit`: commits, and responds before that is durable. The outcome follows as the body. `next` begins another transaction.
    pub(super) async fn submit(
        &self,
        session: mpsc::Sender<Call>,
        changes: Vec<Operation>,
        next: &str,
    ) -> Result<Response, Fault> {
        // Once the changes have the lock, no later transaction can overtake them.
        urls::call(&session, Operation::Submit(changes))
            .await
            .ok_or_else(Fault::gone)??;
        let (reply, committed) = oneshot::channel();
        let commit = Call {
            operation: Operation::Commit,
            reply,
        };
        session.send(commit).await.map_err(|_| Fault::gone())?;
        let outcome = futures_util::stream::once(async {
            let committed = committed.await;
            let outcome = match committed.unwrap_or_else(|_| Err(Fault::interrupted())) {
                Ok(_) => json!({"status": 204}),
                Err(fault) => json!({"status": fault.status.as_u16(), "text": fault.text}),
            };
            Ok::<_, Infallible>(outcome.to_string())
        });
        let next = self.begin(next).await.ok();
        let next = next.map(|begun| begun.into_parts().0.headers);
        let json = [(CONTENT_TYPE, "application/json")];
        Ok((StatusCode::ACCEPTED, next, json, Body::from_stream(outcome)).into_response())
    }
}
