//! The floors under the sidecar: proxies that do only a part of its work.

mod bare;
mod guarded;
mod message;

use std::net::SocketAddr;
use std::sync::LazyLock;

pub(crate) use bare::Relay;
use bytes::{Bytes, BytesMut};
use funk_http::http1::{Decoder, Encoder};
pub(crate) use guarded::GuardedRelay;
use http::{HeaderMap, HeaderName, HeaderValue, Request, Response};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpStream;

use crate::Failure;
use crate::threads::group_write;

const READ_BYTES: usize = 4 << 10;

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
const TO_PROGRAM: &[(&str, &str)] = &[
    ("funk-key", "1"),
    ("funk-shard", "1234"),
    ("funk-epoch", "1798000000000000"),
];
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

/// A connection to the program, with the framing of `funk proxy`. The request that uses it polls it.
struct Upstream<S> {
    stream: S,
    encoder: Encoder,
    decoder: Decoder,
    input: BytesMut,
}

impl<S: AsyncRead + AsyncWrite + Unpin> Upstream<S> {
    fn new(stream: S) -> Self {
        Self {
            stream,
            encoder: Encoder::default(),
            decoder: Decoder::default(),
            input: BytesMut::with_capacity(READ_BYTES),
        }
    }

    /// The response must have a length. Even a small one can arrive in pieces, when QUIC divides it between two packets.
    async fn send(
        &mut self,
        request: Request<()>,
        added: &[(&str, &str)],
    ) -> Result<Response<Bytes>, Failure> {
        self.encoder
            .begin(&request.into_parts().0, Some(0), "", added);
        group_write().await;
        let head = self.encoder.output().first_mut().first_mut();
        self.stream.write_all_buf(head).await?;
        let head = loop {
            self.read().await?;
            if let Some(head) = self.decoder.head(&mut self.input, false)? {
                break head;
            }
        };
        let length = self.decoder.remaining().ok_or("a response has no length")?;
        while (self.input.len() as u64) < length {
            self.read().await?;
        }
        let body = self.decoder.frame(&mut self.input)?;
        let body = body.and_then(|frame| frame.into_data().ok());
        Ok(head.response.map(|()| body.unwrap_or_default()))
    }

    async fn read(&mut self) -> Result<(), Failure> {
        self.input.reserve(READ_BYTES);
        match self.stream.read_buf(&mut self.input).await? {
            0 => Err("the program has closed the connection".into()),
            _ => Ok(()),
        }
    }
}
