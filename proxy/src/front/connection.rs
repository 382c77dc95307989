//! One connection of a client: TLS, the choice of the HTTP version, timeouts and shutdown.

use std::io;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use funk_http::internal::StreamTasks;
use hyper::server::conn::{http1, http2};
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use super::exchange::{Exchanges, Peer};
use super::head::Rejection;
use super::socket::Socket;
use super::tls::Tls;
use super::{Handler, Settings};
use crate::files::FilePermit;
use crate::transport::{MAX_HEAD_BYTES, MAX_HEADER_LINES, SEND_BUFFER_BYTES, Stream};

/// Most concurrent streams on one HTTP/2 connection.
const MAX_STREAMS: u32 = 2_048;
/// Bytes of one upload that may be in flight. The connection's window has room for all streams, so none can stall another.
const STREAM_WINDOW_BYTES: u32 = 256 << 10;
/// How long a client beyond the limit has to send the request that is then rejected.
const REJECTION_TIMEOUT: Duration = Duration::from_secs(1);
/// How long input is discarded after the last response. Closing with unread input resets the connection, and the client may lose
/// that response (RFC 9112, 9.6).
const LINGER_TIMEOUT: Duration = Duration::from_secs(2);
/// The first bytes of an HTTP/2 connection.
const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
/// The first byte of a TLS connection.
const TLS_HANDSHAKE: u8 = 22;

pub(super) struct Accepted {
    pub(super) stream: TcpStream,
    pub(super) client: SocketAddr,
    pub(super) permit: FilePermit,
    /// All its requests are rejected.
    pub(super) is_over_limit: bool,
}

impl Accepted {
    /// Serves the connection until it closes or is upgraded. Closes it gracefully when `stopping` changes.
    pub(super) async fn serve(
        self,
        settings: Arc<Settings>,
        handler: impl Handler,
        mut stopping: watch::Receiver<()>,
    ) {
        if self.is_over_limit {
            let serve = self.serve_until(settings, handler, sleep(REJECTION_TIMEOUT));
            let _ = timeout(REJECTION_TIMEOUT * 2, serve).await;
        } else {
            let stop = async { drop(stopping.changed().await) };
            self.serve_until(settings, handler, stop).await;
        }
    }

    async fn serve_until(
        self,
        settings: Arc<Settings>,
        handler: impl Handler,
        stop: impl Future<Output = ()>,
    ) {
        let mut stop = pin!(stop);
        let client_timeout = settings.client_timeout;
        // Boxed, so that an idle connection does not keep the state of the TLS handshake.
        let opening = Box::pin(timeout(
            client_timeout,
            open(self.stream, settings.tls.as_ref()),
        ));
        let opened = tokio::select! {
            opened = opening => opened.unwrap_or_else(|elapsed| Err(elapsed.into())),
            () = &mut stop => return,
        };
        let (stream, first_bytes, is_encrypted) = match opened {
            Ok(opened) => opened,
            Err(error) => {
                return tracing::debug!(client = %self.client, %error, "a client sent no request");
            }
        };
        let rejection = if self.is_over_limit {
            Some(Rejection::TOO_MANY_CONNECTIONS)
        } else {
            (settings.tls.is_some() && !is_encrypted).then_some(Rejection::NOT_ENCRYPTED)
        };
        let is_http2 = first_bytes.starts_with(PREFACE);
        let peer = Arc::new(Peer::new(self.client, settings, rejection));
        let interims = peer.interims.clone();
        let socket = Socket::new(stream, first_bytes, interims, client_timeout, self.permit);
        let exchanges = Exchanges { peer, handler };
        let served = match is_http2 {
            true => Box::pin(serve_http2(socket, exchanges, client_timeout, stop)).await,
            false => serve_http1(socket, exchanges, client_timeout, stop).await,
        };
        if let Err(error) = served {
            tracing::debug!(client = %self.client, %error, "the connection of a client failed");
        }
    }
}

