//! Makes Redis reject the acknowledgements of a shard's former owner (protocol: "Fenced
//! acknowledgements").
//!
//! A lease limits when a command is sent, but not when it arrives: the kernel retransmits it after a
//! partition has healed. A late `XACK` would finish a message that the new owner is still handling,
//! and the watermark would then release the next message of its key.
//!
//! The shard's fence therefore names its owner, and a script checks that name before it acknowledges.
//! A session replaces a name only after reading it, and only if its lease is still valid then. Unlike
//! a comparison of fencing tokens, this cannot lock out the rightful owner after lost writes or a
//! clock change.
//!
//! The name is followed by a count that rises with each batch of acknowledgements. If the fence falls
//! behind what Redis has confirmed, a failover or restart has lost writes, and the session
//! [starts over](ShardSession::start_over).

use std::sync::atomic::Ordering;
use std::time::Duration;

use ::redis::{Arg, Cmd, Value};
use rsc_protocol::keys::fence_key;
use rsc_protocol::ordering::OWNER_FIELD_PREFIX;
use rsc_protocol::retained::{ExpiredRecord, POLL_RETAINED_LUA, RETAINED_LUA, RetainedKeys};
use rsc_redis::{CommandError, ConnectionRole, KeyHint, RedisClientError, WrongTypeError};

use super::claims;
use super::owner::{Entry, Owner};
use super::session::ShardSession;
use crate::consumer::permissions;

/// The start of a script that acts only if the fence has the expected value, or has kept this owner's
/// confirmed count. Otherwise it returns the field's value. An [`Action`] and [`RAISE_COUNT`] follow.
///
/// The keys are the shard and its fence. The arguments are the group, the owner's field, the expected
/// value, this owner's ID, its confirmed count, the new count and those of the action.
///
/// `XPENDING` fails unless the group exists, so no fence outlives its shard. An `XACK`, even an empty one,
/// lets the script write at `maxmemory`. The source has no comments because every call sends it.
const CHECK_OWNER: &str = "\
local value = redis.pcall('HGET', KEYS[2], ARGV[2]) or ''
if type(value) == 'table' then return redis.error_reply((value.err:gsub('^WRONGTYPE', 'NOFENCE'))) end
local count = tonumber(value:match('^' .. ARGV[4] .. ':(%d+)$')) or -1
if count < tonumber(ARGV[5]) then
  if value ~= ARGV[3] then return value end
  redis.call('XPENDING', KEYS[1], ARGV[1], '-', '+', 1)
  redis.pcall('XACK', KEYS[1], ARGV[1], '0-0')
end
local reply = 1
";
const ALLOW_WHEN_FULL: &str = "redis.pcall('XACK', KEYS[1], ARGV[1], '0-0')\n";
const TAKE_OVER: &str = "reply = {redis.call('HGET', KEYS[2], 'retained:' .. ARGV[1])}\n";
const RUN_COMMAND: &str = "redis.call(unpack(ARGV, 7))\n";
const STORE_RETAINED: &str = "\
local records = read_records(KEYS[1], KEYS[2], ARGV[1])
for id, record in pairs(cjson.decode(ARGV[7])) do records[id] = record end
write_records(KEYS[2], ARGV[1], records)
";
/// These two enclose [`POLL_RETAINED_LUA`], and give it the arguments that it expects.
const START_POLL: &str = "local function poll(ARGV)\n";
const END_POLL: &str = "\nend\nreply = {poll({ARGV[1], unpack(ARGV, 7)})}\n";
/// The `HSET` runs even if it changes nothing, because `WAIT` covers a repeated command only if it writes.
const RAISE_COUNT: &str = "\
redis.call('HSET', KEYS[2], ARGV[2], count > tonumber(ARGV[6]) and value or ARGV[4] .. ':' .. ARGV[6])
return reply";

