//! What the user may not do, looked for while everything runs: rights can be taken away at any time, and on the keys of shards
//! most of them are needed too rarely for a refusal to show it.

use std::collections::BTreeSet;

use ::redis::Cmd;
use rsc_protocol::GroupKey;
use rsc_protocol::keys::shard_key;
use rsc_redis::{ConnectionRole, ServerError};
use tokio::time::Instant;

use super::RedisStore;
use super::start_check::{is_about_rights, why_no_writes};
use crate::types::{AccessCheck, MissingPermissions, StoreError};

/// As [`GroupStore::hindrances`](crate::GroupStore::hindrances). One key of each stream stands for all.
pub(super) async fn check_access(
    store: &RedisStore,
    groups: &[GroupKey],
    provisioning: bool,
) -> Result<AccessCheck, StoreError> {
    let (mut missing, mut write_error) = (Vec::new(), store.missing_commands().await?);
    if write_error.is_some() {
        return Ok(AccessCheck { missing_permissions: missing, write_error, all_masters_affected: true });
    }
    let mut all_masters_affected = true;
    for key in store.probe_keys() {
        let (commands, trouble) = store.rights(&key).await?;
        all_masters_affected &= !trouble.is_empty();
        if !trouble.is_empty() {
            write_error.get_or_insert(why_no_writes(trouble).into_error().to_string());
        }
        if !commands.is_empty() {
            let keys = format!("{}:*", store.keys.prefix());
            missing.push(MissingPermissions {
                key: keys.clone(),
                pattern: keys,
                stream_prefix: None,
                commands,
                key_denied: false,
            });
            break;
        }
    }
    if missing.is_empty() {
        // What is missing on all keys is missing on these.
        missing.extend(store.missing_metadata_permissions(groups).await?);
    }
    let streams: BTreeSet<&str> = groups.iter().map(GroupKey::stream_prefix).collect();
    missing.extend(on_shards(store, &streams, provisioning).await?);
    Ok(AccessCheck { missing_permissions: missing, write_error, all_masters_affected })
}

impl RedisStore {
    /// What the user may not do on the shards of these streams; the first of each stands for all. Changes nothing. With `provisions`
    /// it has to create them, too.
    ///
    /// # Errors
    /// When the store does not answer.
    pub async fn missing_shard_permissions(
        &self,
        stream_prefixes: &BTreeSet<&str>,
        provisioning: bool,
    ) -> Result<Vec<MissingPermissions>, StoreError> {
        on_shards(self, stream_prefixes, provisioning).await
    }
}

async fn on_shards(
    store: &RedisStore,
    stream_prefixes: &BTreeSet<&str>,
    provisioning: bool,
) -> Result<Vec<MissingPermissions>, StoreError> {
    let probes: Vec<(&str, &'static str, (String, Cmd))> = stream_prefixes
        .iter()
        .flat_map(|prefix| {
            let key = shard_key(prefix, 0);
            shard_probes(&key, provisioning)
                .into_iter()
                .map(move |(name, command)| (*prefix, name, (key.clone(), command)))
        })
        .collect();
    let commands: Vec<(String, Cmd)> = probes.iter().map(|(_, _, command)| command.clone()).collect();
    let deadline = Instant::now() + store.command_timeout;
    let replies = store.client.multi_key_pipeline(ConnectionRole::Monitoring, &commands, deadline).await;
    let replies = replies.map_err(rsc_redis::CommandError::into_error)?;
    let mut missing: Vec<MissingPermissions> = Vec::new();
    for ((prefix, name, (key, _)), reply) in probes.into_iter().zip(replies) {
        let Err(server_error) = reply else { continue };
        if !is_about_rights(&server_error) {
            continue;
        }
        if missing.last().is_none_or(|last| last.key != key) {
            let pattern = format!("{prefix}:*");
            missing.push(MissingPermissions {
                key,
                pattern,
                stream_prefix: Some(prefix.to_owned()),
                commands: Vec::new(),
                key_denied: true,
            });
        }
        if let Some(last) = missing.last_mut() {
            last.commands.push(name.to_owned());
            last.key_denied &= is_about_the_key(&server_error);
        }
    }
    Ok(missing)
}

/// Calls of what the coordinator needs on a shard's key that change nothing, whether there is a stream or not: a right is asked
/// for before anything else. `UNLINK` has none, and needs one only for `retire: DELETE`.
fn shard_probes(key: &str, provisioning: bool) -> Vec<(&'static str, Cmd)> {
    let call = |name: &'static str, before: &[&str], after: &[&str]| {
        let mut words = name.split('|');
        let mut command = ::redis::cmd(words.next().unwrap_or_default());
        command.arg(words.collect::<Vec<_>>()).arg(before).arg(key).arg(after);
        (name, command)
    };
    let mut calls = vec![
        call("EVALSHA", &["0000000000000000000000000000000000000000", "1"], &[]),
        call("TYPE", &[], &[]),
        call("XINFO|GROUPS", &[], &[]),
        call("XINFO|STREAM", &[], &[]),
        call("XRANGE", &[], &["0-1", "0-1"]),
        call("XREVRANGE", &[], &["0-1", "0-1"]),
        call("XPENDING", &[], &[""]),
        call("XACK", &[], &["", "0-0"]),
    ];
    if provisioning {
        // Without MKSTREAM, and with an id that is none.
        calls.push(call("XGROUP|CREATE", &[], &["", "x"]));
    }
    calls
}

/// Whether it is the key that the user may not touch, and not the command that it may not run.
fn is_about_the_key(server_error: &ServerError) -> bool {
    server_error.message.contains("access")
}
