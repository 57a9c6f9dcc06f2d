//! Turns the core's requests into Redis commands, and their results into its replies.

use ::redis::{Cmd, Value};
use rsc_consumer_core::{
    OwnerStep, PendingEntry, ReadCheck, Reply, Request, RequestError, RequestErrorKind, SizeLimit,
};
use rsc_protocol::key_list::KeyPage;
use rsc_protocol::key_requests::{KeyRequest, parse_requests};
use rsc_protocol::keys::dead_letter_key;
use rsc_protocol::monitoring::EntryId;
use rsc_protocol::retained::RetainedKeys;
use rsc_redis::{CommandError, ConnectionRole, KeyHint, WrongTypeError, unexpected};

use super::commands::Commands;
use crate::consumer::entries;

/// The most stored attempts that one round trip corrects.
const MAX_ATTEMPTS_PER_ROUND_TRIP: usize = 1_024;

/// The way to Redis for the commands of one request.
pub trait Connection: Sync {
    /// Pipelines commands to the server of `key`, and returns one result for each.
    fn send(
        &self,
        role: ConnectionRole,
        key: &str,
        commands: &[Cmd],
    ) -> impl Future<Output = Vec<Result<Value, CommandError>>> + Send;
}

/// Executes a request that consists only of commands on the shard, its fence, the mailbox or the dead
/// letters.
///
/// # Errors
/// Returns the first failure. Also fails for any other request, which the caller has to answer itself.
pub async fn execute(
    connection: &impl Connection,
    commands: &Commands,
    request: &Request,
) -> Result<Reply, CommandError> {
    let shard = Shard { connection, commands };
    match request {
        Request::AsOwner(check, step) => shard.as_owner(commands.as_owner(check, step), step).await,
        &Request::Read { count, limit, known_up_to } => {
            Ok(read(connection, commands, count, limit, known_up_to).await?.0)
        }
        Request::ReadCursor => {
            let groups = shard.send(::redis::cmd("XINFO").arg("GROUPS").arg(&commands.shard)).await?;
            let group = entries::parse_group(groups, commands.group.consumer_group());
            Ok(Reply::Cursor(group.map_err(CommandError::Unknown)?.map(|group| group.last_delivered)))
        }
        Request::ListPending { after, last, min_idle, count } => {
            let mut query = commands.on_group("XPENDING");
            if !min_idle.is_zero() {
                query.arg("IDLE").arg(i64::try_from(min_idle.as_millis()).unwrap_or(i64::MAX));
            }
            query.arg(entries::range_after(*after)).arg(last).arg(count);
            Ok(Reply::Pending(parse_pending(shard.send(&query).await)?))
        }
        Request::CountPending => match shard.send(&commands.on_group("XPENDING")).await?.as_sequence() {
            Some([Value::Int(count), ..]) => Ok(Reply::PendingCount(usize::try_from(*count).unwrap_or(0))),
            _ => Err(CommandError::Unknown(unexpected("expected the number of pending messages"))),
        },
        Request::LookUpPending(ids) => {
            let queries: Vec<Cmd> = ids.iter().map(|id| commands.pending(*id)).collect();
            let mut rows = Vec::new();
            for reply in shard.pipeline(ConnectionRole::Default, &queries).await {
                rows.extend(parse_pending(reply)?);
            }
            Ok(Reply::Pending(rows))
        }
        Request::Claim(messages) => {
            let mut claimed = Vec::new();
            for reply in shard.pipeline(ConnectionRole::Bulk, &commands.claim(messages)).await {
                claimed.extend(entries::parse_entries(reply?).map_err(CommandError::Unknown)?);
            }
            Ok(Reply::Entries(claimed))
        }
        Request::ReadKeys { ids, key_field } => {
            let script = commands.read_keys(ids, key_field.as_deref());
            let reply = only_reply(shard.pipeline(ConnectionRole::Bulk, &[script]).await)?;
            Ok(Reply::Keys(entries::parse_keys(reply, ids).map_err(CommandError::Unknown)?))
        }
        Request::StoreAttempts(messages) => {
            for chunk in messages.chunks(MAX_ATTEMPTS_PER_ROUND_TRIP) {
                for reply in shard.pipeline(ConnectionRole::Default, &commands.store_attempts(chunk)).await {
                    reply?;
                }
            }
            Ok(Reply::Done)
        }
        Request::FindDeleted(ids) => shard.find_deleted(ids).await,
        Request::AcknowledgeDeleted(ids) => {
            shard.send(commands.on_group("XACK").arg(ids)).await.map(|_| Reply::Done)
        }
        Request::ReadEpoch => {
            let epoch = rsc_redis::text(shard.send(&commands.fence_field("epoch")).await?);
            Ok(Reply::Epoch(epoch.ok().and_then(|epoch| epoch.parse().ok())))
        }
        Request::ReadRequests { ended } => shard.read_requests(ended).await,
        Request::ReadKeyList => parse_key_list(&shard.send(&commands.read_key_list()).await?),
        Request::ReadDeadLetterMemory => {
            let info = [::redis::cmd("INFO").arg("memory").clone()];
            let replies =
                connection.send(ConnectionRole::Bulk, &dead_letter_key(&commands.group), &info).await;
            parse_used_memory(&rsc_redis::text(only_reply(replies)?).map_err(CommandError::Unknown)?)
        }
        Request::AddDeadLetters { letters, is_forced, .. } => {
            // The longer timeout of this role outlasts a short stall, which would otherwise store a second copy.
            let key = dead_letter_key(&commands.group);
            let replies = connection
                .send(ConnectionRole::Bulk, &key, &[commands.add_dead_letters(letters, *is_forced)])
                .await;
            only_reply(replies).map(|_| Reply::Done)
        }
        Request::UpdateRecord(update) => match shard.send(&commands.update_record(update)).await? {
            Value::Int(existed) => Ok(Reply::RecordExisted(existed == 1)),
            _ => Err(malformed_records()),
        },
        Request::CheckPermissions | Request::CheckReplicas(_) | Request::AwaitMessage { .. } => {
            Err(CommandError::NotSent(unexpected("the request is not one of plain commands")))
        }
    }
}