/// The step that the script takes as the shard's owner.
#[derive(Clone, Copy)]
enum Action<'a> {
    /// Reads the retained keys. After this, no former owner can add any.
    TakeOver,
    /// Runs a command whose loss in a failover does no harm.
    Run(&'a Cmd),
    /// Runs a command and raises the count.
    Acknowledge(&'a Cmd),
    /// Adds records to those of earlier owners.
    StoreRetained(&'a RetainedKeys),
    /// Removes these records, reads the others and raises the count.
    PollRetained(&'a [ExpiredRecord]),
}

/// The result of a command for which the session must own the shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Fenced {
    Executed,
    /// The session has started over, so the command no longer applies.
    Obsolete,
}

impl From<Option<Value>> for Fenced {
    fn from(reply: Option<Value>) -> Self {
        if reply.is_some() { Fenced::Executed } else { Fenced::Obsolete }
    }
}

/// Records the session as the shard's owner, and returns the keys that former owners have retained. This
/// must succeed before it reads or claims. Returns `None` if the session has started over meanwhile.
///
/// A session that lacks a command would find out only after it has handled messages, so it fails here.
pub(super) async fn take_over(session: &ShardSession) -> Result<Option<RetainedKeys>, CommandError> {
    let context = &session.context;
    if let Some(denial) = permissions::check_before_start(context, session.lease.index).await? {
        context.redis_activity.command_denied.notify_one();
        return Err(CommandError::NotSent(denial.to_error()));
    }
    Ok(run_as_owner(session, session.owner(), Action::TakeOver).await?.as_ref().map(parse_retained))
}

/// Removes the `expired` records, and returns the others, or `None` if the session has started over.
///
/// This counts like an acknowledgement. If Redis loses that of a former owner, after the key has gone on,
/// the session therefore notices it.
pub(super) async fn poll_retained(
    session: &ShardSession,
    expired: &[ExpiredRecord],
) -> Result<Option<RetainedKeys>, CommandError> {
    let _counting = session.counting.lock().await;
    Ok(run_as_owner(session, session.owner(), Action::PollRetained(expired))
        .await?
        .as_ref()
        .map(parse_retained))
}

fn parse_retained(reply: &Value) -> RetainedKeys {
    match reply.as_sequence() {
        Some([Value::BulkString(json)]) => RetainedKeys::decode(json),
        _ => RetainedKeys::default(),
    }
}

/// Sends a command that Redis runs only while no other session has taken over the shard.
///
/// It also runs at `maxmemory`, where an operator needs the reports for a skip. It must therefore only
/// replace a value of limited size.
pub(super) async fn send(session: &ShardSession, command: &Cmd) -> Result<(), CommandError> {
    run_as_owner(session, session.owner(), Action::Run(command)).await.map(drop)
}

/// Like [`send`], for acknowledgements that were collected under the owner ID `id`.
pub(super) async fn send_counted(
    session: &ShardSession,
    id: u64,
    command: &Cmd,
) -> Result<Fenced, CommandError> {
    let _counting = session.counting.lock().await;
    let owner = Owner { id, ..session.owner() };
    run_as_owner(session, owner, Action::Acknowledge(command)).await.map(Fenced::from)
}

/// Stores the records of retained keys, unless another session has taken over the shard.
pub(super) async fn store_retained(
    session: &ShardSession,
    records: &RetainedKeys,
) -> Result<Fenced, CommandError> {
    run_as_owner(session, session.owner(), Action::StoreRetained(records)).await.map(Fenced::from)
}

/// Builds the query for [`check`].
pub(super) fn query(session: &ShardSession) -> Cmd {
    let mut query = ::redis::cmd("HGET");
    query.arg(key(session)).arg(field(session));
    query
}

/// Interprets the reply to a [`query`]. `owner` must be from before the query was sent.
pub(super) fn check(owner: Owner, reply: Result<Value, CommandError>) -> Result<Entry, CommandError> {
    match reply {
        Ok(Value::BulkString(value)) => Ok(owner.compare(&value)),
        Ok(_) => Ok(Entry::Missing),
        // The takeover that follows reports the damage.
        Err(CommandError::Rejected(error)) if error.code == "WRONGTYPE" => Ok(Entry::Missing),
        Err(failure) => Err(failure),
    }
}

/// Returns the error that stops the session if another client has overwritten its fence.
pub(crate) fn damage(session: &ShardSession) -> Option<RedisClientError> {
    session.is_fence_damaged.load(Ordering::Relaxed).then(|| damaged_fence(session))
}

fn damaged_fence(session: &ShardSession) -> RedisClientError {
    WrongTypeError { key: key(session), found: None, expected: "a shard fence", hint: KeyHint::Delete }.into()
}

pub(super) fn key(session: &ShardSession) -> String {
    fence_key(session.context.group.stream_prefix(), session.lease.index)
}

fn field(session: &ShardSession) -> String {
    format!("{OWNER_FIELD_PREFIX}{}", session.context.group.consumer_group())
}

/// Runs the script until it succeeds, and returns its reply, or `None` if the session has started over.
///
/// The end of the lease ends the loop, because nothing is sent then.
async fn run_as_owner(
    session: &ShardSession,
    owner: Owner,
    action: Action<'_>,
) -> Result<Option<Value>, CommandError> {
    let new_count = match action {
        Action::TakeOver | Action::StoreRetained(_) => owner.count.max(1),
        Action::Run(_) => owner.count,
        Action::Acknowledge(_) | Action::PollRetained(_) => owner.count + 1,
    };
    // No field has this value, so the first call replaces nothing.
    let mut expected = owner.name().into_bytes();
    while session.owner().id == owner.id {
        let script = script(session, &expected, owner, new_count, action);
        // A count that replicas have not confirmed would make a harmless failover look like a loss.
        let reply = if matches!(action, Action::Run(_)) {
            claims::send(session, &script).await
        } else {
            let mut replies =
                claims::send_replicated(session, ConnectionRole::Default, &[script], Duration::ZERO).await;
            replies.pop().unwrap_or_else(|| Err(CommandError::missing_reply()))
        };
        match reply {
            Ok(Value::BulkString(value)) => {
                match owner.compare(&value) {
                    _ if owner.count == 0 => {}
                    Entry::Outdated if session.lease.is_valid() => session.start_over(owner.id),
                    Entry::Missing => session.needs_scan.store(true, Ordering::Relaxed),
                    Entry::Current | Entry::Outdated => {}
                }
                expected = value;
            }
            Ok(reply) => {
                session.is_fence_damaged.store(false, Ordering::Relaxed);
                session.confirm(Owner { count: new_count, ..owner });
                return Ok(Some(reply));
            }
            Err(CommandError::Rejected(error)) if error.code == "NOFENCE" => {
                session.is_fence_damaged.store(true, Ordering::Relaxed);
                return Err(CommandError::NotSent(damaged_fence(session)));
            }
            Err(failure) => return Err(failure),
        }
    }
    Ok(None)
}

fn script(session: &ShardSession, expected: &[u8], owner: Owner, new_count: u64, action: Action<'_>) -> Cmd {
    let source = match action {
        Action::TakeOver => [CHECK_OWNER, ALLOW_WHEN_FULL, TAKE_OVER, RAISE_COUNT].concat(),
        Action::Run(_) => [CHECK_OWNER, ALLOW_WHEN_FULL, RUN_COMMAND, RAISE_COUNT].concat(),
        Action::Acknowledge(_) => [CHECK_OWNER, RUN_COMMAND, RAISE_COUNT].concat(),
        Action::StoreRetained(_) => [RETAINED_LUA, CHECK_OWNER, STORE_RETAINED, RAISE_COUNT].concat(),
        Action::PollRetained(_) => {
            [CHECK_OWNER, START_POLL, POLL_RETAINED_LUA, END_POLL, RAISE_COUNT].concat()
        }
    };
    let mut script = ::redis::cmd("EVAL");
    script.arg(source).arg(2).arg(session.key()).arg(key(session));
    script.arg(session.context.group.consumer_group()).arg(field(session)).arg(expected);
    script.arg(owner.name()).arg(owner.count).arg(new_count);
    match action {
        Action::TakeOver => {}
        Action::Run(command) | Action::Acknowledge(command) => {
            for argument in command.args_iter() {
                if let Arg::Simple(bytes) = argument {
                    script.arg(bytes);
                }
            }
        }
        Action::StoreRetained(records) => {
            script.arg(records.encode());
        }
        Action::PollRetained(expired) => {
            for record in expired {
                script.arg(&record.record_id).arg(&record.stamp);
            }
        }
    }
    script
}
