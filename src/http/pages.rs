//! Limits the memory of all responses that carry a page of stream entries.
//!
//! The store limits one page, but a page stays in memory until its client has read it. A request
//! therefore reserves memory before it reads, and returns it when its response has been sent.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use actix_web::HttpResponse;
use actix_web::body::SizedStream;
use actix_web::web::Bytes;
use futures_util::stream;
use rsc_protocol::ErrorCode;
use serde::Serialize;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::error::ApiError;
use super::response::with_json;

const TOTAL_BYTES: usize = 64 << 20;
/// Covers a page of 4 MiB, its copies and its JSON.
const RESERVED_BYTES: u32 = 16 << 20;
const RESERVE_TIMEOUT: Duration = Duration::from_secs(5);
/// The server copies each chunk into the connection's buffer, and asks for more as that drains.
const CHUNK_BYTES: usize = 64 << 10;

/// The memory that page responses share.
pub(crate) struct PageMemory(Arc<Semaphore>);

impl Default for PageMemory {
    fn default() -> Self {
        PageMemory(Arc::new(Semaphore::new(TOTAL_BYTES)))
    }
}

impl PageMemory {
    /// Waits for the memory to read one page.
    ///
    /// # Errors
    /// `COORDINATOR_OVERLOADED` if other responses keep it for too long.
    pub(super) async fn reserve(&self) -> Result<Reservation, ApiError> {
        let permit = Arc::clone(&self.0).acquire_many_owned(RESERVED_BYTES);
        match tokio::time::timeout(RESERVE_TIMEOUT, permit).await {
            Ok(Ok(permit)) => Ok(Reservation(permit)),
            _ => Err(ApiError::new(
                ErrorCode::CoordinatorOverloaded,
                "timed out waiting for other clients to read their pages",
            )),
        }
    }
}

/// The memory for one page.
pub(super) struct Reservation(OwnedSemaphorePermit);

impl Reservation {
    /// Builds the response, which keeps as much of the reservation as its body needs.
    pub(super) fn respond(self, page: &impl Serialize) -> Result<HttpResponse, ApiError> {
        let Reservation(mut permit) = self;
        let mut json = serde_json::to_vec(page).map_err(|error| ApiError::internal(error.to_string()))?;
        json.shrink_to_fit();
        let length = json.len();
        drop(permit.split(permit.num_permits().saturating_sub(length)));
        let chunks = (0..length).step_by(CHUNK_BYTES).map(move |start| {
            let _held_until_sent = &permit;
            Ok::<_, Infallible>(Bytes::copy_from_slice(&json[start..length.min(start + CHUNK_BYTES)]))
        });
        Ok(with_json(HttpResponse::Ok(), SizedStream::new(length as u64, stream::iter(chunks))))
    }
}
