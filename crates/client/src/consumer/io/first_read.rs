//! Warns if a session's first read passes over messages that were trimmed unread.
//!
//! Since Redis 7.4, and in Valkey, such a read adds the missing messages to the group's `entries-read`. The
//! coordinator's next sample then finds nothing amiss, so only the reader can compare the counter with what
//! it got.

use ::redis::{Cmd, Value};
use parking_lot::Mutex;
use rsc_redis::{CommandError, ConnectionRole};

use super::commands::Commands;
use super::requests::{Connection, only_reply};
use crate::consumer::entries;

/// Sends a read between two looks at the group's `entries-read`, in one round trip.
pub(super) struct FirstRead<'a, C> {
    connection: &'a C,
    commands: &'a Commands,
    /// By how much the read has advanced the counter, or 0 if that is unknown.
    counted: Mutex<u64>,
}

impl<'a, C: Connection> FirstRead<'a, C> {
    pub(super) fn new(connection: &'a C, commands: &'a Commands) -> Self {
        FirstRead { connection, commands, counted: Mutex::new(0) }
    }

    /// Logs the messages that the read has counted beyond the `delivered` ones.
    pub(super) async fn warn_of_gap(&self, shard: u32, delivered: usize) {
        let count = self.counted.lock().saturating_sub(delivered as u64);
        if count > 0 && self.has_reliable_counter().await {
            log!(
                warn,
                self.commands.group,
                shard,
                count,
                "unread messages no longer exist: trimmed or deleted"
            );
        }
    }

    /// An older server's counter also jumps when it makes up for deliveries that a restart has made it
    /// forget.
    async fn has_reliable_counter(&self) -> bool {
        let key = &self.commands.shard;
        let check = self.commands.keeps_entries_read();
        matches!(
            only_reply(self.connection.send(ConnectionRole::Default, key, &[check]).await),
            Ok(Value::Int(1))
        )
    }

    fn entries_read(&self, reply: Option<Result<Value, CommandError>>) -> Option<u64> {
        entries::parse_group(reply?.ok()?, self.commands.group.consumer_group()).ok()??.entries_read
    }
}

impl<C: Connection> Connection for FirstRead<'_, C> {
    async fn send(
        &self,
        role: ConnectionRole,
        key: &str,
        commands: &[Cmd],
    ) -> Vec<Result<Value, CommandError>> {
        let look = [::redis::cmd("XINFO").arg("GROUPS").arg(key).clone()];
        let pipeline = [&look[..], commands, &look[..]].concat();
        let mut replies = self.connection.send(role, key, &pipeline).await.into_iter();
        let before = self.entries_read(replies.next());
        let results = replies.by_ref().take(commands.len()).collect();
        let after = self.entries_read(replies.next());
        *self.counted.lock() = after.zip(before).map_or(0, |(after, before)| after.saturating_sub(before));
        results
    }
}
