//! The Redis commands that a producer needs. Without any of them, it publishes nothing.

use std::convert::Infallible;
use std::sync::Arc;

use metrics::Gauge;
use parking_lot::Mutex;
use rsc_protocol::keys::{fence_key, receipt_key, shard_key};
use rsc_redis::CommandError;
use tokio::time::{Instant, sleep};

use super::replication::Replication;
use crate::transport::permissions::{
    CHECK_INTERVALS, Check, Command, Denial, KEY, RECHECK_INTERVAL, check_wait,
};
use crate::transport::redis::Redis;

const TYPE: Command = Command::new("type", &[KEY]);
const SHARD_COMMANDS: [Command; 2] = [Command::XADD, TYPE];
const FENCE_COMMANDS: [Command; 3] = [TYPE, Command::new("hmget", &[KEY, ""]), Command::HSET];
/// `SET` has an invalid option.
const RECEIPT_COMMANDS: [Command; 2] = [Command::new("get", &[KEY]), Command::new("set", &[KEY, "", ""])];
/// Required only with a minimum of replicas. The time is invalid.
const PEXPIRE: Command = Command::new("pexpire", &[KEY, ""]);

/// The result of the last permission check.
pub(super) struct Permissions {
    stream: String,
    replication: Arc<Replication>,
    state: Mutex<State>,
    command_missing: Gauge,
}

#[derive(Clone)]
enum State {
    Unchecked,
    Granted { includes_wait: bool },
    Denied(Denial),
}

impl Permissions {
    pub(super) fn new(stream: &str, replication: Arc<Replication>, command_missing: Gauge) -> Self {
        Permissions {
            stream: stream.to_owned(),
            replication,
            state: Mutex::new(State::Unchecked),
            command_missing,
        }
    }

    /// Returns the result of the last check.
    pub(super) fn denial(&self) -> Option<Denial> {
        match &*self.state.lock() {
            State::Denied(denial) => Some(denial.clone()),
            State::Unchecked | State::Granted { .. } => None,
        }
    }

    /// Like [`check`](Self::check), but sends nothing if the last check has passed.
    pub(super) async fn check_unless_granted(
        &self,
        redis: &Redis,
        shard: u32,
    ) -> Result<Option<Denial>, CommandError> {
        let state = self.state.lock().clone();
        match state {
            State::Granted { includes_wait } if includes_wait || self.replication.policy.minimum() == 0 => {
                Ok(None)
            }
            State::Granted { .. } | State::Unchecked => self.check(redis, shard).await,
            State::Denied(denial) => self.check(redis, denial.shard).await,
        }
    }

    /// Returns and records the commands that the producer lacks in order to publish to `shard`.
    ///
    /// # Errors
    /// Fails if Redis gives no answer.
    pub(super) async fn check(&self, redis: &Redis, shard: u32) -> Result<Option<Denial>, CommandError> {
        let stream = self.stream.as_str();
        let key = shard_key(stream, shard);
        let fence = fence_key(stream, shard);
        let receipt = receipt_key(stream, shard, 0);
        let includes_wait = self.replication.policy.minimum() > 0;
        let mut receipt_commands = RECEIPT_COMMANDS.to_vec();
        receipt_commands.extend(includes_wait.then_some(PEXPIRE));
        let check =
            Check::new(&key, &SHARD_COMMANDS).and(&fence, &FENCE_COMMANDS).and(&receipt, &receipt_commands);
        let mut missing = check.with_evalsha().run(redis).await?;
        if includes_wait {
            missing.extend(check_wait(redis, &key).await?);
        }
        let denial = Denial::new(shard, missing);
        let state = denial.clone().map_or(State::Granted { includes_wait }, State::Denied);
        let was_denied = matches!(std::mem::replace(&mut *self.state.lock(), state), State::Denied(_));
        self.command_missing.set(f64::from(u8::from(denial.is_some())));
        match &denial {
            Some(error) if !was_denied => {
                tracing::error!(stream, %error, "required Redis command is missing; publishing nothing");
            }
            None if was_denied => tracing::info!(stream, "required Redis commands are available"),
            _ => {}
        }
        Ok(denial)
    }

    /// Repeats the check, because an application may publish nothing while its health is bad.
    pub(super) async fn watch(&self, redis: &Redis) -> Infallible {
        let mut intervals = CHECK_INTERVALS;
        let mut check_at = Instant::now() + intervals.next_delay();
        loop {
            sleep(RECHECK_INTERVAL).await;
            let denial = self.denial();
            if denial.is_some() {
                intervals.reset();
            }
            if denial.is_some() || Instant::now() >= check_at {
                check_at = Instant::now() + intervals.next_delay();
                // Without an answer, the last result stays.
                let _ = self.check(redis, denial.map_or(0, |denial| denial.shard)).await;
            }
        }
    }
}
