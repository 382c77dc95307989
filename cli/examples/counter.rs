//! Typed messages, and state that the library keeps for each shard: counters in a folder that all owners share.
use std::collections::BTreeMap;
use std::time::Duration;

use funk::typed::{Handle, Keeper, Message, Typed};
use funk::{AcquireError, Cluster, FencedDir, NodeId, OwnedShard, ServiceRequest};
use funk_quic::{Authority, QuicConfig, QuicTransport};
use serde::{Deserialize, Serialize};
use tokio::sync::Mutex;

#[derive(Serialize, Deserialize)]
struct Add(i64);

impl Message for Add {
    type Reply = Result<i64, String>;
}

struct Counters(FencedDir);

impl Keeper for Counters {
    type State = Mutex<BTreeMap<String, i64>>;

    // Before this node serves the shard. The folder then rejects the tokens of earlier owners.
    async fn open(&self, owned: OwnedShard) -> Result<Self::State, AcquireError> {
        let file = self.0.read(&owned.shard.to_string(), owned.epoch).await;
        let file = file.map_err(|error| error.to_string())?;
        let counters = file.map(|file| serde_json::from_slice(&file)).transpose();
        let counters = counters.map_err(|error| error.to_string())?;
        Ok(Mutex::new(counters.unwrap_or_default()))
    }
}

impl Handle<Add> for Counters {
    async fn handle(
        &self,
        counters: &Self::State,
        Add(n): Add,
        request: &ServiceRequest,
    ) -> Result<i64, String> {
        let mut counters = counters.lock().await;
        let mut next = counters.clone();
        let sum = next.entry(String::from_utf8_lossy(&request.key).into());
        let sum = *sum.and_modify(|sum| *sum += n).or_insert(n);
        let file = serde_json::to_vec(&next).map_err(|error| error.to_string())?;
        let (shard, token) = (request.guard.shard(), request.guard.epoch());
        let written = self.0.write(&shard.to_string(), token, file).await;
        written.map_err(|error| error.to_string())?;
        *counters = next;
        Ok(sum)
    }
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let credentials = Authority::for_development()?.node_credentials(&NodeId::new("n1")?)?;
    let transport =
        QuicTransport::bind("127.0.0.1:0".parse()?, credentials, QuicConfig::default())?;
    let counters = Counters(FencedDir::open("counters")?);
    let cluster = Cluster::builder("counters", "n1")
        // Opening a shard writes its token to the disk, and the first request waits for all of them.
        .shards(32)
        .transport(transport)
        .service(Typed::new(counters).handles::<Add>())
        .start()
        .await?;

    println!("{} apples", cluster.ask("apples", Add(3)).await??);
    cluster.shutdown(Duration::from_secs(8)).await;
    Ok(())
}
