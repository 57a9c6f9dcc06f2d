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
use rsc_redis::{CommandError, ServerError};

use super::claims;
use super::session::ShardSession;

/// Runs a command if the fence names this owner, or the owner that the caller expects to replace.
///
/// The keys are the shard and its fence. The arguments are the group, the owner's field, this owner,
/// the expected owner and optionally the command. Returns 1, or the owner if it is another.
///
/// `XPENDING` fails unless the group exists, so no fence outlives its shard. The empty `XACK` lets the
/// script write at `maxmemory`. The source has no comments because every call sends it.
const SCRIPT: &str = "\
local owner = redis.pcall('HGET', KEYS[2], ARGV[2]) or ''
if type(owner) == 'table' then return redis.error_reply('NOFENCE ' .. owner.err) end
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
    /// False once Redis has refused the script. The session then acknowledges without it.
    is_fenced: AtomicBool,
}

impl Owner {
    pub(super) fn new() -> Self {
        Owner { id: format!("{:016x}", rand::random::<u64>()), is_fenced: AtomicBool::new(true) }
    }

    pub(super) fn is_fenced(&self) -> bool {
        self.is_fenced.load(Ordering::Relaxed)
    }
}

/// Records the session as the shard's owner. This must succeed before it reads or claims.
pub(super) async fn take_over(session: &ShardSession) -> Result<(), CommandError> {
    match run_as_owner(session, None).await {
        Err(CommandError::Rejected(error)) if may_prevent_script(&error) => {
            stop_fencing(session, &error);
            Ok(())
        }
        result => result,
    }
}

/// Sends a command that Redis runs only while no other session has taken over the shard.
pub(super) async fn send(session: &ShardSession, command: &Cmd) -> Result<(), CommandError> {
    if !session.owner.is_fenced() {
        return claims::send(session, command).await.map(drop);
    }
    match run_as_owner(session, Some(command)).await {
        Err(CommandError::Rejected(error)) if may_prevent_script(&error) => {
            // If the command itself is unavailable, this fails too and the fence stays in use.
            claims::send(session, command).await?;
            stop_fencing(session, &error);
            Ok(())
        }
        result => result,
    }
}

/// Runs the script until it succeeds. The end of the lease ends the loop, because nothing is sent then.
async fn run_as_owner(session: &ShardSession, command: Option<&Cmd>) -> Result<(), CommandError> {
    let mut expected = session.owner.id.clone().into_bytes();
    while let Value::BulkString(owner) = claims::send(session, &script(session, &expected, command)).await? {
        expected = owner;
    }
    Ok(())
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

fn may_prevent_script(error: &ServerError) -> bool {
    error.is_command_unavailable() || error.code == "NOFENCE"
}

fn stop_fencing(session: &ShardSession, error: &ServerError) {
    session.owner.is_fenced.store(false, Ordering::Relaxed);
    session.context.unfenced_warning.call_once(|| {
        tracing::warn!(
            stream = session.key(),
            error = error.message,
            hint = "allow +eval +hget +hset on the shards and their fences",
            "cannot fence acknowledgements; a late one can reorder a key"
        );
    });
}
