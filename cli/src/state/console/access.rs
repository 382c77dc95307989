//! Who may use the console, and for what.

use std::net::{IpAddr, SocketAddr};

use axum::extract::{Request, State};
use axum::http::StatusCode;
use axum::http::header::{
    AUTHORIZATION, CACHE_CONTROL, CONTENT_SECURITY_POLICY, HOST, ORIGIN, REFERRER_POLICY,
    X_CONTENT_TYPE_OPTIONS,
};
use axum::http::uri::Authority;
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};

use super::http::Rejection;

/// The page cannot execute stored text, send it elsewhere, or be framed.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src data:; connect-src 'self'; \
                      base-uri 'none'; form-action 'none'; frame-ancestors 'none'";

#[derive(Clone)]
pub(super) struct Access {
    pub(super) token: String,
    pub(super) may_change: bool,
    /// Whether `funk dev` serves the console.
    pub(super) is_dev: bool,
}

impl Access {
    pub(super) fn for_operator(may_change: bool) -> Self {
        Self {
            token: format!("{:032x}", rand::random::<u128>()),
            may_change,
            is_dev: false,
        }
    }

    /// The token is in the fragment, which the page stores for its origin. A cookie would also go to all other ports of this machine.
    pub(super) fn url(&self, address: SocketAddr) -> String {
        format!("http://{address}/#token={}", self.token)
    }

    pub(super) fn accepts(&self, token: &[u8]) -> bool {
        is_same_secret(token, self.token.as_bytes())
    }
}

/// Takes the same time wherever the two differ.
fn is_same_secret(given: &[u8], secret: &[u8]) -> bool {
    let differences = given
        .iter()
        .zip(secret)
        .fold(0, |all, (a, b)| all | (a ^ b));
    given.len() == secret.len() && differences == 0
}

/// Guards the API. Every request that changes something is a POST.
pub(super) async fn authorize(
    State(access): State<Access>,
    request: Request,
    next: Next,
) -> Result<Response, Rejection> {
    let header = request.headers().get(AUTHORIZATION);
    let given = header.and_then(|header| header.as_bytes().strip_prefix(b"Bearer "));
    if !given.is_some_and(|given| access.accepts(given)) {
        let why = match access.is_dev {
            true => {
                "use the URL that `funk dev` has printed, with its token; it is also in $FUNK_CONSOLE, and in the file .funk-dev/console"
            }
            false => "open the URL that `funk state console` has printed, with its token",
        };
        return Err(Rejection(StatusCode::UNAUTHORIZED, why.to_owned()));
    }
    if !request.method().is_safe() && !access.may_change {
        let why = "this console only reads; start it with --allow-changes";
        return Err(Rejection(StatusCode::FORBIDDEN, why.to_owned()));
    }
    Ok(next.run(request).await)
}

/// Keeps other web pages out. Browsers name their `Origin` in every POST, and DNS rebinding needs a host name.
///
/// Its state tells the addresses by which the console may be opened.
pub(crate) async fn same_origin(
    State(is_own): State<fn(&IpAddr) -> bool>,
    request: Request,
    next: Next,
) -> Result<Response, Rejection> {
    let headers = request.headers();
    let host = headers
        .get(HOST)
        .and_then(|host| host.to_str().ok()?.parse::<Authority>().ok());
    let host = request.uri().authority().cloned().or(host).filter(|host| {
        let name = host.host().trim_matches(['[', ']']);
        name.eq_ignore_ascii_case("localhost") || name.parse().is_ok_and(|ip| is_own(&ip))
    });
    let Some(host) = host else {
        let why = "open the console by its IP address, or as `localhost`";
        return Err(Rejection(StatusCode::MISDIRECTED_REQUEST, why.to_owned()));
    };
    if headers
        .get(ORIGIN)
        .is_some_and(|origin| *origin != format!("http://{host}"))
    {
        let why = "other web pages cannot use the console";
        return Err(Rejection(StatusCode::FORBIDDEN, why.to_owned()));
    }
    let headers = [
        (CACHE_CONTROL, "no-store"),
        (CONTENT_SECURITY_POLICY, POLICY),
        (REFERRER_POLICY, "no-referrer"),
        (X_CONTENT_TYPE_OPTIONS, "nosniff"),
    ];
    Ok((headers, next.run(request).await).into_response())
}