/// Executes a [`Request::Read`]. Also returns the first pending entry after `known_up_to`, which names its reader.
pub(super) async fn read(
    connection: &impl Connection,
    commands: &Commands,
    count: usize,
    limit: Option<SizeLimit>,
    known_up_to: EntryId,
) -> Result<(Reply, Option<PendingEntry>), CommandError> {
    let read = limit.map_or_else(|| commands.read(count, ">"), |limit| commands.read_limited(count, limit));
    let pipeline = [read, commands.first_pending_after(known_up_to), commands.owner()];
    let mut replies = connection.send(ConnectionRole::Bulk, &commands.shard, &pipeline).await.into_iter();
    let mut reply = || replies.next().unwrap_or_else(|| Err(CommandError::missing_reply()));
    let (entries, has_unread) = if limit.is_some() {
        entries::parse_limited_read(reply()?).map_err(CommandError::Unknown)?
    } else {
        let mut streams = entries::parse_streams(reply()?).map_err(CommandError::Unknown)?;
        let entries = streams.pop().map(|(_, entries)| entries).unwrap_or_default();
        let is_full = entries.len() == count;
        (entries, is_full)
    };
    let mut first_pending = None;
    let check = parse_pending(reply()).and_then(|rows| {
        first_pending = rows.into_iter().next();
        Ok(ReadCheck {
            first_pending: first_pending.as_ref().map(|row| row.id),
            owner: parse_owner(reply())?,
        })
    });
    Ok((Reply::Read { entries, has_unread, check: check.map_err(to_request_error) }, first_pending))
}

/// Classifies a failure for the core. The cause is a [`RedisClientError`](rsc_redis::RedisClientError).
#[must_use]
pub fn to_request_error(failure: CommandError) -> RequestError {
    let kind = match &failure {
        CommandError::NotSent(_) => RequestErrorKind::NotSent,
        CommandError::Rejected(error) => RequestErrorKind::Rejected(error.code.clone()),
        CommandError::Unknown(error) if error.replication_error().is_some() => RequestErrorKind::Unconfirmed,
        CommandError::Unknown(_) => RequestErrorKind::Unanswered,
    };
    RequestError::new(kind, failure.into_error())
}

/// See [`RequestError::is_shard_missing`].
pub(crate) fn is_shard_missing(failure: &CommandError) -> bool {
    to_request_error(failure.clone()).is_shard_missing()
}

struct Shard<'a, C> {
    connection: &'a C,
    commands: &'a Commands,
}

