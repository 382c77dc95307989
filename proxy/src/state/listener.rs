//! The loopback listener for state URLs. It turns the program's requests into operations of their sessions.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use axum::response::{IntoResponse, Response};
use axum::serve::Listener;
use funk::runtime::Environment;
use funk_state::limits::MAX_STATE_BYTES;
use futures_util::FutureExt;
use http::{Method, Request};
use http_body_util::BodyExt;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::net::TcpListener;

use super::fault::Fault;
use super::find::find;
use super::operation::Operation;
use super::outside::Outside;
use super::protocol::MAX_BATCH_BYTES;
use super::reply::Reply;
use super::schedules::{check_schedule, set_schedule};
use super::urls::{Urls, call};
use super::{tail, waits};

/// How long a connection beyond the budget of files may take to send its request and get the error.
const REJECTION_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a connection may wait for the head of a request. Common clients close their idle connections sooner, after at most 90 s.
const IDLE_TIMEOUT: Duration = Duration::from_secs(125);

pub(super) async fn serve(urls: Arc<Urls>, mut listener: TcpListener, outside: Arc<Outside>) {
    urls.follow_clock_of(&outside.entities);
    loop {
        // This method of axum retries after errors, with backoff.
        let (stream, _) = Listener::accept(&mut listener).await;
        // Closing it would not fail its transaction: only the request names that.
        let (permit, is_over_limit) = match urls.files.for_program() {
            Some(permit) => (permit, false),
            None => (urls.files.for_rejection().await, true),
        };
        let _ = stream.set_nodelay(true);
        let (urls, outside) = (urls.clone(), outside.clone());
        Environment::current().spawn(async move {
            let _permit = permit;
            let service = service_fn(|request| {
                respond(&urls, &outside, request, is_over_limit).map(Ok::<_, Infallible>)
            });
            let connection = http1::Builder::new()
                .timer(TokioTimer::new())
                .header_read_timeout(IDLE_TIMEOUT)
                .keep_alive(!is_over_limit)
                .serve_connection(TokioIo::new(stream), service);
            let environment = Environment::current();
            let served = match is_over_limit {
                true => environment.timeout(REJECTION_TIMEOUT, connection).await,
                false => Some(connection.await),
            };
            if let Some(Err(error)) = served {
                tracing::debug!(%error, "a connection to a state URL broke");
            }
        });
    }
}

