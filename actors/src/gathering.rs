//! Requests that a thread brings at the same time are handed to their actors together (ADR 0028).
//!
//! An actor that is woken by the first of ten heartbeats that lie in their sockets makes a turn, and a round trip, for that one alone. So the
//! thread first reads what is there. Nothing is waited for: when a look at the sockets brings no request, the actors are woken. Requests are in
//! their inboxes all along, where a tick, or a wake-up from another thread, finds them.

use std::cell::RefCell;
use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::inbox::Inbox;

/// A thread that finds requests with each look does not look again after so long.
const MAX_DELAY: Duration = Duration::from_millis(1);

thread_local! {
    /// The inbox of each request whose actor is yet to be woken; `None`: this thread does not gather.
    static DEFERRED: RefCell<Option<Vec<Arc<Inbox>>>> = const { RefCell::new(None) };
}

/// This thread gathers from now on; it runs one runtime, of one thread.
pub(crate) fn enable_on_this_thread() {
    DEFERRED.with_borrow_mut(|deferred| {
        deferred.get_or_insert_default();
    });
}

/// Sees to it that the actor of `inbox` is woken; `false`: the caller has to.
pub(crate) fn defer_wake(inbox: &Arc<Inbox>) -> bool {
    DEFERRED.with_borrow_mut(|deferred| {
        let Some(deferred) = deferred else { return false };
        if deferred.is_empty() {
            // A task of its own: the request's may end with its connection.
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
        // tokio looks at the sockets before it goes on with a task that yields.
        tokio::task::yield_now().await;
    }
    DEFERRED.with_borrow_mut(|deferred| {
        for inbox in deferred.iter_mut().flat_map(|deferred| deferred.drain(..)) {
            inbox.wake_if_not_empty();
        }
    });
}
