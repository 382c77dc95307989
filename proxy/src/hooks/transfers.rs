//! The requests to `--export` and `--import`. They come in bursts while shards are paused, so they reuse their connections.

use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use bytes::Bytes;
use funk::internal::lock;
use http::{HeaderMap, Response};

use crate::upstream::Upstream;
use crate::upstream::client::HookConnection;

/// Far below the keep-alive timeout of any server, so that none closes a connection just as it is reused.
const IDLE_TIMEOUT: Duration = Duration::from_millis(100);

/// One of the two hooks.
pub(crate) struct TransferHook {
    pub(crate) path: String,
    program: Upstream,
    /// Each with the time until which it may be reused.
    idle: Mutex<Vec<(HookConnection, Instant)>>,
}

impl TransferHook {
    pub(crate) fn new(path: String, program: Upstream) -> Arc<Self> {
        let idle = Mutex::default();
        Arc::new(Self {
            path,
            program,
            idle,
        })
    }

    /// Closes the connections that have expired, and returns the others.
    fn idle(&self) -> MutexGuard<'_, Vec<(HookConnection, Instant)>> {
        let (mut idle, now) = (lock(&self.idle), Instant::now());
        idle.retain(|(connection, until)| now < *until && !connection.probe().is_closed());
        idle
    }

    fn keep(self: Arc<Self>, connection: HookConnection) {
        self.idle()
            .push((connection, Instant::now() + IDLE_TIMEOUT));
        tokio::spawn(async move {
            tokio::time::sleep(IDLE_TIMEOUT).await;
            drop(self.idle());
        });
    }

    /// Fails unless `process` has responded. A program that hangs must not delay the move of its shards.
    pub(crate) async fn post(
        self: Arc<Self>,
        process: u64,
        headers: HeaderMap,
        body: Bytes,
        max_kept: usize,
    ) -> Result<Response<Vec<u8>>, String> {
        let program = &self.program;
        let post = async {
            let idle = self.idle().pop();
            let mut connection = match idle {
                Some((connection, _)) => connection,
                None => program
                    .open(&self.path)
                    .await
                    .map_err(|error| error.to_string())?,
            };
            let response = connection.post(headers, body, max_kept).await?;
            if connection.stays_open() && program.acquired.keeps_connections() {
                self.clone().keep(connection);
            }
            Ok(response)
        };
        let response = tokio::select! {
            biased;
            () = program.health.hangs() => Err("it hangs".to_owned()),
            response = post => response,
        };
        let response = response.map_err(|reason| format!("the program at {program}: {reason}"))?;
        match program.acquired.generation() == Some(process) {
            true => Ok(response),
            false => Err("the program has restarted".to_owned()),
        }
    }
}
