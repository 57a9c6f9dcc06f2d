//! Limits the memory of the running publish requests.

use std::collections::HashMap;
use std::convert::Infallible;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use actix_web::body::{BodySize, MessageBody};
use actix_web::web::Bytes;
use parking_lot::Mutex;

const STREAM_BYTES: usize = 64 << 20;
/// More than one stream can take, so that requests that wait for it leave room for the others.
const TOTAL_BYTES: usize = 2 * STREAM_BYTES;
/// The size of the pieces in which a response is copied to the connection's buffer.
const CHUNK_BYTES: usize = 16 << 10;

/// The reserved memory. Clones share it.
#[derive(Clone, Default)]
pub(super) struct Budget(Arc<Mutex<Usage>>);

#[derive(Default)]
struct Usage {
    total: usize,
    /// Only streams with reserved bytes have an entry.
    by_stream: HashMap<Arc<str>, usize>,
}

impl Budget {
    /// Returns an empty reservation for a request to `stream`.
    pub(super) fn reservation(&self, stream: &str) -> Reservation {
        Reservation { budget: self.clone(), stream: stream.into(), bytes: 0 }
    }
}

/// One request's part of the budget, which is freed on drop.
pub(super) struct Reservation {
    budget: Budget,
    stream: Arc<str>,
    bytes: usize,
}

/// Other requests are using the budget.
pub(super) struct Exhausted;

impl Reservation {
    /// Reserves more bytes. It does not wait, because partly read requests would wait for each other.
    pub(super) fn grow(&mut self, bytes: usize) -> Result<(), Exhausted> {
        let mut usage = self.budget.0.lock();
        let stream_bytes = usage.by_stream.get(&self.stream).copied().unwrap_or(0) + bytes;
        if stream_bytes > STREAM_BYTES || usage.total + bytes > TOTAL_BYTES {
            return Err(Exhausted);
        }
        usage.total += bytes;
        usage.by_stream.insert(Arc::clone(&self.stream), stream_bytes);
        self.bytes += bytes;
        Ok(())
    }

    /// Keeps only enough for a response body, until the client has taken it.
    pub(super) fn into_body(mut self, body: Vec<u8>) -> ReservedBody {
        self.free(self.bytes.saturating_sub(body.capacity()));
        ReservedBody { remaining: body.into(), _reservation: self }
    }

    fn free(&mut self, bytes: usize) {
        let mut usage = self.budget.0.lock();
        usage.total -= bytes;
        self.bytes -= bytes;
        if let Some(stream_bytes) = usage.by_stream.get_mut(&self.stream) {
            *stream_bytes -= bytes;
            if *stream_bytes == 0 {
                usage.by_stream.remove(&self.stream);
            }
        }
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.free(self.bytes);
    }
}

/// A response body that counts towards the budget.
pub(super) struct ReservedBody {
    remaining: Bytes,
    _reservation: Reservation,
}

impl MessageBody for ReservedBody {
    type Error = Infallible;

    fn size(&self) -> BodySize {
        BodySize::Sized(self.remaining.len() as u64)
    }

    fn poll_next(mut self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<Option<Result<Bytes, Infallible>>> {
        let length = self.remaining.len().min(CHUNK_BYTES);
        Poll::Ready((length > 0).then(|| Ok(self.remaining.split_to(length))))
    }
}
