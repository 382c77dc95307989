//! A node's connections.
//!
//! Unlike in a general-purpose pool, two things outlive a request that is dropped, and count against the limit meanwhile: an attempt
//! to connect, which may have dead hosts to get past, and a statement, until the server has cancelled it.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, Mutex, MutexGuard, Weak};
use std::time::Duration;

use funk::internal::lock;
use funk::runtime::Environment;
use futures_util::future::join;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot};
use tokio_postgres::error::SqlState;
use tokio_postgres::types::{ToSql, Type};
use tokio_postgres::{AsyncMessage, Client, Row};

use super::cancel::Canceller;
use super::connect::{Connection, Connector};
use super::{VANISHED, describe};
use crate::store::StoreError;

/// For a claim, a commit, three loads and a scan, and for `UNBLOCK` or an export beside them.
const CONNECTIONS: usize = 8;
/// Cancelling is repeated, because it has no effect on a statement that has not started yet.
const CANCEL_INTERVAL: Duration = Duration::from_millis(200);
/// After this long the server counts as dead, and the connection is needed for its successor.
const CANCEL_TIMEOUT: Duration = Duration::from_secs(5);

pub(super) type Parameter<'a> = (&'a (dyn ToSql + Sync), Type);

pub(super) struct Pool {
    connector: Connector,
    /// One for each connection that is not idle. A connection is opened only if none is idle, so this limits all of them.
    permits: Arc<Semaphore>,
    idle: Mutex<Vec<Session>>,
    /// Set once the default isolation level has failed a statement. Overriding it costs two more round trips.
    sets_isolation: AtomicBool,
    /// Connections belong to no node's tasks.
    environment: Environment,
}

struct Session {
    client: Client,
    /// Passes the permit to [`drive`], which holds it until the connection is closed.
    close: oneshot::Sender<OwnedSemaphorePermit>,
}

/// A session in use.
pub(super) struct Checkout {
    pool: Arc<Pool>,
    held: Option<(Session, OwnedSemaphorePermit)>,
    is_reusable: bool,
}

impl Checkout {
    pub(super) fn client(&self) -> &Client {
        &self
            .held
            .as_ref()
            .expect("it is held until the drop")
            .0
            .client
    }
}

impl Drop for Checkout {
    fn drop(&mut self) {
        match self.held.take() {
            Some((session, _permit)) if self.is_reusable => self.pool.idle().push(session),
            Some((session, permit)) => drop(session.close.send(permit)),
            None => {}
        }
    }
}

impl Pool {
    pub(super) fn new(connector: Connector) -> Arc<Self> {
        Arc::new(Self {
            connector,
            permits: Arc::new(Semaphore::new(CONNECTIONS)),
            idle: Mutex::default(),
            sets_isolation: AtomicBool::new(false),
            environment: Environment::system(),
        })
    }

    fn idle(&self) -> MutexGuard<'_, Vec<Session>> {
        lock(&self.idle)
    }

    async fn check_out(self: &Arc<Self>) -> Result<Checkout, String> {
        let permit = self
            .permits
            .clone()
            .acquire_owned()
            .await
            .expect("the semaphore is never closed");
        let pool = self.clone();
        let checkout = |session| Checkout {
            pool,
            held: Some((session, permit)),
            is_reusable: true,
        };
        if let Some(session) =
            std::iter::from_fn(|| self.idle().pop()).find(|session| !session.client.is_closed())
        {
            return Ok(checkout(session));
        }
        let pool = self.clone();
        let connecting = self.environment.spawn(async move {
            let (client, connection, canceller) = pool.connector.connect().await?;
            let (close, closing) = oneshot::channel();
            pool.environment
                .spawn(drive(connection, canceller, closing, Arc::downgrade(&pool)));
            Ok(checkout(Session { client, close }))
        });
        connecting.await.map_err(|error| error.to_string())?
    }

    /// A connection that is closed after its use.
    pub(super) async fn take(self: &Arc<Self>) -> Result<Checkout, StoreError> {
        let mut checkout = self
            .check_out()
            .await
            .map_err(|error| StoreError::NotApplied(format!("PostgreSQL: {error}")))?;
        checkout.is_reusable = false;
        Ok(checkout)
    }

    /// Runs one transaction. A statement without parameters may be several, and returns no rows.
    pub(super) async fn query(
        self: &Arc<Self>,
        sql: &str,
        parameters: &[Parameter<'_>],
    ) -> Result<Vec<Row>, StoreError> {
        let mut checkout = self.take().await?;
        let result = self.run(checkout.client(), sql, parameters).await;
        // After an error the server may have become a read-only replica, and a late cancel request could hit the next statement.
        checkout.is_reusable = result.is_ok();
        result.map_err(|error| {
            // The warning about an outage quotes whichever request has failed last, so each must name the remedy.
            let hint = match error.code() {
                Some(&SqlState::UNDEFINED_TABLE) => format!("; the table {VANISHED}"),
                _ => String::new(),
            };
            StoreError::Unknown(describe(&error) + &hint)
        })
    }

    async fn run(
        &self,
        client: &Client,
        sql: &str,
        parameters: &[Parameter<'_>],
    ) -> Result<Vec<Row>, tokio_postgres::Error> {
        if parameters.is_empty() {
            return client.batch_execute(sql).await.map(|()| Vec::new());
        }
        if !self.sets_isolation.load(Relaxed) {
            match client.query_typed(sql, parameters).await {
                Err(error) if error.code() == Some(&SqlState::T_R_SERIALIZATION_FAILURE) => {
                    self.sets_isolation.store(true, Relaxed)
                }
                result => return result,
            }
        }
        client
            .batch_execute("BEGIN ISOLATION LEVEL READ COMMITTED")
            .await?;
        let rows = client.query_typed(sql, parameters).await?;
        client.batch_execute("COMMIT").await?;
        Ok(rows)
    }
}

/// Does a connection's IO. Once its session is dropped, the connection closes as soon as no statement is in flight.
async fn drive(
    mut connection: Connection,
    canceller: Canceller,
    closing: oneshot::Receiver<OwnedSemaphorePermit>,
    pool: Weak<Pool>,
) {
    let is_closed = AtomicBool::new(false);
    let mut io = pin!(async {
        while let Some(Ok(message)) = poll_fn(|context| connection.poll_message(context)).await {
            // A commit whose wait for a synchronous standby is cancelled reports success after this warning.
            if matches!(message, AsyncMessage::Notice(notice) if notice.file() == Some("syncrep.c"))
            {
                break;
            }
        }
        is_closed.store(true, Relaxed);
    });
    let _permit = tokio::select! {
        () = &mut io => return,
        permit = closing => permit,
    };
    let environment = Environment::current();
    if environment
        .timeout(CANCEL_INTERVAL, &mut io)
        .await
        .is_some()
    {
        return;
    }
    // A backend that waits for a lock does not notice that its client has left.
    let cancel = async {
        while !is_closed.load(Relaxed) {
            if let Err(error) = canceller.cancel().await {
                tracing::debug!(%error, "a statement could not be cancelled");
            }
            environment.sleep(CANCEL_INTERVAL).await;
        }
    };
    if environment
        .timeout(CANCEL_TIMEOUT, join(io, cancel))
        .await
        .is_none()
        && let Some(pool) = pool.upgrade()
    {
        // Each of them would cost another request its timeout.
        pool.idle().clear();
    }
}
