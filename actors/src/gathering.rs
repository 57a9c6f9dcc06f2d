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
const LONGEST: Duration = Duration::from_millis(1);

thread_local! {
    /// The inbox of each request whose actor is yet to be woken; `None`: this thread does not gather.
    static GATHERED: RefCell<Option<Vec<Arc<Inbox>>>> = const { RefCell::new(None) };
}

/// This thread gathers from now on; it runs one runtime, of one thread.
pub(crate) fn begin_here() {
    GATHERED.with_borrow_mut(|gathered| {
        gathered.get_or_insert_default();
    });
}

/// Sees to it that the actor of `inbox` is woken; `false`: the caller has to.
pub(crate) fn wake_later(inbox: &Arc<Inbox>) -> bool {
    GATHERED.with_borrow_mut(|gathered| {
        let Some(gathered) = gathered else { return false };
        if gathered.is_empty() {
            // A task of its own: the request's may end with its connection.
            tokio::spawn(gather(Instant::now()));
        }
        gathered.push(Arc::clone(inbox));
        true
    })
}

async fn gather(since: Instant) {
    let count = || GATHERED.with_borrow(|gathered| gathered.as_ref().map_or(0, Vec::len));
    let mut before = 0;
    while count() > before && since.elapsed() < LONGEST {
        before = count();
        // tokio looks at the sockets before it goes on with a task that yields.
        tokio::task::yield_now().await;
    }
    GATHERED.with_borrow_mut(|gathered| {
        for inbox in gathered.iter_mut().flat_map(|gathered| gathered.drain(..)) {
            inbox.wake_for_queue();
        }
    });
}