/// Returns the stream, enough of its first bytes to tell the HTTP version, and whether it uses TLS.
async fn open(stream: TcpStream, tls: Option<&Tls>) -> io::Result<(Box<dyn Stream>, Bytes, bool)> {
    stream.set_nodelay(true)?;
    let mut first = [0];
    let (mut stream, is_encrypted): (Box<dyn Stream>, _) = match tls {
        Some(tls) if stream.peek(&mut first).await? == 1 && first == [TLS_HANDSHAKE] => {
            (Box::new(tls.acceptor().accept(stream).await?), true)
        }
        _ => (Box::new(stream), false),
    };
    let mut bytes = BytesMut::with_capacity(PREFACE.len());
    while bytes.len() < PREFACE.len() && PREFACE.starts_with(&bytes) {
        if stream.read_buf(&mut bytes).await? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
    }
    Ok((stream, bytes.freeze(), is_encrypted))
}

async fn serve_http1(
    socket: Socket,
    exchanges: Exchanges<impl Handler>,
    client_timeout: Duration,
    stop: impl Future<Output = ()>,
) -> hyper::Result<()> {
    let peer = exchanges.peer.clone();
    let mut connection = http1::Builder::new()
        .timer(TokioTimer::new())
        // It also runs between requests.
        .header_read_timeout(client_timeout)
        .max_header_size(MAX_HEAD_BYTES as usize)
        .max_headers(MAX_HEADER_LINES)
        .serve_connection(TokioIo::new(socket), exchanges)
        .with_upgrades();
    let (served, is_stopping) = tokio::select! {
        biased;
        served = &mut connection => (served, false),
        () = stop => {
            std::pin::Pin::new(&mut connection).graceful_shutdown();
            ((&mut connection).await, true)
        }
    };
    let Some(parts) = connection.into_parts() else {
        return served;
    };
    let mut socket = parts.io.into_inner();
    if peer.is_http10.load(Ordering::Relaxed) && served.as_ref().is_err_and(hyper::Error::is_user) {
        // The body has failed. Without chunks, a clean close would look like its end.
        socket.abort();
    } else if !is_stopping && !served.as_ref().is_err_and(hyper::Error::is_timeout) {
        let linger = async {
            socket.shutdown().await?;
            tokio::io::copy(&mut socket, &mut tokio::io::sink()).await
        };
        let _ = timeout(LINGER_TIMEOUT, linger).await;
    }
    served
}

/// WebSockets over HTTP/2 (RFC 8441) are not offered, so clients open them over HTTP/1.1.
async fn serve_http2(
    socket: Socket,
    exchanges: Exchanges<impl Handler>,
    client_timeout: Duration,
    stop: impl Future<Output = ()>,
) -> hyper::Result<()> {
    let peer = exchanges.peer.clone();
    let connection = http2::Builder::new(StreamTasks(client_timeout))
        .timer(TokioTimer::new())
        .keep_alive_interval(client_timeout)
        .keep_alive_timeout(client_timeout)
        .max_concurrent_streams(MAX_STREAMS)
        // A client may cancel all its calls at once.
        .max_pending_accept_reset_streams(MAX_STREAMS as usize)
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(MAX_STREAMS * STREAM_WINDOW_BYTES)
        .max_send_buf_size(SEND_BUFFER_BYTES)
        .max_header_list_size(MAX_HEAD_BYTES)
        .serve_connection(TokioIo::new(socket), exchanges);
    let mut connection = pin!(connection);
    tokio::select! {
        biased;
        served = &mut connection => return served,
        () = stop => {}
        () = peer.idle_for(client_timeout) => {}
    }
    connection.as_mut().graceful_shutdown();
    // The end of a response may still wait for the client's window, and a client may never confirm the shutdown.
    let abandoned = async {
        sleep(client_timeout).await;
        peer.idle_for(client_timeout).await;
    };
    tokio::select! {
        served = connection => served,
        () = abandoned => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use socket2::SockRef;
    use tokio::net::TcpListener;

    use super::*;

    #[tokio::test]
    async fn small_writes_to_a_client_are_not_delayed() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut client = TcpStream::connect(listener.local_addr().unwrap())
            .await
            .unwrap();
        client.write_all(b"GET").await.unwrap();
        let (stream, _) = listener.accept().await.unwrap();
        let socket = SockRef::from(&stream).try_clone().unwrap();
        open(stream, None).await.unwrap();
        assert!(socket.tcp_nodelay().unwrap());
    }
}
