//! The floors under the sidecar: proxies that do only a part of its work.

mod bare;
mod guarded;
mod message;

use std::future::poll_fn;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::{Arc, LazyLock};
use std::task::{Context, Poll, Wake, Waker};

pub(crate) use bare::Relay;
use bytes::Bytes;
use funk::transport::BoxFuture;
use futures_util::FutureExt;
use futures_util::task::AtomicWaker;
pub(crate) use guarded::GuardedRelay;
use http::{HeaderMap, HeaderName, HeaderValue, Request, Response};
use http_body_util::Empty;
use hyper::body::Incoming;
use hyper::client::conn::http1::{SendRequest, handshake};
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;

use crate::Failure;

/// What `funk proxy` adds where a request enters the cluster.
static FROM_ORIGIN: LazyLock<HeaderMap> = LazyLock::new(|| {
    header_map(&[
        ("x-forwarded-for", "127.0.0.1"),
        ("x-forwarded-proto", "http"),
        ("x-forwarded-host", "127.0.0.1:21000"),
        ("via", "1.1 funk"),
    ])
});
/// What it adds on the owner.
static TO_PROGRAM: LazyLock<HeaderMap> = LazyLock::new(|| {
    header_map(&[
        ("funk-key", "1"),
        ("funk-shard", "1234"),
        ("funk-epoch", "1798000000000000"),
    ])
});
/// What it adds to a response.
static TO_CLIENT: LazyLock<HeaderMap> = LazyLock::new(|| {
    header_map(&[
        ("funk-owner", "n1"),
        ("funk-shard", "1234"),
        ("funk-epoch", "1798000000000000"),
    ])
});

fn header_map(headers: &[(&'static str, &'static str)]) -> HeaderMap {
    let header = |&(name, value)| {
        (
            HeaderName::from_static(name),
            HeaderValue::from_static(value),
        )
    };
    headers.iter().map(header).collect()
}

fn add(headers: &mut HeaderMap, added: &HeaderMap) {
    let added = added.iter();
    headers.extend(added.map(|(name, value)| (name.clone(), value.clone())));
}

async fn connect(addr: SocketAddr) -> Result<TcpStream, Failure> {
    let stream = TcpStream::connect(addr).await?;
    stream.set_nodelay(true)?;
    Ok(stream)
}

/// Avoids needless wake-ups, as in `funk proxy`.
#[derive(Default)]
struct User(AtomicWaker);

impl Wake for User {
    fn wake(self: Arc<Self>) {
        self.0.wake();
    }
}

/// A connection to the program, which the request that uses it polls.
struct Upstream {
    sender: SendRequest<Empty<Bytes>>,
    driver: BoxFuture<'static, ()>,
    user: Arc<User>,
}

impl Upstream {
    async fn new(
        io: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
    ) -> Result<Self, Failure> {
        let (sender, driver) = handshake(TokioIo::new(io)).await?;
        let (driver, user) = (driver.map(drop).boxed(), Arc::default());
        Ok(Self {
            sender,
            driver,
            user,
        })
    }

    /// The response is small, so its body arrives with its head.
    async fn send(&mut self, request: Request<()>) -> Result<Response<Incoming>, Failure> {
        let mut response = pin!(self.sender.send_request(request.map(|()| Empty::new())));
        let waker = Waker::from(self.user.clone());
        let response = poll_fn(|cx| {
            self.user.0.register(cx.waker());
            match self.driver.poll_unpin(&mut Context::from_waker(&waker)) {
                Poll::Ready(()) => Poll::Ready(Err("the program has closed the connection".into())),
                Poll::Pending => response
                    .poll_unpin(&mut Context::from_waker(Waker::noop()))
                    .map_err(Failure::from),
            }
        });
        let response = response.await;
        self.user.0.take();
        response
    }
}
