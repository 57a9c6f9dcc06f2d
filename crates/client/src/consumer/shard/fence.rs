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

use std::sync::atomic::{AtomicBool, Ordering};

use ::redis::{Arg, Cmd, Value};
use rsc_protocol::keys::fence_key;
use rsc_protocol::ordering::OWNER_FIELD_PREFIX;
use rsc_redis::{CommandError, KeyHint, RedisClientError, WrongTypeError};

use super::claims;
use super::session::ShardSession;
use crate::consumer::permissions;

/// Runs a command if the fence names this owner, or the owner that the caller expects to replace.
///
/// The keys are the shard and its fence. The arguments are the group, the owner's field, this owner,
/// the expected owner and optionally the command. Returns 1, or the owner if it is another.
///
/// `XPENDING` fails unless the group exists, so no fence outlives its shard. The empty `XACK` lets the
/// script write at `maxmemory`. The source has no comments because every call sends it.
const SCRIPT: &str = "\
local owner = redis.pcall('HGET', KEYS[2], ARGV[2]) or ''
if type(owner) == 'table' then return redis.error_reply((owner.err:gsub('^WRONGTYPE', 'NOFENCE'))) end
if owner ~= ARGV[3] then
  if owner ~= ARGV[4] then return owner end
  redis.call('XPENDING', KEYS[1], ARGV[1], '-', '+', 1)
  redis.pcall('XACK', KEYS[1], ARGV[1], '0-0')
  redis.call('HSET', KEYS[2], ARGV[2], ARGV[3])
end
if ARGV[5] then redis.call(unpack(ARGV, 5)) end
return 1";

/// A session's entry in the fence of its shard.
pub(super) struct Owner {
    id: String,
    /// Whether the fence's key had the wrong type when the script last ran.
    is_damaged: AtomicBool,
}

impl Owner {
    pub(super) fn new() -> Self {
        Owner { id: format!("{:016x}", rand::random::<u64>()), is_damaged: AtomicBool::new(false) }
    }
}

/// Records the session as the shard's owner. This must succeed before it reads or claims.
///
/// A session that lacks a command would find out only after it has handled messages, so it fails here.
pub(super) async fn take_over(session: &ShardSession) -> Result<(), CommandError> {
    let context = &session.context;
    if let Some(denial) = permissions::check_before_start(context, session.lease.index).await? {
        context.redis_activity.command_denied.notify_one();
        return Err(CommandError::NotSent(denial.to_error()));
    }
    run_as_owner(session, None).await
}

/// Sends a command that Redis runs only while no other session has taken over the shard.
pub(super) async fn send(session: &ShardSession, command: &Cmd) -> Result<(), CommandError> {
    run_as_owner(session, Some(command)).await
}

/// Returns the error that stops the session if another client has overwritten its fence.
pub(crate) fn damage(session: &ShardSession) -> Option<RedisClientError> {
    session.owner.is_damaged.load(Ordering::Relaxed).then(|| damaged_fence(session))
}

fn damaged_fence(session: &ShardSession) -> RedisClientError {
    let key = fence_key(session.context.group.stream_prefix(), session.lease.index);
    WrongTypeError { key, found: None, expected: "a shard fence", hint: KeyHint::Delete }.into()
}

/// Runs the script until it succeeds. The end of the lease ends the loop, because nothing is sent then.
async fn run_as_owner(session: &ShardSession, command: Option<&Cmd>) -> Result<(), CommandError> {
    let mut expected = session.owner.id.clone().into_bytes();
    loop {
        match claims::send(session, &script(session, &expected, command)).await {
            Ok(Value::BulkString(owner)) => expected = owner,
            Ok(_) => {
                session.owner.is_damaged.store(false, Ordering::Relaxed);
                return Ok(());
            }
            Err(CommandError::Rejected(error)) if error.code == "NOFENCE" => {
                session.owner.is_damaged.store(true, Ordering::Relaxed);
                return Err(CommandError::NotSent(damaged_fence(session)));
            }
            Err(failure) => return Err(failure),
        }
    }
}

fn script(session: &ShardSession, expected_owner: &[u8], command: Option<&Cmd>) -> Cmd {
    let group = &session.context.group;
    let mut script = ::redis::cmd("EVAL");
    script.arg(SCRIPT).arg(2).arg(session.key()).arg(fence_key(group.stream_prefix(), session.lease.index));
    script.arg(group.consumer_group()).arg(format!("{OWNER_FIELD_PREFIX}{}", group.consumer_group()));
    script.arg(&session.owner.id).arg(expected_owner);
    for argument in command.into_iter().flat_map(Cmd::args_iter) {
        if let Arg::Simple(bytes) = argument {
            script.arg(bytes);
        }
    }
    script
}
