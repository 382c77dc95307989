//! Requests to each member's copy of the store: whether a backup fits (rule D17), and to compact its files (rule D18).
//!
//! An operator calls the owner of shard 0, which opens a stream to the member. Only nodes can open such streams.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use funk::internal::extension::Extension;
use funk::transport::{BoxFuture, Stream};
use funk::wal::volume::Lane;
use funk::{Cluster, MemberInfo, MemberKind, MemberState, NodeId, ServiceError, ServiceRequest};
use futures_util::future::try_join_all;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::LogStore;
pub(crate) use super::compaction::Stage;
use super::space::on_disk;
use crate::mutants::{Mutant, mutated};
use crate::store::batch::{BackupSize, ROW_OVERHEAD_BYTES};
use crate::types::error::{Error, ErrorKind};

pub(super) const SERVICE: &str = "funk.entities.store";
const TIMEOUT: Duration = Duration::from_secs(5);
const MAX_RESPONSE_BYTES: u64 = 64 << 10;

/// Encoded by position: append only.
#[derive(Serialize, Deserialize)]
enum Request {
    /// Responds with the reason why it does not fit, if any.
    CheckRoom(BackupSize),
    /// Begins the compaction with this id, unless it has begun. Responds with its [`Stage`].
    Compact(u64),
}

/// The nodes that receive the log, whether or not they run.
pub(super) fn with_log(cluster: &Cluster) -> Vec<MemberInfo> {
    let mut members = cluster.members();
    members
        .retain(|member| member.kind != MemberKind::NonMember && member.state != MemberState::Left);
    members
}

fn encode(value: &impl Serialize) -> Bytes {
    postcard::to_stdvec(value)
        .expect("plain data always encodes")
        .into()
}

async fn ask<T: DeserializeOwned>(
    cluster: &Cluster,
    member: &NodeId,
    request: Request,
) -> Result<T, Error> {
    let exchange = async {
        let mut stream = cluster
            .open_stream(member, SERVICE, encode(&request))
            .await
            .ok()?;
        let mut response = Vec::new();
        (&mut stream.recv)
            .take(MAX_RESPONSE_BYTES)
            .read_to_end(&mut response)
            .await
            .ok()?;
        postcard::from_bytes(&response).ok()
    };
    let response = cluster.environment().timeout(TIMEOUT, exchange).await;
    let silent = || {
        Error::new(
            ErrorKind::Unavailable,
            format!("{member} does not respond; start it, or remove it from the cluster"),
        )
    };
    response.flatten().ok_or_else(silent)
}

/// Begins or continues the compaction of one member.
pub(crate) async fn compact(cluster: &Cluster, member: &NodeId, id: u64) -> Result<Stage, Error> {
    let mut members = cluster.members().into_iter();
    match members.find(|known| known.node == *member) {
        Some(known) if !matches!(known.state, MemberState::Left | MemberState::Failed) => {
            ask(cluster, member, Request::Compact(id)).await
        }
        _ => Ok(Stage::Failed(format!(
            "it is not running. Start it, or delete its data directory and add `--forget {member}`"
        ))),
    }
}

impl LogStore {
    /// Fails unless a backup fits on every running member.
    pub(crate) async fn check_room(
        &self,
        cluster: &Cluster,
        size: BackupSize,
    ) -> Result<(), Error> {
        let asks_all = !mutated(Mutant::RestoreChecksOneDisk);
        let mut members = with_log(cluster);
        members.retain(|member| {
            member.node == *cluster.node_id() || asks_all && member.state != MemberState::Failed
        });
        let check = async |MemberInfo { node, .. }| match ask::<Option<String>>(
            cluster,
            &node,
            Request::CheckRoom(size),
        )
        .await?
        {
            Some(reason) => Err(Error::new(
                ErrorKind::Full,
                format!("nothing was restored, because on {node} {reason}"),
            )),
            None => Ok(()),
        };
        try_join_all(members.into_iter().map(check)).await.map(drop)
    }

    /// Why a backup cannot replace this node's rows. That of a store at its limit must fit, with the commits that have passed the limit.
    async fn lack_of_room(&self, size: BackupSize) -> Option<String> {
        let counted = size
            .bytes
            .saturating_add(size.rows.saturating_mul(ROW_OVERHEAD_BYTES as u64));
        let disk = self.disk_space().await;
        let limit = self.limit_bytes();
        if counted > limit.saturating_add(limit / 8 + self.reply_bytes().1) {
            return Some(format!(
                "the backup needs {counted} bytes, and the log store's limit is {limit}; raise it, or restore into PostgreSQL"
            ));
        }
        let disk = disk?;
        let needed = size.file_bytes.unwrap_or(on_disk(counted));
        let replaced = match self.pins_extents().await {
            true => 0,
            false => self.file_bytes().await,
        };
        let room = (disk.available + replaced).saturating_sub(disk.reserve());
        let mib = |bytes: u64| bytes.div_ceil(1 << 20);
        (needed > room).then(|| {
            format!("the backup needs {} MiB, and the disk has {} MiB to spare beside its reserve of {} MiB; enlarge it, or free some space", mib(needed), room >> 20, mib(disk.reserve()))
        })
    }

    /// The bytes that the file takes on the disk.
    pub(super) async fn file_bytes(&self) -> u64 {
        let Some(file) = self.database() else {
            return 0;
        };
        let allocated = self
            .volume()
            .read(Lane::Background, move || file.allocated().ok());
        allocated.await.flatten().unwrap_or(0)
    }
}

impl Extension for LogStore {
    fn call(self: Arc<Self>, _: ServiceRequest) -> BoxFuture<'static, Result<Bytes, ServiceError>> {
        Box::pin(async { Err("this service takes no calls".into()) })
    }

    fn stream(self: Arc<Self>, head: Bytes, mut stream: Stream) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let response = match postcard::from_bytes(&head) {
                Ok(Request::CheckRoom(size)) => encode(&self.lack_of_room(size).await),
                Ok(Request::Compact(id)) => encode(&self.compact(id)),
                Err(_) => return,
            };
            // The caller asks again if the response is lost.
            _ = stream.send.write_all(&response).await;
            _ = stream.send.shutdown().await;
        })
    }
}
