//! Calls of the program's hooks, over HTTP or gRPC.
//!
//! They use connections of their own, from the reserve of open files, so the load of clients cannot make them fail.

use std::future::poll_fn;
use std::io;
use std::sync::{Arc, LazyLock};

use bytes::{Buf, BufMut, Bytes};
use funk_http::{Body, BoxError};
use http::header::{CONTENT_LENGTH, CONTENT_TYPE, TE};
use http::uri::PathAndQuery;
use http::{HeaderMap, HeaderValue, Request, Response};
use http_body_util::BodyExt;
use tokio::task::JoinHandle;

use super::{Client, Probe, Protocol, http1, http2, in_time};
use crate::headers::CALLER;
use crate::throttle::Throttle;
use crate::transport::{describe, full};

/// Marks a hook as a gRPC method.
const GRPC: &str = "grpc:";
const HEALTH_CHECK: &str = "/grpc.health.v1.Health/Check";
/// `SERVING` in a `HealthCheckResponse`: the value 1 in field 1.
const SERVING: &[u8] = &[0x08, 1];
/// How much of the body of a response is kept. Only that of the health check is used.
const MAX_KEPT_BYTES: usize = 64;

/// A path of the program.
pub(crate) fn parse_path(text: &str) -> Result<String, String> {
    let is_path = text.starts_with('/') && text.parse::<PathAndQuery>().is_ok();
    let allowed = "expected a path of the program, which begins with /";
    is_path
        .then(|| text.to_owned())
        .ok_or_else(|| allowed.to_owned())
}

/// `--prepare`, `--acquire` and `--release`: a path of the program, or `grpc:` and the path of a method.
pub(crate) fn parse_hook(text: &str) -> Result<String, String> {
    let is_path = parse_path(hook_path(text)).is_ok();
    let allowed = "expected a path of the program, for example /acquire, or a gRPC method, for example grpc:/shop.Shards/Acquire";
    is_path
        .then(|| text.to_owned())
        .ok_or_else(|| allowed.to_owned())
}

/// `--ready`: a hook, or the gRPC health check.
pub(crate) fn parse_ready(text: &str) -> Result<String, String> {
    let allowed = "expected a path of the program, for example /ready, or `grpc` or `grpc:SERVICE` for the gRPC health check";
    match checked_service(text) {
        Some(_) => Ok(text.to_owned()),
        None => parse_hook(text).map_err(|_| allowed.to_owned()),
    }
}

/// The path that a hook is called at.
pub(crate) fn hook_path(hook: &str) -> &str {
    hook.strip_prefix(GRPC).unwrap_or(hook)
}

/// The service whose health `hook` checks, if it is such a check. The empty name stands for the whole server.
fn checked_service(hook: &str) -> Option<&str> {
    let service = hook
        .strip_prefix(GRPC)
        .filter(|service| !service.starts_with('/'));
    service.or((hook == "grpc").then_some(""))
}

fn is_grpc(hook: &str) -> bool {
    !hook.starts_with('/')
}

/// A gRPC message whose field 1 is this string, as in `google.protobuf.StringValue` and `HealthCheckRequest`.
fn grpc_message(text: &str) -> Vec<u8> {
    let (mut field, mut length) = (vec![0x0a], text.len());
    while length >= 0x80 {
        field.push(length as u8 | 0x80);
        length >>= 7;
    }
    field.push(length as u8);
    field.extend(text.as_bytes());
    let mut message = vec![0];
    message.put_u32(field.len() as u32);
    message.extend(field);
    message
}

fn request(hook: &str, content: Option<String>) -> http::Result<Request<Body>> {
    if is_grpc(hook) {
        let (path, text) = match checked_service(hook) {
            Some(service) => (HEALTH_CHECK, service),
            None => (hook_path(hook), content.as_deref().unwrap_or_default()),
        };
        let request = Request::post(path).header(CONTENT_TYPE, "application/grpc");
        return request
            .header(TE, "trailers")
            .body(full(grpc_message(text)));
    }
    match content {
        Some(content) => Request::post(hook)
            .header(CONTENT_TYPE, "application/json")
            .header(CONTENT_LENGTH, content.len())
            .body(full(content)),
        None => Request::get(hook).body(Body::default()),
    }
}

