//! The three commit paths: locked, replicated (`redis.wait-replicas`) and lock-free lease renewal.

use std::ops::RangeInclusive;
use std::time::Duration;

use rsc_group_core::{StoreVersion, Write};
use rsc_protocol::{GroupKey, Timestamp};
use rsc_redis::CommandError;
use tokio::time::Instant;
use tracing::Instrument;

use super::scripts::SCRIPTS;
use super::{RedisStore, reply, script_call, version_args};
use crate::api::types::{MutexToken, RenewOutcome, ReplicaShortfall, WriteOutcome};
use crate::fields::HashUpdate;
use crate::metrics::{self, Operation};

/// The keys and arguments for `commit.lua`.
struct CommitCall {
    keys: [String; 4],
    arguments: Vec<String>,
    version: StoreVersion,
}

impl CommitCall {
    fn new(
        store: &RedisStore,
        group: &GroupKey,
        token: &MutexToken,
        expected: &StoreVersion,
        write: &Write,
    ) -> Self {
        let update = HashUpdate::new(expected, write);
        let mut arguments = vec![token.as_str().to_owned()];
        arguments.extend(version_args(expected));
        arguments.push(write.history.clone().unwrap_or_default());
        arguments.push((update.set.len() * 2).to_string());
        arguments
            .extend(update.set.into_iter().flat_map(|(name, text)| [name.into_owned(), text.into_owned()]));
        arguments.extend(update.remove);
        let keys = &store.keys;
        let keys = [keys.metadata(group), keys.mutex(group), keys.history(group), keys.tombstone(group)];
        CommitCall { keys, arguments, version: update.version }
    }

    fn keys(&self) -> [&str; 4] {
        self.keys.each_ref().map(String::as_str)
    }
}

pub(super) async fn commit(
    store: &RedisStore,
    group: &GroupKey,
    token: &MutexToken,
    expected: &StoreVersion,
    write: &Write,
) -> WriteOutcome {
    let call = CommitCall::new(store, group, token, expected, write);
    let reply = store.run(&SCRIPTS.commit, &call.keys(), &call.arguments).await;
    let outcome = store.write_outcome(reply, &call.keys[1], call.version);
    metrics::record_write(Operation::of(&write.kind), &outcome);
    outcome
}

pub(super) async fn try_renew_leases(
    store: &RedisStore,
    group: &GroupKey,
    expected: &StoreVersion,
    write: Option<&Write>,
    times: RangeInclusive<Timestamp>,
) -> RenewOutcome {
    if !write.is_none_or(Write::only_renews_leases) {
        return RenewOutcome::Declined;
    }
    let update = write.map(|write| HashUpdate::new(expected, write));
    let version = version_args(expected);
    let times = [times.start(), times.end()].map(|time| time.as_millis().to_string());
    let set = update.iter().flat_map(|update| &update.set);
    let fields = set.flat_map(|(name, text)| [name.as_ref(), text.as_ref()]);
    let arguments: Vec<&str> = version.iter().chain(&times).map(String::as_str).chain(fields).collect();
    let keys = [store.keys.metadata(group), store.keys.mutex(group), store.keys.tombstone(group)];
    let reply = store.run(&SCRIPTS.renew_leases, &keys.each_ref().map(String::as_str), &arguments).await;
    let outcome = match reply.map(reply::parse_renewal) {
        Ok(Ok(Some(now))) => {
            let version = update.map_or_else(|| expected.clone(), |update| update.version);
            RenewOutcome::Applied { version, now }
        }
        Ok(Ok(None)) => RenewOutcome::Declined,
        Ok(Err(error)) | Err(CommandError::Unknown(error)) => RenewOutcome::Unknown(error),
        Err(failure) => RenewOutcome::NotApplied(failure.into_error()),
    };
    metrics::record_fast_path(&outcome);
    outcome
}

/// Pipelines the commit with `WAIT`.
pub(super) async fn commit_replicated(
    store: &RedisStore,
    group: &GroupKey,
    token: &MutexToken,
    expected: &StoreVersion,
    write: &Write,
    max_wait: Duration,
) -> (WriteOutcome, Option<ReplicaShortfall>) {
    let required = store.replication.required();
    if required == 0 {
        return (commit(store, group, token, expected, write).await, None);
    }
    let call = CommitCall::new(store, group, token, expected, write);
    let started = Instant::now();
    let deadline = started + store.command_timeout;
    let send = |script| store.replication.commit(&store.client, &call.keys[0], script, max_wait, deadline);
    let by_hash = script_call("EVALSHA", &SCRIPTS.commit.sha, &call.keys(), &call.arguments);
    let span = metrics::span("commit_replicated", &call.keys[0]);
    let mut reply = send(by_hash).instrument(span.clone()).await;
    if matches!(&reply, Err(CommandError::Rejected(server_error)) if server_error.code == "NOSCRIPT") {
        metrics::script_resent(SCRIPTS.commit.name);
        let by_text = script_call("EVAL", SCRIPTS.commit.source, &call.keys(), &call.arguments);
        reply = send(by_text).instrument(span).await;
    }
    metrics::record_latency("commit_replicated", started.elapsed());
    let (reply, shortfall) = match reply {
        Ok((value, shortfall)) => (Ok(value), shortfall),
        Err(error) => {
            let error = store.diagnose(error, &call.keys()).await;
            (Err(error), Some(ReplicaShortfall::unknown(required)))
        }
    };
    let outcome = store.write_outcome(reply, &call.keys[1], call.version);
    metrics::record_write(Operation::of(&write.kind), &outcome);
    (outcome, shortfall)
}
