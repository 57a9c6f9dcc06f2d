//! A request and its response, which go on after their delivery has been cancelled.
//!
//! Closing the connection would not stop the application's handler, and would hide when it ends. The
//! connection therefore stays open, and the message's key stays blocked until the application responds.

use std::future::{poll_fn, ready};
use std::pin::pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use hyper::Request;
use rsc_client::consumer::{CallControl, Interrupted, Message, Unfinished};
use tokio::time::Instant;

use super::connections::{Connections, Response, SendError, WithdrawableBody};
use super::response;

/// Awaits `delivery`, unless the call is cancelled or the message's lease expires first.
pub(super) async fn run_until_cancelled<T>(
    message: &Message,
    control: &CallControl,
    delivery: impl Future<Output = T>,
) -> Result<T, Interrupted> {
    let mut delivery = pin!(delivery);
    let mut cancelled = pin!(control.cancelled());
    poll_fn(|context| {
        if let Poll::Ready(reason) = cancelled.as_mut().poll(context) {
            return Poll::Ready(Err(reason));
        }
        // After a process pause, a new owner may have the message before the consumer notices the expiry.
        if message.lease_remaining().is_zero() {
            return Poll::Ready(Err(Interrupted::Cancelled));
        }
        delivery.as_mut().poll(context).map(Ok)
    })
    .await
}

/// The exchange for one message.
pub(super) struct Exchange<'a> {
    pub(super) message: &'a Message,
    pub(super) deadline: Deadline,
    /// Set until the head of the response arrives.
    request: Option<RunningRequest>,
    /// Set from then until [`Self::finish`].
    response: Option<Response>,
}

/// The end of a delivery's handler timeout, which may be too far away for an [`Instant`].
#[derive(Clone, Copy)]
pub(super) struct Deadline {
    started_at: Instant,
    handler_timeout: Duration,
}

impl Deadline {
    /// Returns for how long the key waits if the sidecar loses sight of the job now.
    ///
    /// That is the rest of the handler timeout. A job that has outlived it gets a whole one again.
    pub(super) fn remaining_work(self) -> Duration {
        let time_left = self.handler_timeout.saturating_sub(self.started_at.elapsed());
        if time_left.is_zero() { self.handler_timeout } else { time_left }
    }
}

struct RunningRequest {
    body: WithdrawableBody,
    response: BoxFuture<'static, Result<Response, SendError>>,
}

impl<'a> Exchange<'a> {
    pub(super) fn new(message: &'a Message, handler_timeout: Duration) -> Self {
        let deadline = Deadline { started_at: Instant::now(), handler_timeout };
        Exchange { message, deadline, request: None, response: None }
    }

    /// Sends the request, and waits for the head of the response.
    pub(super) async fn send(
        &mut self,
        connections: &Arc<Connections>,
        request: Request<Vec<u8>>,
    ) -> Result<&mut Response, SendError> {
        let request = request.map(WithdrawableBody::new);
        let body = request.body().clone();
        let response = Arc::clone(connections).send(request).boxed();
        let result = self.request.insert(RunningRequest { body, response }).response.as_mut().await;
        self.request = None;
        Ok(self.response.insert(result?))
    }

    /// Notes that the response has been read as far as it matters.
    pub(super) fn finish(&mut self) {
        self.response = None;
    }

    /// Withdraws a request that has not been sent, or else waits until the application has responded.
    ///
    /// Returns for how long the work may still go on, which is zero except after a 504.
    pub(super) async fn abandon(mut self) -> Duration {
        let Some(response) = self.take_unfinished() else { return Duration::ZERO };
        let Ok(mut response) = response.await else { return Duration::ZERO };
        let result = response::interpret(&mut response, None, self.deadline.remaining_work()).await;
        let unfinished = result.err().and_then(|error| error.downcast::<Unfinished>().ok());
        unfinished.map_or(Duration::ZERO, |unfinished| unfinished.remaining)
    }

    /// Returns the response that the application may still be working on.
    fn take_unfinished(&mut self) -> Option<BoxFuture<'static, Result<Response, SendError>>> {
        if let Some(RunningRequest { body, response }) = self.request.take() {
            // A request that is still connecting must not start a handler after its shard has moved.
            let was_sent = body.take().is_none();
            return was_sent.then_some(response);
        }
        self.response.take().map(|response| ready(Ok(response)).boxed())
    }
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpListener;

    use super::*;

    #[test]
    fn job_that_has_outlived_its_timeout_gets_another() {
        let handler_timeout = Duration::from_secs(1);
        let deadline = Deadline { started_at: Instant::now() - 2 * handler_timeout, handler_timeout };
        assert_eq!(deadline.remaining_work(), handler_timeout);
    }

    #[tokio::test]
    async fn request_that_is_cancelled_while_it_connects_is_not_sent() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap()).parse().unwrap();
        let connections = Connections::new(url);
        let message = Message::builder().key("a").build();

        let mut exchange = Exchange::new(&message, Duration::MAX);
        assert!(exchange.send(&connections, Request::new(b"{}".to_vec())).now_or_never().is_none());
        assert_eq!(exchange.abandon().now_or_never(), Some(Duration::ZERO));
    }
}