/// How the program responded to a hook.
pub(crate) struct Reply {
    /// Success, or what it responded instead.
    pub(crate) result: Result<(), String>,
    /// Whether the connection can be used again.
    pub(crate) stays_open: bool,
}

/// A connection for calls of one hook.
pub(crate) struct HookConnection {
    client: Arc<Client>,
    hook: String,
    sender: Sender,
    probe: Arc<Probe>,
}

enum Sender {
    Http1(Box<http1::Connection>),
    /// The task ends with the connection.
    Http2(h2::client::SendRequest<Bytes>, JoinHandle<()>),
}

impl Drop for HookConnection {
    fn drop(&mut self) {
        if let Sender::Http2(_, task) = &self.sender {
            task.abort();
        }
    }
}

impl HookConnection {
    /// `hook` has been checked by [`parse_hook`] or [`parse_ready`].
    pub(crate) async fn open(client: Arc<Client>, hook: &str) -> io::Result<Self> {
        let protocol = if is_grpc(hook) {
            Protocol::Http2
        } else {
            client.protocol
        };
        let mut probe = None;
        let stream = in_time(client.dialer.dial(protocol, Some(&mut probe))).await?;
        let sender = match protocol {
            Protocol::Http1 => Sender::Http1(http1::Connection::open(stream, None).await?),
            Protocol::Http2 => {
                let (sender, task) = in_time(http2::handshake(stream, None)).await?;
                Sender::Http2(sender, task)
            }
        };
        Ok(Self {
            client,
            hook: hook.to_owned(),
            sender,
            probe: Arc::new(probe.expect("it was requested")),
        })
    }

    /// The socket stays open until this is dropped, too.
    pub(crate) fn probe(&self) -> Arc<Probe> {
        self.probe.clone()
    }

    /// Completes when the connection has closed. Cancel safe.
    pub(crate) async fn closed(&mut self) {
        match &mut self.sender {
            Sender::Http1(connection) => poll_fn(|cx| connection.poll_closed(cx)).await,
            Sender::Http2(_, task) if task.is_finished() => {}
            Sender::Http2(_, task) => drop(task.await),
        }
    }

    /// Whether the last response allows another request.
    pub(crate) fn stays_open(&self) -> bool {
        match &self.sender {
            Sender::Http1(connection) => connection.stays_open(),
            Sender::Http2(..) => true,
        }
    }

    /// Posts `content`, which is JSON, or sends a GET without any. An error means that the connection failed.
    pub(crate) async fn call(&mut self, content: Option<String>) -> Result<Reply, String> {
        let request = request(&self.hook, content).map_err(|error| error.to_string())?;
        let exchanged = self.exchange(request, MAX_KEPT_BYTES).await;
        let (response, trailers) = exchanged.map_err(|error| describe(&*error))?;
        let result = judge(&self.hook, &response, &trailers);
        Ok(Reply {
            result: result.map_err(|what| format!("{} responded with {what}", self.hook)),
            stays_open: self.stays_open(),
        })
    }

    /// Posts any bytes to a hook that is a path. Returns a successful response, with at most `max_kept` bytes of its body.
    pub(crate) async fn post(
        &mut self,
        headers: HeaderMap,
        body: Bytes,
        max_kept: usize,
    ) -> Result<Response<Vec<u8>>, String> {
        let request = Request::post(&self.hook).header(CONTENT_LENGTH, body.len());
        let mut request = request
            .body(full(body))
            .map_err(|error| error.to_string())?;
        request.headers_mut().extend(headers);
        let exchanged = self.exchange(request, max_kept).await;
        let (response, trailers) = exchanged.map_err(|error| describe(&*error))?;
        let result = judge(&self.hook, &response, &trailers);
        result.map_err(|what| format!("{} responded with {what}", self.hook))?;
        Ok(response)
    }

