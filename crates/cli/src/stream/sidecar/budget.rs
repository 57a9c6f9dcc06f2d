//! Limits the memory of all `POST /publish` requests together.

use std::convert::Infallible;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll};

use actix_web::body::{BodySize, MessageBody};
use actix_web::web::Bytes;

const TOTAL_BYTES: usize = 64 << 20;
/// The size of the pieces in which a response is copied to the connection's buffer.
const CHUNK_BYTES: usize = 16 << 10;

/// The number of reserved bytes.
#[derive(Default)]
pub(super) struct Budget(Arc<AtomicUsize>);

impl Budget {
    /// Returns an empty reservation.
    pub(super) fn reservation(&self) -> Reservation {
        Reservation { total: Arc::clone(&self.0), bytes: 0 }
    }
}

/// One request's part of the budget, which is freed on drop.
pub(super) struct Reservation {
    total: Arc<AtomicUsize>,
    bytes: usize,
}

/// Other requests are using the budget.
pub(super) struct Exhausted;

impl Reservation {
    /// Reserves more bytes. It does not wait, because partly read requests would wait for each other.
    pub(super) fn grow(&mut self, bytes: usize) -> Result<(), Exhausted> {
        let add = |total: usize| total.checked_add(bytes).filter(|total| *total <= TOTAL_BYTES);
        self.total.fetch_update(Ordering::Relaxed, Ordering::Relaxed, add).map_err(|_| Exhausted)?;
        self.bytes += bytes;
        Ok(())
    }

    /// Keeps only enough for a response body, until the client has taken it.
    pub(super) fn into_body(mut self, body: Vec<u8>) -> ReservedBody {
        let freed = self.bytes.saturating_sub(body.capacity());
        self.total.fetch_sub(freed, Ordering::Relaxed);
        self.bytes -= freed;
        ReservedBody { remaining: body.into(), _reservation: self }
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.total.fetch_sub(self.bytes, Ordering::Relaxed);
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
