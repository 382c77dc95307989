//! The routes that a program declares: how it is asked for them, and the file that holds them.
//!
//! A proxy only reads the file. It must route while its program is down, and alike before and after the program restarts.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::fmt;
use std::net::SocketAddr;
use std::path::Path;

use bytes::Bytes;
use funk::internal::text;
use funk_http::{Body, BoxError};
use funk_quic::internal::files::read_limited;
use http::header::{CONNECTION, CONTENT_LENGTH, HOST};
use http::{Request, StatusCode};
use http_body_util::{BodyExt, Limited};
use hyper_util::rt::TokioIo;
use serde::Deserialize;
use tokio::net::TcpStream;

use super::routes::{self, Route};
use crate::headers::CALLER;
use crate::reserved::HANDLERS;
use crate::transport::describe;

/// Each request is compared with all routes.
const MAX_ROUTES: usize = 1_024;
/// The largest response or file.
const MAX_BYTES: usize = 1 << 20;
/// How much of an unexpected response an error quotes.
const MAX_QUOTED_CHARS: usize = 300;

/// The checked routes of a program. It is displayed as the text of `--routes-file`.
#[derive(Debug, Default)]
pub struct DeclaredRoutes(pub(super) Vec<Route>);

/// Why the routes of a program are unknown.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum RoutesError {
    /// It did not respond with a list of routes.
    #[error("the program declares no routes: POST {HANDLERS} {0}")]
    Undeclared(String),
    /// Its routes are malformed, or contradict each other.
    #[error("the program declares invalid routes: {0}")]
    Invalid(String),
}

#[derive(Deserialize)]
struct Declaration {
    routes: Vec<String>,
}

impl DeclaredRoutes {
    /// Asks the program that listens at this address. The caller sets the timeout.
    pub async fn ask(program: SocketAddr) -> Result<Self, RoutesError> {
        let failed =
            |error: BoxError| RoutesError::Undeclared(format!("failed: {}", describe(&*error)));
        let (status, body) = request(program).await.map_err(failed)?;
        match serde_json::from_slice::<Declaration>(&body) {
            Ok(Declaration { routes }) if status == StatusCode::OK && !routes.is_empty() => {
                Self::parse(routes.iter().map(String::as_str)).map_err(RoutesError::Invalid)
            }
            _ => {
                let body = String::from_utf8_lossy(&body);
                let start: String = body.trim().chars().take(MAX_QUOTED_CHARS).collect();
                Err(RoutesError::Undeclared(format!("got {status} {start:?}")))
            }
        }
    }

    /// Reads a file with one route on each line. Lines that begin with `#` are comments.
    pub fn read(path: &Path) -> Result<Self, String> {
        let bytes = read_limited(path, MAX_BYTES as u64).map_err(|error| error.to_string());
        let routes = bytes.and_then(|bytes| {
            let text = text::decode(&bytes).map_err(|error| error.to_string())?;
            let lines = text.lines().map(str::trim);
            Self::parse(lines.filter(|line| !line.is_empty() && !line.starts_with('#')))
        });
        routes.map_err(|why| format!("cannot use the routes in {}: {why}", path.display()))
    }

    fn parse<'a>(texts: impl Iterator<Item = &'a str>) -> Result<Self, String> {
        let mut by_prefix = BTreeMap::new();
        for text in texts {
            let route = routes::parse(text).map_err(|why| format!("`{text}`: {why}"))?;
            if route.key.is_none() {
                return Err(format!("`{text}` has no key: add {{key}} or key=WHERE"));
            }
            match by_prefix.entry(route.prefix.clone()) {
                Entry::Vacant(entry) => _ = entry.insert(route),
                Entry::Occupied(entry) => merge(entry.into_mut(), &route)?,
            }
            if by_prefix.len() > MAX_ROUTES {
                return Err(format!("there are more than {MAX_ROUTES} routes"));
            }
        }
        routes::ordered(by_prefix.into_values().collect()).map(Self)
    }
}

/// Combines two endpoints that the proxy cannot tell apart, such as the GET and the POST of one path.
fn merge(route: &mut Route, other: &Route) -> Result<(), String> {
    let entity = |route: &Route| (route.key.clone(), route.kind.clone().unwrap_or_default());
    if entity(route) != entity(other) {
        return Err(format!(
            "`{route}` and `{other}` have one path, but differ in their key or kind: give them different paths"
        ));
    }
    route.delivery = route.delivery.min(other.delivery);
    route.deadline = route.deadline.max(other.deadline);
    Ok(())
}

async fn request(program: SocketAddr) -> Result<(StatusCode, Bytes), BoxError> {
    let socket = TokioIo::new(TcpStream::connect(program).await?);
    let (mut sender, connection) = hyper::client::conn::http1::handshake(socket).await?;
    tokio::spawn(connection);
    let request = Request::post(HANDLERS)
        .header(HOST, program.to_string())
        .header(CALLER, "routes")
        .header(CONTENT_LENGTH, 0)
        .header(CONNECTION, "close")
        .body(Body::default())?;
    let (head, body) = sender.send_request(request).await?.into_parts();
    let body = Limited::new(body, MAX_BYTES).collect().await?;
    Ok((head.status, body.to_bytes()))
}

impl fmt::Display for DeclaredRoutes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut lines: Vec<_> = self.0.iter().map(Route::to_string).collect();
        lines.sort();
        f.write_str("# Written by `funk routes`, for `funk proxy --routes-file`.\n")?;
        lines.iter().try_for_each(|line| writeln!(f, "{line}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lines(texts: &[&str]) -> Result<Vec<String>, String> {
        let text = DeclaredRoutes::parse(texts.iter().copied())?.to_string();
        Ok(text.lines().skip(1).map(str::to_owned).collect())
    }

    #[test]
    fn endpoints_are_merged_and_written_alike_in_any_order() {
        let mut texts = [
            "/carts/{key} kind=cart state=pipelined deadline=0.5",
            "/carts/*/ key=path:1 kind=cart state=inline deadline=2.5",
            "/ key=header:X-User state=inline",
            "/ key=header:x-user kind=proxy",
            "/files/all key=path:1",
        ];
        let written = [
            "/ key=header:x-user",
            "/carts/{key} kind=cart state=inline deadline=2.5",
            "/files/all key=path:1",
        ];
        assert_eq!(lines(&texts).unwrap(), written);
        texts.reverse();
        assert_eq!(lines(&texts).unwrap(), written);
        assert_eq!(lines(&written).unwrap(), written);
    }

    #[test]
    fn wrong_declarations_are_rejected_with_the_reason() {
        let many = Vec::from_iter((0..=MAX_ROUTES).map(|n| format!("/{n}/{{key}}")));
        let many = Vec::from_iter(many.iter().map(String::as_str));
        for (texts, reason) in [
            (&["/a/:id kind=a"][..], "`/a/:id kind=a`"),
            (&["/a kind=a"], "has no key"),
            (&["/a/{key} kind=a", "/a/{key}"], "key or kind"),
            (&["/*/{key}", "/{key}/*"], "key or kind"),
            (&["/a/{key}", "/A/{key}"], "differ in case"),
            (&many, "more than 1024"),
        ] {
            let error = lines(texts).unwrap_err();
            assert!(error.contains(reason), "{error}");
        }
    }
}
