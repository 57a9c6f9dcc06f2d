//! Coalesces actor wake-ups so that concurrent requests share a transaction.
//!
//! Waking the actor for the first of ten readable sockets would spend a Redis round trip on one
//! heartbeat. Instead, the thread defers wake-ups until polling its sockets yields no new request.
//! Requests are queued immediately, so an actor that wakes for another reason still sees them.

use std::cell::RefCell;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use super::Inbox;

/// Limits the delay when requests keep arriving.
const MAX_DELAY: Duration = Duration::from_millis(1);

thread_local! {
    /// One inbox per deferred wake-up. `None` if coalescing is disabled on this thread.
    static DEFERRED: RefCell<Option<Vec<Arc<Inbox>>>> = const { RefCell::new(None) };
}

/// Enables coalescing on the current thread, which must run a single-threaded runtime.
pub(crate) fn enable_wake_coalescing() {
    DEFERRED.with_borrow_mut(|deferred| {
        deferred.get_or_insert_default();
    });
}

/// Schedules a wake-up of the inbox's actor. Returns `false` if coalescing is disabled.
pub(crate) fn defer_wake(inbox: &Arc<Inbox>) -> bool {
    DEFERRED.with_borrow_mut(|deferred| {
        let Some(deferred) = deferred else { return false };
        if deferred.is_empty() {
            // Use a separate task: the request's task is cancelled if its client disconnects.
            tokio::spawn(flush_when_idle(Instant::now()));
        }
        deferred.push(Arc::clone(inbox));
        true
    })
}

async fn flush_when_idle(since: Instant) {
    let count = || DEFERRED.with_borrow(|deferred| deferred.as_ref().map_or(0, Vec::len));
    let mut before = 0;
    while count() > before && since.elapsed() < MAX_DELAY {
        before = count();
        // tokio polls I/O before it resumes a task that yielded.
        tokio::task::yield_now().await;
    }
    DEFERRED.with_borrow_mut(|deferred| {
        for inbox in deferred.iter_mut().flat_map(|deferred| deferred.drain(..)) {
            inbox.wake_if_not_empty();
        }
    });
}