impl<C: Connection> Shard<'_, C> {
    async fn pipeline(&self, role: ConnectionRole, commands: &[Cmd]) -> Vec<Result<Value, CommandError>> {
        if commands.is_empty() {
            return Vec::new();
        }
        self.connection.send(role, &self.commands.shard, commands).await
    }

    async fn send(&self, command: &Cmd) -> Result<Value, CommandError> {
        only_reply(self.pipeline(ConnectionRole::Default, std::slice::from_ref(command)).await)
    }

    async fn as_owner(&self, script: Cmd, step: &OwnerStep) -> Result<Reply, CommandError> {
        match (self.send(&script).await, step) {
            (Ok(Value::BulkString(value)), _) => Ok(Reply::OtherOwner(value)),
            (Ok(reply), OwnerStep::TakeOver | OwnerStep::PollRecords(_)) => match reply.as_sequence() {
                Some([Value::BulkString(records), Value::BulkString(ended), Value::BulkString(keys)]) => {
                    Ok(Reply::Records(RetainedKeys::decode(records, ended, keys)))
                }
                _ => Err(malformed_records()),
            },
            (Ok(_), _) => Ok(Reply::Done),
            (Err(CommandError::Rejected(error)), _) if error.code == "NOFENCE" => {
                Err(wrong_type(&self.commands.fence, "a shard's ownership record"))
            }
            (Err(failure), _) => Err(failure),
        }
    }

    async fn find_deleted(&self, ids: &[EntryId]) -> Result<Reply, CommandError> {
        let queries: Vec<Cmd> = ids.iter().map(|id| self.commands.message(*id)).collect();
        let mut deleted = Vec::new();
        for (id, found) in ids.iter().zip(self.pipeline(ConnectionRole::Bulk, &queries).await) {
            let found = entries::parse_entries(found?).map_err(CommandError::Unknown)?;
            deleted.extend(found.is_empty().then_some(*id));
        }
        Ok(Reply::Ids(deleted))
    }

    async fn read_requests(&self, ended: &[KeyRequest]) -> Result<Reply, CommandError> {
        match self.send(&self.commands.read_requests(ended)).await {
            Ok(Value::BulkString(list)) => {
                Ok(Reply::Requests(parse_requests(&String::from_utf8_lossy(&list))))
            }
            Ok(_) => Err(CommandError::Unknown(unexpected("malformed list of requests"))),
            Err(CommandError::Rejected(error)) if error.code == "WRONGTYPE" => {
                Err(wrong_type(&self.commands.mailbox, "a group's mailbox"))
            }
            Err(failure) => Err(failure),
        }
    }
}

fn parse_used_memory(info: &str) -> Result<Reply, CommandError> {
    let figure = |name: &str| {
        info.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':')?.parse::<u64>().ok())
    };
    let used =
        figure("used_memory").ok_or_else(|| CommandError::Unknown(unexpected("INFO has no used_memory")))?;
    Ok(Reply::UsedMemory(used.saturating_sub(figure("mem_not_counted_for_evict").unwrap_or(0))))
}

fn parse_key_list(reply: &Value) -> Result<Reply, CommandError> {
    let parse_page = |pair: &[Value]| match pair {
        [Value::Int(number), Value::BulkString(json)] => {
            Some((u8::try_from(*number).ok()?, KeyPage::decode(json)))
        }
        _ => None,
    };
    let pages = reply.as_sequence().and_then(|values| values.chunks(2).map(parse_page).collect());
    pages.map(Reply::KeyList).ok_or_else(|| CommandError::Unknown(unexpected("malformed key list")))
}

pub(super) fn only_reply(mut replies: Vec<Result<Value, CommandError>>) -> Result<Value, CommandError> {
    replies.pop().unwrap_or_else(|| Err(CommandError::missing_reply()))
}

/// Returns the error for a key that another client has overwritten.
fn wrong_type(key: &str, expected: &'static str) -> CommandError {
    let damage = WrongTypeError { key: key.to_owned(), found: None, expected, hint: KeyHint::Delete };
    CommandError::NotSent(damage.into())
}

fn malformed_records() -> CommandError {
    CommandError::Unknown(unexpected("malformed reply about the keys of running handlers"))
}

fn parse_pending(reply: Result<Value, CommandError>) -> Result<Vec<PendingEntry>, CommandError> {
    entries::parse_pending(reply?).map_err(CommandError::Unknown)
}

fn parse_owner(reply: Result<Value, CommandError>) -> Result<Vec<u8>, CommandError> {
    match reply {
        Ok(Value::BulkString(value)) => Ok(value),
        Ok(_) => Ok(Vec::new()),
        // The takeover that follows reports the damage.
        Err(CommandError::Rejected(error)) if error.code == "WRONGTYPE" => Ok(Vec::new()),
        Err(failure) => Err(failure),
    }
}
