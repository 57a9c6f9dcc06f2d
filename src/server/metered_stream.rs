//! The socket as actix sees it: paced, and reporting to the connection table.

use std::io;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::services::connections::{FinWatch, OpenConnection, READ_SIZE};

/// A TCP or TLS stream.
pub(super) trait Transport: AsyncRead + AsyncWrite + Unpin {}

impl<T: AsyncRead + AsyncWrite + Unpin> Transport for T {}

/// Reports the plaintext traffic of a stream to its [`OpenConnection`].
pub(super) struct MeteredStream {
    transport: Box<dyn Transport>,
    pub(super) connection: Arc<OpenConnection>,
    /// `None` unless the connection can carry a will.
    pub(super) fin_watch: Option<Rc<FinWatch>>,
    /// Bytes read since the reader last had to wait.
    unparsed: usize,
}

impl MeteredStream {
    pub(super) fn new(
        transport: Box<dyn Transport>,
        connection: Arc<OpenConnection>,
        fin_watch: Option<Rc<FinWatch>>,
    ) -> Self {
        MeteredStream { transport, connection, fin_watch, unparsed: 0 }
    }

    fn poll_read_paced(
        &mut self,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        // actix reads until it has to wait and then parses everything, which could be thousands of
        // pipelined requests.
        if self.unparsed >= READ_SIZE {
            context.waker().wake_by_ref();
            return Poll::Pending;
        }
        ready!(self.connection.poll_may_read(context));
        let limit = buffer.remaining().min(READ_SIZE - self.unparsed);
        let mut limited = ReadBuf::new(buffer.initialize_unfilled_to(limit));
        let result = ready!(Pin::new(&mut self.transport).poll_read(context, &mut limited));
        // An error counts too: a reset, or a close without a goodbye in TLS.
        if limit > 0 && limited.filled().is_empty() {
            self.connection.record_end_of_input();
        }
        result?;
        self.connection.record_read(limited.filled());
        let read = limited.filled().len();
        buffer.advance(read);
        self.unparsed += read;
        Poll::Ready(Ok(()))
    }

    fn record_if_blocked<T>(&self, written: Poll<T>) -> Poll<T> {
        if written.is_pending() {
            self.connection.record_blocked_write();
        }
        written
    }
}

impl AsyncRead for MeteredStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let read = self.poll_read_paced(context, buffer);
        if read.is_pending() {
            self.unparsed = 0;
        }
        read
    }
}

impl AsyncWrite for MeteredStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.transport).poll_write(context, bytes);
        self.record_if_blocked(written)
    }

    /// actix flushes only after it has written its whole buffer.
    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let flushed = Pin::new(&mut self.transport).poll_flush(context);
        ready!(self.record_if_blocked(flushed))?;
        self.connection.record_flush();
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.transport).poll_shutdown(context)
    }
}
