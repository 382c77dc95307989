//! Frames: a length (four bytes, little-endian) and that many bytes.

use std::io::{self, IoSlice};

use bytes::{BufMut, Bytes, BytesMut};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

/// Size of the length prefix.
pub const FRAME_HEADER_BYTES: usize = 4;

/// The initial buffer size for a frame. A larger frame grows as its bytes arrive, so that a peer cannot force a large allocation
/// merely by claiming a length.
const FIRST_ALLOCATION: usize = 64 << 10;

/// Frames up to this size are copied into one write with their header. Larger ones are not copied.
const MAX_COALESCED_BYTES: usize = 4 << 10;

/// Why no frame was read or written.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum FrameError {
    /// The peer closed the stream between two frames. Nothing was lost.
    #[error("the stream ended")]
    Ended,
    /// The peer closed the stream in the middle of a frame.
    #[error("the stream ended within a frame")]
    CutOff,
    /// The frame exceeds the limit. Nothing was allocated for it, and the stream cannot be used any more.
    #[error("frame of {len} bytes; at most {max} are allowed")]
    TooLarge {
        /// Its length.
        len: usize,
        /// The limit.
        max: usize,
    },
    /// The peer took too long.
    #[error("the frame transfer timed out")]
    TimedOut,
    /// The stream broke.
    #[error("the stream broke: {0}")]
    Broken(io::ErrorKind),
}

impl From<io::Error> for FrameError {
    fn from(error: io::Error) -> Self {
        Self::Broken(error.kind())
    }
}

/// Reads one frame of at most `max` bytes.
pub async fn read_frame<R>(recv: &mut R, max: usize) -> Result<Bytes, FrameError>
where
    R: AsyncRead + Unpin + ?Sized,
{
    let len = read_length(recv).await?;
    if len > max {
        return Err(FrameError::TooLarge { len, max });
    }
    let mut content = BytesMut::with_capacity(len.min(FIRST_ALLOCATION));
    while content.len() < len {
        let left = len - content.len();
        if content.len() == content.capacity() {
            // Larger steps would copy less, but let a peer reserve far more memory than it has sent.
            content.reserve(left.min(content.len()));
        }
        if recv.read_buf(&mut (&mut content).limit(left)).await? == 0 {
            return Err(FrameError::CutOff);
        }
    }
    Ok(content.freeze())
}

async fn read_length<R>(recv: &mut R) -> Result<usize, FrameError>
where
    R: AsyncRead + Unpin + ?Sized,
{
    let mut header = [0; FRAME_HEADER_BYTES];
    let mut filled = 0;
    while filled < header.len() {
        match recv.read(&mut header[filled..]).await? {
            0 if filled == 0 => return Err(FrameError::Ended),
            0 => return Err(FrameError::CutOff),
            count => filled += count,
        }
    }
    Ok(u32::from_le_bytes(header) as usize)
}

/// Writes one frame and flushes it. The content must be shorter than 4 GiB.
///
/// After an error the peer cannot have the complete frame, because the transport did not accept all of its bytes.
pub async fn write_frame<W>(send: &mut W, content: &[u8]) -> Result<(), FrameError>
where
    W: AsyncWrite + Unpin + ?Sized,
{
    write_frame_after(send, &[], Content::Plain(content)).await
}

/// The content of a frame that is to be written.
#[derive(Clone, Copy)]
pub(crate) enum Content<'a> {
    Plain(&'a [u8]),
    /// A large body, which is not copied into the encoding, between two short parts.
    Around(&'a [u8], &'a Bytes, &'a [u8]),
}

impl Content<'_> {
    pub(crate) fn len(self) -> usize {
        match self {
            Self::Plain(bytes) => bytes.len(),
            Self::Around(head, body, tail) => head.len() + body.len() + tail.len(),
        }
    }
}

/// Like [`write_frame`], but writes `ahead` (the stream's header) first.
pub(crate) async fn write_frame_after<W>(
    send: &mut W,
    ahead: &[u8],
    content: Content<'_>,
) -> Result<(), FrameError>
where
    W: AsyncWrite + Unpin + ?Sized,
{
    let len = u32::try_from(content.len()).map_err(|_| FrameError::TooLarge {
        len: content.len(),
        max: u32::MAX as usize,
    })?;
    let (head, mut body): (&[u8], &[u8]) = match content {
        Content::Plain(bytes) if bytes.len() <= MAX_COALESCED_BYTES => (bytes, &[]),
        Content::Plain(bytes) => (&[], bytes),
        Content::Around(head, body, _) => (head, body),
    };
    let first = [ahead, &len.to_le_bytes(), head].concat();
    let mut written = 0;
    if !body.is_empty() {
        // Vectored, so that the transport sees from the header on that the message is large.
        let parts = [IoSlice::new(&first), IoSlice::new(body)];
        written = send.write_vectored(&parts).await?;
        body = &body[written.saturating_sub(first.len())..];
    }
    send.write_all(&first[written.min(first.len())..]).await?;
    send.write_all(body).await?;
    if let Content::Around(.., tail) = content {
        send.write_all(tail).await?;
    }
    Ok(send.flush().await?)
}

#[cfg(test)]
mod tests {
    use std::pin::Pin;
    use std::task::{Context, Poll};

    use proptest::prelude::*;
    use tokio::io::ReadBuf;

    use super::*;

    const MAX: usize = 1 << 20;

