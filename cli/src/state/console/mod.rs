//! The console: a page, and the HTTP API behind it. `funk state console` and `funk dev` serve it. The console of a node shows no state.

pub(crate) mod access;
mod cluster;
#[cfg(unix)]
pub(crate) mod dev;
mod entity;
mod files;
pub(crate) mod http;
mod link;
mod lists;
mod load;
mod plans;
mod repairs;
mod session;
mod sweep;

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::extract::Request;
use axum::http::StatusCode;
use axum::middleware::{Next, from_fn, from_fn_with_state};
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use clap::Args;
use funk::Signals;
use funk_cluster::internal::server::{Limits, Port};
use funk_cluster::internal::web;
use funk_state::ErrorKind;
use funk_state::internal::views;

use super::connection::Connection;
use crate::arguments::{HostPort, host_port_or_port};
use crate::failure::Failure;
use access::Access;
use http::Rejection;
use session::Session;

/// A read that takes longer fails, so that the page does not wait through the retries of a client.
const READ_TIMEOUT: Duration = Duration::from_secs(8);

#[derive(Args, Debug)]
pub(super) struct ConsoleArgs {
    /// Port or loopback address of the page; 0 chooses a free port
    #[arg(long, value_name = "ADDR", default_value = "127.0.0.1:7400", value_parser = host_port_or_port)]
    http: HostPort,
    /// Let the page retry and cancel jobs, repair inboxes and set limits; it asks before each change
    #[arg(long)]
    allow_changes: bool,
    #[command(flatten)]
    connection: Connection,
}

impl ConsoleArgs {
    pub(super) async fn run(&self) -> Result<u8, Failure> {
        let addresses = self.http.addresses("--http")?;
        if let Some(open) = addresses.iter().find(|address| !address.ip().is_loopback()) {
            return Err(Failure::bad_arguments(format!(
                "--http: {open} is not a loopback address. To use the console from another machine, run it there, or forward its port with `ssh -L`"
            )));
        }
        let mut signals = Signals::new().map_err(Failure::error)?;
        let (listener, address) = web::listen("--http", &self.http).await?;
        let access = Access::for_operator(self.allow_changes);
        let url = access.url(address);
        let session = Arc::new(Session::new(self.connection.clone(), access));
        let served = async {
            check(&session).await?;
            let mode = match self.allow_changes {
                true => "it can make changes, and asks before each",
                false => "it only reads; --allow-changes lets it make repairs",
            };
            crate::write_out([
                format!("the console is at {url}"),
                format!("{mode}. Keep the token secret. Ctrl-C ends the console"),
            ])?;
            let is_own: fn(&IpAddr) -> bool = IpAddr::is_loopback;
            let guard = from_fn_with_state(is_own, access::same_origin);
            let routes = routes(session.clone()).layer(guard);
            Port::new(listener, Limits::of_console())
                .serve(routes)
                .await;
            Ok(())
        };
        let result = tokio::select! {
            () = signals.next() => Ok(()),
            result = served => result,
        };
        session.link().close().await;
        result.map(|()| 0)
    }
}

/// Reports a wrong address or certificate at once. An unavailable store is left to the page, which explains it.
async fn check(session: &Session) -> Result<(), Failure> {
    let (entities, _) = session.connect().await?;
    match tokio::time::timeout(READ_TIMEOUT, views::kinds(&entities)).await {
        Ok(Err(error)) if error.kind() == ErrorKind::Invalid => Err(Failure::error(error)),
        _ => Ok(()),
    }
}

fn routes(session: Arc<Session>) -> Router {
    let reads = Router::new()
        .route("/api/kinds", get(lists::kinds))
        .route("/api/kind", get(lists::kind))
        .route("/api/rejecting", get(lists::rejecting))
        .route("/api/indexes", get(lists::indexes))
        .route("/api/keys", get(lists::keys))
        .route("/api/key", get(lists::key))
        .route("/api/find", get(lists::find))
        .route("/api/jobs", get(lists::jobs))
        .route("/api/inboxes", get(lists::inboxes))
        .route("/api/timers", get(lists::timers))
        .route("/api/entity", get(entity::summary))
        .route("/api/entity/job", get(entity::timeline))
        .route("/api/entity/finished", get(entity::finished))
        .route("/api/entity/map", get(entity::map))
        .route("/api/entity/log", get(entity::log))
        .route("/api/entity/messages", get(entity::messages))
        .route("/api/entity/rejected", get(entity::rejected))
        .route("/api/entity/history", get(entity::history))
        .route("/api/top", get(load::top))
        .route("/api/limits", get(load::limits))
        .route("/api/feed", get(load::feed))
        .route_layer(from_fn(limit_time));
    reads
        .route("/api/cluster", get(cluster::describe))
        .route("/api/repair", post(repairs::repair))
        .route("/api/limits/set", post(repairs::set_limit))
        .route("/api/limits/unset", post(repairs::unset_limit))
        .route("/api/limits/resume", post(repairs::resume_limit))
        .route("/api/plan", get(plans::plan))
        .route("/api/plan/continue", post(plans::continue_plan))
        .route("/api/token", get(StatusCode::NO_CONTENT))
        .route_layer(from_fn_with_state(
            session.access.clone(),
            access::authorize,
        ))
        .with_state(session)
        .merge(files::routes())
}

async fn limit_time(request: Request, next: Next) -> Response {
    let response = tokio::time::timeout(READ_TIMEOUT, next.run(request)).await;
    response.unwrap_or_else(|_| {
        let seconds = READ_TIMEOUT.as_secs();
        Rejection::unavailable(format!("the cluster has not responded within {seconds} s"))
            .into_response()
    })
}
