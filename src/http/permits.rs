//! Limits how many administrative requests run at once (protocol: "Connection limits").

use std::sync::Arc;
use std::time::Duration;

use actix_web::http::Method;
use rsc_protocol::ErrorCode;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::error::ApiError;
use super::route_spec::{RouteSpec, SEARCH};

/// Each holds a page of stream entries, several times over while it is encoded.
const MAX_PAGE_READS: usize = 4;
/// Each keeps Redis busy, so other clients wait for at most this many of their scripts.
const MAX_SEARCHES: usize = 2;
const MAX_OTHER_READS: usize = 64;
const MAX_MUTATIONS: usize = 64;
const QUEUE_TIMEOUT: Duration = Duration::from_secs(10);

/// One queue per kind of request, so that a flood of one kind does not delay the others.
pub(crate) struct RequestPermits {
    page_reads: Arc<Semaphore>,
    searches: Arc<Semaphore>,
    other_reads: Arc<Semaphore>,
    mutations: Arc<Semaphore>,
}

impl Default for RequestPermits {
    fn default() -> Self {
        RequestPermits {
            page_reads: Arc::new(Semaphore::new(MAX_PAGE_READS)),
            searches: Arc::new(Semaphore::new(MAX_SEARCHES)),
            other_reads: Arc::new(Semaphore::new(MAX_OTHER_READS)),
            mutations: Arc::new(Semaphore::new(MAX_MUTATIONS)),
        }
    }
}

impl RequestPermits {
    /// Waits for a permit to run a request.
    ///
    /// # Errors
    /// Fails with `COORDINATOR_OVERLOADED` if the wait times out.
    pub(super) async fn acquire(
        &self,
        route: &RouteSpec,
        method: &Method,
    ) -> Result<OwnedSemaphorePermit, ApiError> {
        let permits = if route.access.is_mutation(method) {
            &self.mutations
        } else if route.name == SEARCH {
            &self.searches
        } else if route.reads_page() {
            &self.page_reads
        } else {
            &self.other_reads
        };
        match tokio::time::timeout(QUEUE_TIMEOUT, Arc::clone(permits).acquire_owned()).await {
            Ok(Ok(permit)) => Ok(permit),
            _ => Err(ApiError::new(
                ErrorCode::CoordinatorOverloaded,
                "too many requests of this kind are running; nothing was changed",
            )),
        }
    }
}
