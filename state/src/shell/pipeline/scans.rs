//! The task that sends the scans of all readers to the store.

use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::unfold;
use tokio::sync::mpsc::UnboundedReceiver;
use tokio::sync::oneshot;

use super::{Pipeline, fill};
use crate::shell::gateway::{SCANS_PER_REQUEST, each};
use crate::shell::shards::QueuedScan;

const REQUESTS_IN_FLIGHT: usize = 3;
/// How long scans gather behind a request that is in flight. A database spends more on a request than on twenty small scans.
const GATHER_TIMEOUT: Duration = Duration::from_millis(5);

impl Pipeline {
    pub(crate) async fn scan_ranges(self: Arc<Self>, queue: UnboundedReceiver<QueuedScan>) {
        let pipeline = &*self;
        let next = |(mut queue, previous): (_, oneshot::Receiver<()>)| async move {
            let mut queued = fill(Vec::new(), &mut queue, SCANS_PER_REQUEST).await;
            if queued.len() < SCANS_PER_REQUEST && !pipeline.gateway.reads_locally() {
                pipeline
                    .node
                    .environment()
                    .timeout(GATHER_TIMEOUT, previous)
                    .await;
                queued = fill(queued, &mut queue, SCANS_PER_REQUEST).await;
            }
            let (in_flight, ended) = oneshot::channel();
            Some(((queued, in_flight), (queue, ended)))
        };
        let (_, ended) = oneshot::channel();
        unfold((queue, ended), next)
            .for_each_concurrent(REQUESTS_IN_FLIGHT, |(queued, in_flight)| async move {
                pipeline.send_scans(queued).await;
                drop(in_flight);
            })
            .await;
    }

    async fn send_scans(&self, mut queued: Vec<QueuedScan>) {
        queued.retain(|(_, reader)| !reader.is_closed());
        let (scans, readers): (Vec<_>, Vec<_>) = queued.into_iter().unzip();
        if !scans.is_empty()
            && let Ok(results) = self
                .gateway
                .request(each(scans.len(), self.gateway.store.scan(&scans)))
                .await
        {
            for (reader, result) in readers.into_iter().zip(results) {
                _ = reader.send(result);
            }
        }
    }
}