    /// The response with the beginning of its body, and the trailers.
    async fn exchange(
        &mut self,
        mut request: Request<Body>,
        max_kept: usize,
    ) -> Result<(Response<Vec<u8>>, HeaderMap), BoxError> {
        request
            .headers_mut()
            .insert(CALLER, HeaderValue::from_static("hook"));
        match &mut self.sender {
            Sender::Http1(connection) => {
                connection.check()?;
                let (head, body) = request.into_parts();
                let response = connection
                    .send(self.client.authority(), &head, body, Default::default())
                    .await?;
                read(response.map(|()| &mut **connection), max_kept).await
            }
            Sender::Http2(sender, _) => {
                let sent = http2::send(&self.client, (sender.clone(), Arc::default()), request);
                read(sent.await?, max_kept).await
            }
        }
    }
}

async fn read(
    response: Response<impl hyper::body::Body<Data = Bytes, Error = BoxError> + Unpin>,
    max_kept: usize,
) -> Result<(Response<Vec<u8>>, HeaderMap), BoxError> {
    let (head, mut body) = response.into_parts();
    let (mut kept, mut trailers) = (Vec::new(), HeaderMap::new());
    while let Some(frame) = body.frame().await {
        match frame?.into_data() {
            Ok(data) => kept.put(data.take(max_kept - kept.len())),
            Err(frame) => trailers = frame.into_trailers().unwrap_or_default(),
        }
    }
    Ok((Response::from_parts(head, kept), trailers))
}

fn judge(hook: &str, response: &Response<Vec<u8>>, trailers: &HeaderMap) -> Result<(), String> {
    if !response.status().is_success() {
        return Err(response.status().to_string());
    }
    // A gRPC server rejects even a plain request with 200 and a status.
    let field = |name| {
        let value = trailers.get(name).or(response.headers().get(name))?;
        Some(String::from_utf8_lossy(value.as_bytes()))
    };
    match field("grpc-status") {
        Some(status) if status != "0" => {
            // The program's own text must stay out of the error, which becomes a condition that anyone can read.
            static LOG: LazyLock<Throttle> = LazyLock::new(Throttle::default);
            if let Some(reason) = field("grpc-message")
                && LOG.count().is_some()
            {
                tracing::warn!(hook, %status, ?reason, "a hook of the program has failed");
            }
            return Err(format!("gRPC status {status}"));
        }
        None if is_grpc(hook) => return Err("no gRPC status".to_owned()),
        _ => {}
    }
    let is_serving = response
        .body()
        .get(5..)
        .is_some_and(|message| message.starts_with(SERVING));
    match checked_service(hook) {
        Some(_) if !is_serving => Err("a status other than SERVING".to_owned()),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_hook_is_a_path_or_a_grpc_method() {
        for hook in ["/acquire?all=1", "grpc:/a.B/C"] {
            assert!(
                parse_hook(hook).is_ok() && parse_ready(hook).is_ok(),
                "{hook}"
            );
        }
        for check in ["grpc", "grpc:a.B"] {
            assert!(
                parse_hook(check).is_err() && parse_ready(check).is_ok(),
                "{check}"
            );
        }
        for neither in ["acquire", "/a b", "grpc:/a b", "grpcx", ""] {
            assert!(
                parse_hook(neither).is_err() && parse_ready(neither).is_err(),
                "{neither}"
            );
        }
    }

    #[test]
    fn the_error_of_a_hook_does_not_quote_the_program() {
        let response = Response::builder()
            .header("grpc-status", "13")
            .header("grpc-message", "secret")
            .body(b"secret".to_vec());
        let result = judge("grpc", &response.unwrap(), &HeaderMap::new());
        assert_eq!(result.unwrap_err(), "gRPC status 13");
    }

    #[test]
    fn a_string_is_encoded_as_field_1() {
        assert_eq!(grpc_message("ab"), b"\0\0\0\0\x04\x0a\x02ab");
        assert_eq!(
            grpc_message(&"a".repeat(300))[..9],
            *b"\0\0\0\x01\x2f\x0a\xac\x02a"
        );
    }
}
