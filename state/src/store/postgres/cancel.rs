//! Cancels a statement on the server.
//!
//! tokio-postgres closes the connection of a cancel request as soon as it is sent. libpq waits until the server closes it, and
//! PgBouncer relies on that.

use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::task::{Context, Poll};

use futures_util::TryFutureExt;
use futures_util::future::MapOk;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio_postgres::CancelToken;
use tokio_postgres::tls::{ChannelBinding, MakeTlsConnect, TlsConnect, TlsStream};
use tokio_postgres_rustls::MakeRustlsConnect;

#[derive(Clone, PartialEq, Eq)]
pub(super) enum Address {
    Tcp(SocketAddr),
    #[cfg(unix)]
    Unix(String),
}

pub(super) struct Canceller {
    pub(super) token: CancelToken,
    pub(super) address: Address,
    pub(super) hostname: String,
    pub(super) tls: MakeRustlsConnect,
}

impl Canceller {
    pub(super) async fn cancel(&self) -> io::Result<()> {
        match &self.address {
            Address::Tcp(address) => {
                self.send(tokio::net::TcpStream::connect(address).await?)
                    .await
            }
            #[cfg(unix)]
            Address::Unix(path) => {
                self.send(tokio::net::UnixStream::connect(path).await?)
                    .await
            }
        }
    }

    async fn send<S: AsyncRead + AsyncWrite + Unpin + Send + 'static>(
        &self,
        stream: S,
    ) -> io::Result<()> {
        let tls =
            MakeTlsConnect::<Lingering<S>>::make_tls_connect(&mut self.tls.clone(), &self.hostname);
        let tls = Lingering(tls.map_err(io::Error::other)?);
        self.token
            .cancel_query_raw(Lingering(stream), tls)
            .await
            .map_err(io::Error::other)
    }
}

/// A stream whose shutdown waits until the peer closes it, or a TLS connector that makes such streams.
struct Lingering<T>(T);

impl<S: AsyncRead + Unpin> AsyncRead for Lingering<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_read(context, buffer)
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncWrite for Lingering<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.0).poll_write(context, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_flush(context)
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.poll_read(context, &mut ReadBuf::new(&mut [0]))
            .map(|_| Ok(()))
    }
}

impl<S: TlsStream + Unpin> TlsStream for Lingering<S> {
    fn channel_binding(&self) -> ChannelBinding {
        self.0.channel_binding()
    }
}

impl<S, T: TlsConnect<S>> TlsConnect<S> for Lingering<T> {
    type Stream = Lingering<T::Stream>;
    type Error = T::Error;
    type Future = MapOk<T::Future, fn(T::Stream) -> Self::Stream>;

    fn connect(self, stream: S) -> Self::Future {
        self.0.connect(stream).map_ok(Lingering as fn(_) -> _)
    }
}
