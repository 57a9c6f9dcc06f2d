//! The marker that a batch of an outbox checks and raises (protocol: "Outbox markers").

use std::sync::Arc;

use ::redis::Cmd;
use rsc_protocol::keys::outbox_marker_key;
use rsc_protocol::outbox::{MarkerUpdate, parse_marker};
use rsc_redis::{ErrorDetail, ServerError};

use super::{Target, server_error};
use crate::producer::error::PublishError;
use crate::producer::publish::SharedMarking;

pub(super) struct BatchMarker {
    key: String,
    shard: u32,
    update: MarkerUpdate,
    marking: SharedMarking,
}

impl BatchMarker {
    /// Takes the shard's next number.
    pub(super) fn new(marking: &SharedMarking, target: &Target) -> Result<Self, PublishError> {
        let mut numbers = marking.lock();
        let update = numbers.next_batch(target.shard).ok_or_else(|| PublishError::Unavailable {
            stream_key: target.stream_key.clone(),
            cause: ErrorDetail::other("too many attempts for one read of the outbox").unavailable().into(),
        })?;
        let key = outbox_marker_key(&target.stream, target.shard, numbers.outbox_id());
        Ok(BatchMarker { key, shard: target.shard, update, marking: Arc::clone(marking) })
    }

    pub(super) fn key(&self) -> &str {
        &self.key
    }

    pub(super) fn write_arguments(&self, call: &mut Cmd) {
        call.arg(self.update.mark).arg(self.update.number);
    }

    /// Records that Redis has confirmed messages of the batch.
    pub(super) fn confirm(&self) {
        self.marking.lock().confirm(self.shard, self.update.number);
    }

    /// Records the marker that has refused the batch, and explains it. Returns `None` if it is no marker.
    pub(super) fn refuse(&self, marker: &str) -> Option<ServerError> {
        let marker = parse_marker(marker)?;
        self.marking.lock().refuse(self.shard, marker);
        Some(server_error(if marker < self.update.mark {
            "ERR the shard has lost earlier events of the outbox, which must be sent again first"
        } else {
            "ERR the shard has events of a later read of the outbox"
        }))
    }
}
