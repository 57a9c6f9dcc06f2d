//! Sends a batch with a receipt, and finds out its outcome if the reply is lost (protocol:
//! "Idempotent publishing").

use std::time::Duration;

use ::redis::Cmd;
use rsc_protocol::backoff::{Backoff, jitter};
use rsc_protocol::ordering::PublishStatus;
use rsc_redis::{CommandError, ErrorDetail, RedisClientError, ReplyClass, ServerError};
use thiserror::Error;

use super::{Ending, Limit, Request, Stop};
use crate::producer::command::RECEIPT_SCRIPT;
use crate::producer::error::PublishError;
use crate::producer::receipt::Receipt;
use crate::state::MAX_BATCH_BYTES;

const RESEND_BACKOFF: Backoff = Backoff::new(Duration::from_millis(10), Duration::from_millis(100));

/// After this many unanswered sends the batch is cancelled: Redis closes the connection on an oversized
/// message.
const MAX_SENDS: u32 = 3;

/// Why a batch cannot have a receipt. None of its messages was written.
#[derive(Debug, Error)]
pub(super) enum ReceiptUnavailable {
    #[error(transparent)]
    Rejected(Box<ServerError>),
    #[error("redis evicts receipts as soon as they are written; raise maxmemory")]
    Evicted,
}

impl Request<'_> {
    /// Sends a batch that a minimum of replicas must confirm, which needs a receipt.
    ///
    /// Raising a fence uses the receipt too: if the fence is already raised, nothing else is written.
    pub(super) async fn send_confirmed(&self, receipt: &mut Receipt) -> Ending {
        match self.send_with_receipt(receipt).await {
            Ok(ending) => ending,
            Err(ReceiptUnavailable::Rejected(error)) => self.fail(CommandError::Rejected(*error)),
            Err(error) => self.fail(CommandError::NotSent(ErrorDetail::other(error).unavailable())),
        }
    }

    /// Appends the batch once, after creating the receipt if Redis may not have it.
    pub(super) async fn send_with_receipt(
        &self,
        receipt: &mut Receipt,
    ) -> Result<Ending, ReceiptUnavailable> {
        loop {
            let started = self.shared.clock.now();
            let is_new = !receipt.is_fresh(started);
            if is_new {
                match self.run(&RECEIPT_SCRIPT, &receipt.create(), Limit::SendDeadline).await {
                    Ok(_) => receipt.written(started),
                    Err(CommandError::Rejected(error))
                        if !error.is_transient() && !error.is_command_unavailable() =>
                    {
                        return Err(ReceiptUnavailable::Rejected(error.into()));
                    }
                    // No message has been sent yet.
                    Err(CommandError::Unknown(error)) => return Ok(self.fail(CommandError::NotSent(error))),
                    Err(error) => return Ok(self.fail(error)),
                }
            }
            let call = self.script_call(&RECEIPT_SCRIPT, Some(receipt.key()));
            let call = receipt.append(call);
            match self.run(&RECEIPT_SCRIPT, &call, Limit::SendDeadline).await {
                Ok(reply) if reply.status == PublishStatus::NoReceipt => receipt.lost(),
                Ok(reply) => {
                    receipt.written(started);
                    return Ok(self.ending(reply));
                }
                Err(CommandError::Unknown(cause)) => return Ok(self.recover(receipt, &call, cause).await),
                // A cluster answers `TRYAGAIN` while the keys of a slot are on two nodes.
                Err(CommandError::Rejected(error)) if error.class() == ReplyClass::SlotMoving => {
                    return Err(ReceiptUnavailable::Rejected(error.into()));
                }
                Err(error) => return Ok(self.fail(error)),
            }
            if is_new {
                return Err(ReceiptUnavailable::Evicted);
            }
        }
    }

    /// Repeats `call`, whose reply was lost, until the script answers or the time is up.
    ///
    /// An error reply is no answer: it says nothing about the first call, which may still arrive.
    async fn recover(&self, receipt: &mut Receipt, call: &Cmd, mut cause: RedisClientError) -> Ending {
        self.shared.metrics.lost_replies.increment(1);
        let mut backoff = RESEND_BACKOFF;
        let mut sends = 1;
        loop {
            tokio::time::sleep(jitter(backoff.next_delay(), rand::random()).min(self.time_to_end())).await;
            if self.time_to_end().is_zero() {
                if self.may_wait_for_replicas() {
                    // The next batch then writes no message until replicas have confirmed a renewal.
                    receipt.lost();
                }
                return self.fail(CommandError::Unknown(cause));
            }
            let reply = if sends < MAX_SENDS && !self.time_to_send().is_zero() {
                let reply = self.run(&RECEIPT_SCRIPT, call, Limit::SendDeadline).await;
                let is_unsent = matches!(reply, Err(CommandError::NotSent(_)));
                let is_unconfirmed = matches!(&reply, Err(CommandError::Unknown(error)) if error.replication_error().is_some());
                sends += u32::from(!is_unsent && !is_unconfirmed);
                reply
            } else {
                self.run(&RECEIPT_SCRIPT, &receipt.cancel(), Limit::EndOfBatch).await
            };
            let reply = match reply {
                Ok(reply) => reply,
                Err(CommandError::Unknown(error)) if error.replication_error().is_some() => {
                    cause = error;
                    continue;
                }
                Err(_) => continue,
            };
            return match reply.status {
                PublishStatus::Empty => Ending::without_outcomes(self.cancelled(cause, sends)),
                PublishStatus::NoReceipt | PublishStatus::NoReply => {
                    receipt.lost();
                    let detail = ErrorDetail::other("the reply was lost, and redis has no receipt for it");
                    self.fail(CommandError::Unknown(detail.unavailable()))
                }
                _ => self.ending(reply),
            };
        }
    }

    /// Ends a batch that was cancelled before it ran.
    fn cancelled(&self, cause: RedisClientError, sends: u32) -> Stop {
        let stream_key = self.target.stream_key.clone();
        let error = PublishError::Unavailable { stream_key, cause: cause.into() };
        // Redis closes the connection if a message exceeds its limits. More attempts would use up the
        // time of the messages behind it.
        let may_be_too_large = self.messages().any(|message| message.size() > MAX_BATCH_BYTES);
        if may_be_too_large && sends >= MAX_SENDS { Stop::Failed(error) } else { Stop::Retry(error) }
    }

    fn fail(&self, error: CommandError) -> Ending {
        Ending::without_outcomes(self.target.classify(error))
    }
}
