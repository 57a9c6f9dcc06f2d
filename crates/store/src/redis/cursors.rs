//! Counts messages and moves consumer group cursors (protocol: "Seek").

use async_trait::async_trait;
use rsc_protocol::keys::{mailbox_key, shard_key};
use rsc_protocol::{GroupKey, Timestamp};
use rsc_redis::{CommandError, ConnectionRole};
use tokio::time::Instant;

use super::RedisStore;
use super::reply::{number, parse_id, row, text};
use super::scripts::SCRIPTS;
use crate::api::cursors::{CountRange, CursorMove, Cursors};
use crate::api::types::StoreError;

#[async_trait]
impl Cursors for RedisStore {
    async fn count(
        &self,
        group: &GroupKey,
        shard: u32,
        range: CountRange,
        deadline: Instant,
    ) -> Result<(u64, bool), StoreError> {
        let key = shard_key(group.stream_prefix(), shard);
        let pending_of = if range.pending { group.consumer_group() } else { "" };
        let mut after = range.after;
        let mut total = 0;
        while after < range.until {
            if Instant::now() >= deadline {
                return Ok((total, false));
            }
            let arguments = [after.to_string(), range.until.to_string(), pending_of.to_owned()];
            let reply = self.run_bulk(&SCRIPTS.count_range, &[&key], &arguments).await?;
            let [count, last] = row(reply)?;
            total += number(count)?;
            after = parse_id(last)?;
        }
        Ok((total, true))
    }

    async fn may_move_cursors(&self, group: &GroupKey) -> Result<bool, StoreError> {
        let key = shard_key(group.stream_prefix(), 0);
        // Redis checks permissions first, and then rejects the empty ID.
        let probe =
            redis::cmd("XGROUP").arg("SETID").arg(&key).arg(group.consumer_group()).arg("").to_owned();
        let deadline = Instant::now() + self.command_timeout;
        match self.client.command(ConnectionRole::Default, &key, &probe, deadline).await {
            Ok(_) => Ok(true),
            Err(CommandError::Rejected(error)) => Ok(!error.is_permission_denied()),
            Err(error) => Err(error.into_error()),
        }
    }

    async fn move_cursor(
        &self,
        group: &GroupKey,
        shard: u32,
        to: CursorMove,
        not_after: Timestamp,
    ) -> Result<bool, StoreError> {
        let key = shard_key(group.stream_prefix(), shard);
        let mailbox = mailbox_key(group.stream_prefix(), shard, group.consumer_group());
        let arguments = [
            group.consumer_group().to_owned(),
            not_after.as_millis().to_string(),
            to.cursor.to_string(),
            to.entries_read.map(|count| count.to_string()).unwrap_or_default(),
            to.settle_until.to_string(),
        ];
        loop {
            let reply = self.run(&SCRIPTS.move_cursor, &[&key, &mailbox], &arguments).await;
            match text(reply.map_err(CommandError::into_error)?)?.as_str() {
                "more" => {}
                status => return Ok(status == "moved"),
            }
        }
    }
}