async fn respond(
    urls: &Urls,
    outside: &Outside,
    request: Request<Incoming>,
    is_over_limit: bool,
) -> Response {
    let (parts, body) = request.into_parts();
    if let Some(confirmation) = urls.confirm(parts.uri.path()) {
        return confirmation;
    }
    let target = parts
        .uri
        .path_and_query()
        .map_or("", |target| target.as_str())
        .trim_start_matches('/');
    let (token, target) = target.split_at(target.find(['/', '?']).unwrap_or(target.len()));
    let (token, is_post) = (
        u128::from_str_radix(token, 16).ok(),
        parts.method == Method::POST,
    );
    let failure = |fault: Fault| (fault.status, fault.text + "\n").into_response();
    let gone = || failure(Fault::gone());
    let session = token.and_then(|token| urls.session(token));
    let is_secret = token == Some(urls.secret);
    let (path, query) = target.split_once('?').unwrap_or((target, ""));
    // These are no part of a transaction, and do not hold up its operations.
    match (parts.method.as_str(), path, token) {
        ("GET", "/outcome" | "/wait" | "/find" | "/end" | "/result" | "/due", _)
        | (_, "/schedule", _)
        | ("POST", "/call" | "/run", _)
            if is_over_limit =>
        {
            return failure(Fault::no_files());
        }
        ("GET", "/outcome", Some(token)) => {
            let outcome = urls.outcomes.wait(token).await;
            return outcome.map_or_else(failure, Reply::into_response);
        }
        _ if session.is_none() && !is_secret => return gone(),
        ("GET", "/find", _) => {
            let page = Box::pin(find(&outside.client, query)).await;
            return page.map_or_else(failure, Reply::into_response);
        }
        ("GET", "/wait", _) => {
            let session = session.map(|(session, _)| session);
            let entries = tail::entries(&outside.client, session, query, &parts.headers);
            let entries = Box::pin(entries).await;
            return entries.map_or_else(failure, Reply::into_response);
        }
        ("GET", "/result", _) => {
            let outcome = Box::pin(waits::job_result(&outside.client, query)).await;
            return outcome.map_or_else(failure, Reply::into_response);
        }
        ("GET", "/schedule", _) => {
            return check_schedule(query).map_or_else(failure, Reply::into_response);
        }
        ("PUT", "/schedule", _) if is_secret => {
            let set = Box::pin(set_schedule(
                &outside.client,
                |kind| outside.program.has_timers(kind),
                query,
            ))
            .await;
            return set.map_or_else(failure, Reply::into_response);
        }
        ("POST", "/run", _) => {
            let session = session.map(|(session, _)| session);
            let started = async {
                let body = read(body, MAX_STATE_BYTES).await?;
                let (program, client) = (&outside.program, &outside.client);
                program
                    .run(client, session, query, &parts.headers, body)
                    .await
            };
            return Box::pin(started).await.unwrap_or_else(failure);
        }
        ("POST", "/call", _) => {
            let session = session.map(|(session, _)| session);
            let called = async {
                let body = read(body, MAX_STATE_BYTES).await?;
                outside
                    .program
                    .call(session, query, &parts.headers, body)
                    .await
            };
            return Box::pin(called).await.unwrap_or_else(failure);
        }
        _ => {}
    }
    let Some((session, handlers)) = session else {
        return match target.strip_prefix('?').filter(|_| is_post) {
            _ if is_over_limit => failure(Fault::no_files()),
            Some(query) => Box::pin(outside.begin(query)).await.unwrap_or_else(failure),
            None => failure(Fault::invalid("begin a transaction with POST URL?key=KEY")),
        };
    };
    if parts.method == Method::GET && target == "/end" {
        session.closed().await;
        return gone();
    }
    if parts.method == Method::GET && path == "/due" {
        let due = Box::pin(super::due::due(&session, query)).await;
        return due.map_or_else(failure, Reply::into_response);
    }
    let is_submit = is_post && path == "/submit";
    let is_batch = is_submit || (is_post && target == "/batch");
    let operation = match read(
        body,
        if is_batch {
            MAX_BATCH_BYTES
        } else {
            MAX_STATE_BYTES
        },
    )
    .await
    {
        _ if is_over_limit => Err(Fault::no_files()),
        Ok(body) if is_batch => handlers.batch(&body, urls.now()),
        body => body
            .and_then(|body| handlers.operation(parts.method.as_str(), target, body, urls.now())),
    };
    let result = match operation.unwrap_or_else(Operation::Fail) {
        Operation::Batch(changes) if is_submit => {
            return Box::pin(outside.submit(session, changes, query))
                .await
                .unwrap_or_else(failure);
        }
        operation => match parts.headers.get("funk-step") {
            Some(id) => {
                let id = String::from_utf8_lossy(id.as_bytes()).into_owned();
                call(&session, Operation::InStep(id, Box::new(operation))).await
            }
            None => call(&session, operation).await,
        },
    };
    result.map_or_else(gone, |result| {
        result.map_or_else(failure, Reply::into_response)
    })
}

/// Reads an oversized body to its end too: a client that is still sending would not see the error.
async fn read(mut body: Incoming, max: usize) -> Result<Vec<u8>, Fault> {
    let (mut value, mut bytes) = (Vec::new(), 0);
    while let Some(frame) = body.frame().await {
        let frame = frame.map_err(|_| Fault::invalid("the body is incomplete"))?;
        let data = frame.into_data().unwrap_or_default();
        bytes += data.len();
        if bytes <= max {
            value.extend_from_slice(&data);
        }
    }
    match bytes <= max {
        true => Ok(value),
        false => Err(Fault::too_large(bytes, max)),
    }
}
