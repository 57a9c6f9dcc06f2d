//! Consumer options.

use std::fmt::Display;
use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use rsc_protocol::FencingToken;

use super::Consumer;
use super::message::Message;
use crate::clock::MAX_DURATION;

/// A type-erased handler error.
pub type BoxError = Box<dyn std::error::Error + Send + Sync>;

/// The command used to acknowledge messages.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum AckMode {
    /// `XACKDEL` if the server supports it (Redis 8.2), otherwise `XACK`.
    #[default]
    Auto,
    /// `XACK`: the message stays in the stream.
    Xack,
    /// `XACKDEL ... ACKED`: the message is deleted once every group has acknowledged it. Requires
    /// Redis 8.2.
    XackDel,
}

/// The action taken when a handler fails. The message is redelivered in both modes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum FailureMode {
    /// Leaves the message pending under this consumer's name.
    #[default]
    LeavePending,
    /// Releases the message to the group with `XNACK ... FAIL`. Requires Redis 8.8.
    Xnack,
}

/// A shard that a callback is told about.
#[derive(Clone, Debug)]
pub struct Shard {
    pub(crate) index: u32,
    pub(crate) stream_key: String,
    pub(crate) fencing_token: Option<FencingToken>,
    pub(crate) member_id: String,
    pub(crate) consumer: Option<Consumer>,
}

impl Shard {
    /// Its index.
    #[must_use]
    pub fn index(&self) -> u32 {
        self.index
    }

    /// Its stream, e.g. `orders:3`.
    #[must_use]
    pub fn stream_key(&self) -> &str {
        &self.stream_key
    }

    /// See [`Message::fencing_token`].
    #[must_use]
    pub fn fencing_token(&self) -> Option<FencingToken> {
        self.fencing_token
    }

    /// Which member of this consumer has it.
    #[must_use]
    pub fn member_id(&self) -> &str {
        &self.member_id
    }

    /// The consumer itself; `None` when the application has dropped it.
    #[must_use]
    pub fn consumer(&self) -> Option<&Consumer> {
        self.consumer.as_ref()
    }
}

pub(crate) type Handler = Arc<dyn Fn(Message) -> BoxFuture<'static, Result<(), BoxError>> + Send + Sync>;
pub(crate) type Callback = Arc<dyn Fn(Shard) -> BoxFuture<'static, ()> + Send + Sync>;
pub(crate) type DeadLetterHook = Handler;

/// What the application wants to know.
#[derive(Clone, Default)]
pub(crate) struct Callbacks {
    pub(crate) assigned: Option<Callback>,
    pub(crate) revoked: Option<Callback>,
    pub(crate) lost: Option<Callback>,
    pub(crate) dead_letter: Option<DeadLetterHook>,
}

pub(crate) fn boxed<F, R>(callback: F) -> Callback
where
    F: Fn(Shard) -> R + Send + Sync + 'static,
    R: Future<Output = ()> + Send + 'static,
{
    Arc::new(move |shard| Box::pin(callback(shard)))
}

pub(crate) fn handler<F, R, E>(handler: F) -> Handler
where
    F: Fn(Message) -> R + Send + Sync + 'static,
    R: Future<Output = Result<(), E>> + Send + 'static,
    E: Into<BoxError>,
{
    Arc::new(move |message| {
        let future = handler(message);
        Box::pin(async move { future.await.map_err(Into::into) })
    })
}

/// Each field is documented on its [`ConsumerBuilder`](super::ConsumerBuilder) method.
#[derive(Clone, Debug)]
pub(crate) struct Options {
    pub(crate) member_id: String,
    pub(crate) member_name: Option<String>,
    pub(crate) concurrency: u32,
    pub(crate) batch: usize,
    pub(crate) block: Duration,
    pub(crate) drain_timeout: Duration,
    pub(crate) redeliver_after: Duration,
    pub(crate) max_deliveries: Option<u64>,
    pub(crate) dead_letter_stream: Option<String>,
    pub(crate) ack_mode: AckMode,
    pub(crate) failure_mode: FailureMode,
    pub(crate) remove_idle_consumers_after: Duration,
    pub(crate) stalled_after: Duration,
    pub(crate) command_timeout: Duration,
    pub(crate) request_timeout: Duration,
    pub(crate) retry_backoff: Duration,
    pub(crate) max_wait: Duration,
}

impl Options {
    /// Caps values such as `Duration::MAX` to keep deadline arithmetic from overflowing.
    pub(crate) fn clamp_durations(&mut self) {
        for duration in [
            &mut self.block,
            &mut self.drain_timeout,
            &mut self.redeliver_after,
            &mut self.remove_idle_consumers_after,
            &mut self.stalled_after,
            &mut self.command_timeout,
            &mut self.request_timeout,
            &mut self.retry_backoff,
        ] {
            *duration = (*duration).min(MAX_DURATION);
        }
    }
}

/// The text of an error with everything behind it.
pub(crate) fn error_chain(error: &(dyn std::error::Error + 'static)) -> String {
    let mut text = error.to_string();
    let mut source = error.source();
    while let Some(behind) = source {
        append(&mut text, behind);
        source = behind.source();
    }
    text
}

fn append(text: &mut String, behind: &dyn Display) {
    let behind = behind.to_string();
    if !text.contains(&behind) {
        text.push_str(": ");
        text.push_str(&behind);
    }
}
