//! A request and its response, which go on after their delivery has been cancelled.
//!
//! Closing the connection would not stop the application's handler, and would hide when it ends. The
//! connection therefore stays open, and the message's key stays blocked until the application responds.

use std::collections::VecDeque;
use std::convert::Infallible;
use std::future::ready;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use hyper::body::{Body, Bytes, Frame, SizeHint};
use parking_lot::Mutex;
use reqwest::{RequestBuilder, Response};
use rsc_client::consumer::{KeyGuard, Message};
use tokio::runtime::Handle;
use tokio::task::AbortHandle;

use super::response::discard_body;

/// The limit of open requests without a delivery, per stream. It covers the highest `--concurrency`.
const MAX_OVERDUE: usize = 1_000;

/// The tasks that wait for the responses to cancelled deliveries, oldest first.
#[derive(Default)]
pub(super) struct OverdueRequests(Mutex<VecDeque<AbortHandle>>);

impl OverdueRequests {
    /// Runs `response` in the background. At the limit, it closes the oldest request.
    ///
    /// Refusing further messages instead would let a handler that never responds stop all keys.
    fn add(&self, response: impl Future<Output = ()> + Send + 'static) {
        // There is no runtime while the process exits.
        let Ok(runtime) = Handle::try_current() else { return };
        let mut tasks = self.0.lock();
        tasks.retain(|task| !task.is_finished());
        if tasks.len() >= MAX_OVERDUE
            && let Some(oldest) = tasks.pop_front()
        {
            tracing::error!(limit = MAX_OVERDUE, "too many overdue requests; closing the oldest");
            oldest.abort();
        }
        tasks.push_back(runtime.spawn(response).abort_handle());
    }
}

/// The exchange for one message. If it is dropped while the application works, it becomes overdue.
pub(super) struct Exchange<'a> {
    pub(super) message: &'a Message,
    /// Taken on drop.
    keys: Option<KeyGuard>,
    overdue: &'a OverdueRequests,
    /// Set until the head of the response arrives.
    request: Option<RunningRequest>,
    /// Set from then until [`Self::finish`].
    response: Option<Response>,
}

struct RunningRequest {
    body: WithdrawableBody,
    response: BoxFuture<'static, reqwest::Result<Response>>,
}

impl<'a> Exchange<'a> {
    pub(super) fn new(message: &'a Message, keys: KeyGuard, overdue: &'a OverdueRequests) -> Self {
        Exchange { message, keys: Some(keys), overdue, request: None, response: None }
    }

    /// Sends the request, and waits for the head of the response.
    pub(super) async fn send(
        &mut self,
        request: RequestBuilder,
        body: Vec<u8>,
    ) -> reqwest::Result<&mut Response> {
        let body = WithdrawableBody(Arc::new(Mutex::new(Some(body.into()))));
        let response = request.body(reqwest::Body::wrap(body.clone())).send().boxed();
        let result = self.request.insert(RunningRequest { body, response }).response.as_mut().await;
        self.request = None;
        Ok(self.response.insert(result?))
    }

    /// Notes that the response has been read as far as it matters.
    pub(super) fn finish(&mut self) {
        self.response = None;
    }

    /// Returns the response that the application may still be working on.
    fn take_unfinished(&mut self) -> Option<BoxFuture<'static, reqwest::Result<Response>>> {
        if let Some(RunningRequest { body, response }) = self.request.take() {
            // A request that is still connecting must not start a handler after its shard has moved.
            let was_sent = body.take().is_none();
            return was_sent.then_some(response);
        }
        self.response.take().map(|response| ready(Ok(response)).boxed())
    }
}

impl Drop for Exchange<'_> {
    fn drop(&mut self) {
        let Some(response) = self.take_unfinished() else { return };
        let Some(mut keys) = self.keys.take() else { return };
        keys.block_for_all();
        tracing::warn!(
            shard = self.message.stream_key(),
            key = self.message.printable_key(),
            id = self.message.id(),
            "request is overdue; its key is blocked until the application responds"
        );
        self.overdue.add(async move {
            if let Ok(mut response) = response.await
                && response.status().is_success()
            {
                let _ = discard_body(&mut response).await;
            }
            drop(keys);
        });
    }
}

/// A request body that a cancellation can take back until the connection has read it.
#[derive(Clone)]
struct WithdrawableBody(Arc<Mutex<Option<Bytes>>>);

impl WithdrawableBody {
    fn take(&self) -> Option<Bytes> {
        self.0.lock().take()
    }
}

impl Body for WithdrawableBody {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(
        self: Pin<&mut Self>,
        _: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        Poll::Ready(self.take().map(|bytes| Ok(Frame::data(bytes))))
    }

    fn size_hint(&self) -> SizeHint {
        SizeHint::with_exact(self.0.lock().as_ref().map_or(0, Bytes::len) as u64)
    }
}

#[cfg(test)]
mod tests {
    use std::future::pending;
    use std::time::Duration;

    use rsc_client::consumer::{KeyOwner, Order, RunningKeys};
    use tokio::net::TcpListener;
    use tokio::sync::oneshot;
    use tokio::time::timeout;

    use super::*;
    use crate::forward::http_client;

    #[tokio::test]
    async fn request_that_is_cancelled_while_it_connects_is_not_sent() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap()).parse().unwrap();
        let request = http_client(&url, |builder| builder).unwrap().post(url);
        let message = Message::builder().key("a").build();
        let running = RunningKeys::default();
        let owner = KeyOwner { group: 0, consumer: 0, order: Order::Key };
        let overdue = OverdueRequests::default();
        let keys = running.acquire(owner, [&message].into_iter()).unwrap();

        let mut exchange = Exchange::new(&message, keys, &overdue);
        assert!(exchange.send(request, b"{}".to_vec()).now_or_never().is_none());
        drop(exchange);
        assert!(overdue.0.lock().is_empty());
        assert!(running.acquire(owner, [&message].into_iter()).is_some());
    }

    #[tokio::test]
    async fn oldest_overdue_request_is_closed_at_the_limit() {
        let overdue = OverdueRequests::default();
        let (connection, closed) = oneshot::channel::<()>();
        overdue.add(async move {
            let _connection = connection;
            pending().await
        });
        for _ in 0..MAX_OVERDUE {
            overdue.add(pending());
        }
        assert!(timeout(Duration::from_secs(10), closed).await.is_ok());
        assert_eq!(overdue.0.lock().len(), MAX_OVERDUE);
    }
}