    /// Delivers its bytes in pieces of at most `step`, then ends.
    struct Slow<'a> {
        bytes: &'a [u8],
        step: usize,
    }

    impl AsyncRead for Slow<'_> {
        fn poll_read(
            mut self: Pin<&mut Self>,
            _: &mut Context<'_>,
            buf: &mut ReadBuf<'_>,
        ) -> Poll<io::Result<()>> {
            let count = self.step.min(self.bytes.len()).min(buf.remaining());
            let (now, later) = self.bytes.split_at(count);
            buf.put_slice(now);
            self.bytes = later;
            Poll::Ready(Ok(()))
        }
    }

    async fn read_bytes(bytes: &[u8], max: usize) -> Result<Bytes, FrameError> {
        read_frame(&mut Slow { bytes, step: 1 }, max).await
    }

    #[tokio::test]
    async fn the_bytes_stand_still() {
        let mut written = Vec::new();
        write_frame(&mut written, b"abc").await.unwrap();
        write_frame(&mut written, b"").await.unwrap();
        assert_eq!(written, b"\x03\0\0\0abc\0\0\0\0");
        let mut slow = Slow {
            bytes: &written,
            step: 1,
        };
        assert_eq!(read_frame(&mut slow, MAX).await.unwrap(), "abc");
        assert_eq!(read_frame(&mut slow, MAX).await.unwrap(), "");
        assert_eq!(read_frame(&mut slow, MAX).await, Err(FrameError::Ended));
    }

    #[tokio::test]
    async fn an_end_is_told_from_a_cut() {
        assert_eq!(read_bytes(b"", MAX).await, Err(FrameError::Ended));
        for cut in 1..7 {
            let cut_off = read_bytes(&b"\x03\0\0\0abc"[..cut], MAX).await;
            assert_eq!(cut_off, Err(FrameError::CutOff), "after {cut} bytes");
        }
    }

    #[tokio::test]
    async fn the_bound_is_exact() {
        assert_eq!(read_bytes(b"\x03\0\0\0abc", 3).await.unwrap(), "abc");
        assert_eq!(
            read_bytes(b"\x03\0\0\0abc", 2).await,
            Err(FrameError::TooLarge { len: 3, max: 2 })
        );
        // Rejected at the length prefix: the reader does not wait for four gigabytes.
        let endless = read_bytes(b"\xff\xff\xff\xff", MAX).await;
        let len = u32::MAX as usize;
        assert_eq!(endless, Err(FrameError::TooLarge { len, max: MAX }));
    }

    #[tokio::test]
    async fn large_frames_grow_through_every_step() {
        for len in [
            MAX_COALESCED_BYTES,
            MAX_COALESCED_BYTES + 1,
            FIRST_ALLOCATION - 1,
            FIRST_ALLOCATION,
            FIRST_ALLOCATION + 1,
            FIRST_ALLOCATION * 16,
            FIRST_ALLOCATION * 16 + 1,
        ] {
            let content: Vec<u8> = (0..len).map(|at| (at % 251) as u8).collect();
            let mut written = Vec::new();
            write_frame(&mut written, &content).await.unwrap();
            let mut whole = Slow {
                bytes: &written,
                step: 10_000,
            };
            assert!(read_frame(&mut whole, len).await.unwrap() == content);
            assert!(whole.bytes.is_empty());
        }
    }

    /// Claims a frame of almost 16 MiB, ends early, and records the most room that the reader offered.
    struct Truncated {
        left: usize,
        room: usize,
    }

    impl AsyncRead for Truncated {
        fn poll_read(
            mut self: Pin<&mut Self>,
            _: &mut Context<'_>,
            buf: &mut ReadBuf<'_>,
        ) -> Poll<io::Result<()>> {
            self.room = self.room.max(buf.remaining());
            if buf.remaining() <= FRAME_HEADER_BYTES {
                let missing = buf.remaining();
                buf.put_slice(&[0xff, 0xff, 0xff, 0x00][FRAME_HEADER_BYTES - missing..]);
            } else {
                let count = self.left.min(buf.remaining());
                buf.put_slice(&vec![7; count]);
                self.left -= count;
            }
            Poll::Ready(Ok(()))
        }
    }

    #[tokio::test]
    async fn the_buffer_grows_with_what_has_arrived_and_not_with_the_claimed_length() {
        for (left, max) in [
            (0, FIRST_ALLOCATION),
            (FIRST_ALLOCATION - 100, FIRST_ALLOCATION),
            (FIRST_ALLOCATION, FIRST_ALLOCATION),
            (1 << 20, 1 << 20),
        ] {
            let mut stream = Truncated { left, room: 0 };
            let cut = read_frame(&mut stream, usize::MAX).await;
            assert_eq!(cut, Err(FrameError::CutOff));
            assert!(stream.room <= max, "{} bytes were offered", stream.room);
        }
    }

    proptest! {
        #[test]
        fn hostile_streams_end_in_frames_or_errors(
            bytes in prop::collection::vec(prop_oneof![Just(0_u8), any::<u8>()], 0..200),
            step in 1_usize..9,
        ) {
            let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
            runtime.block_on(async {
                let mut slow = Slow { bytes: &bytes, step };
                let mut consumed = 0;
                loop {
                    match read_frame(&mut slow, 64).await {
                        Ok(frame) => {
                            let at = consumed + FRAME_HEADER_BYTES;
                            consumed = at + frame.len();
                            assert_eq!(frame[..], bytes[at..consumed]);
                        }
                        Err(FrameError::Ended) => {
                            assert_eq!(consumed, bytes.len());
                            break;
                        }
                        Err(FrameError::TooLarge { len, .. }) => {
                            assert!(len > 64);
                            break;
                        }
                        Err(error) => {
                            assert_eq!(error, FrameError::CutOff);
                            assert!(consumed < bytes.len());
                            break;
                        }
                    }
                }
            });
        }
    }
}
