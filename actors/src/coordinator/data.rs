//! The public API for streams and their messages (protocol: "Stream data").
//!
//! Every method can also fail with `REDIS_UNAVAILABLE`, and every change with `INVALID_REQUEST` or
//! `COORDINATOR_STATE_MUTEX_UNAVAILABLE`.

use rsc_protocol::GroupKey;
use rsc_protocol::monitoring::EntryId;
use rsc_protocol::streams::{
    DeadLetterList, DeadLetterRequest, DeadLetterResponse, DeleteStreamRequest, DeleteStreamResponse,
    RetentionRequest, RetentionResponse, StreamList,
};

use super::Coordinator;
use crate::DeadLetterAction;
use crate::data::{dead_letters, deletion, list, retention};
use crate::error::Result;

impl Coordinator {
    /// Lists the first `limit` streams whose prefix `include` accepts.
    ///
    /// # Errors
    /// `REDIS_UNAVAILABLE`.
    pub async fn streams(&self, include: impl Fn(&str) -> bool, limit: usize) -> Result<StreamList> {
        list::streams(&self.services, include, limit).await
    }

    /// Returns a stream's retention setting and the groups that hold it back.
    ///
    /// # Errors
    /// `STREAM_NOT_FOUND`.
    pub async fn retention(&self, prefix: &str) -> Result<RetentionResponse> {
        retention::status(&self.services, prefix).await
    }

    /// Changes a stream's retention. Also returns the previous window, in milliseconds.
    ///
    /// # Errors
    /// `STREAM_NOT_FOUND`, `STREAM_DELETION_IN_PROGRESS`.
    pub async fn set_retention(
        &self,
        prefix: &str,
        request: RetentionRequest,
    ) -> Result<(Option<u64>, RetentionResponse)> {
        retention::set(&self.services, prefix, request).await
    }

    /// Deletes a stream's groups and settings, and its messages if requested.
    ///
    /// # Errors
    /// `STREAM_NOT_FOUND`, or those of [`Coordinator::delete_group`]. If the error is in doubt, the
    /// deletion may have started and will then continue in the background.
    pub async fn delete_stream(
        &self,
        prefix: &str,
        request: DeleteStreamRequest,
    ) -> Result<DeleteStreamResponse> {
        deletion::delete(&self.services, prefix, request).await
    }

    /// Lists a group's dead letters in `key`, or in its default dead-letter stream.
    ///
    /// # Errors
    /// Same as [`Coordinator::group`], plus `INVALID_REQUEST` for an unusable key.
    pub async fn dead_letters(
        &self,
        group: &GroupKey,
        key: Option<String>,
        after: Option<EntryId>,
        limit: usize,
    ) -> Result<DeadLetterList> {
        dead_letters::list(&self.services, group, key, after, limit).await
    }

    /// Redrives or purges a group's dead letters.
    ///
    /// # Errors
    /// Same as [`Coordinator::group`], plus `NOT_FOUND` for an unknown ID or a missing shard key.
    pub async fn change_dead_letters(
        &self,
        group: &GroupKey,
        action: DeadLetterAction,
        request: DeadLetterRequest,
    ) -> Result<DeadLetterResponse> {
        dead_letters::change(&self.services, group, action, request).await
    }
}
