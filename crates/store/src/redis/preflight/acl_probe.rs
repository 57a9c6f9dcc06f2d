//! Finds missing ACL permissions by running harmless commands.
//!
//! `ACL DRYRUN` would be simpler, but needs Redis 7 and an administrative permission.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use redis::{Cmd, Value};
use rsc_protocol::keys::{fence_key, mailbox_key, shard_key};
use rsc_redis::{CommandError, ConnectionRole, ErrorDetail, ServerError, SettingNames, text, unexpected};
use tokio::time::Instant;

use crate::api::types::{MissingCommands, MissingPermissions, StoreError};
use crate::redis::RedisStore;
use crate::redis::preflight::commands::REQUIRED_COMMANDS;
use crate::redis::scripts::SCRIPTS;

/// Number of key names tried to find one in the slots of each master.
const MAX_PROBE_KEYS: u32 = 1_000;

#[derive(Debug, thiserror::Error)]
#[error("the server is too old, because it does not know XADD NOMKSTREAM; use Redis 6.2 or later, or Valkey")]
struct OutdatedServer;

/// The result of trying the coordinator's commands on a scratch key.
#[derive(Clone, Debug)]
pub struct AclProbe {
    /// The name and error of each command that failed.
    pub failures: Vec<(String, ServerError)>,
}

impl AclProbe {
    pub(crate) fn parse(reply: Value) -> Result<Self, StoreError> {
        let pairs = reply.into_map_iter().map_err(|_| unexpected("expected pairs from the ACL probe"))?;
        let failure = |(command, error)| {
            Ok((text(command)?, ServerError::parse(text(error)?, SettingNames::CONFIG_KEYS)))
        };
        Ok(AclProbe { failures: pairs.map(failure).collect::<Result<_, StoreError>>()? })
    }

    /// The result if the script itself was denied. A denied key blocks both script commands.
    fn script_denied(error: &ServerError) -> Self {
        let message = error.message.to_uppercase();
        let both = ["EVALSHA", "EVAL"];
        let denied = match both.into_iter().find(|command| message.contains(&format!("'{command}'"))) {
            Some(named) => vec![named],
            None => both.to_vec(),
        };
        AclProbe { failures: denied.into_iter().map(|command| (command.to_owned(), error.clone())).collect() }
    }

    /// Returns the denied commands as permissions missing on all keys under `key_prefix`.
    pub(crate) fn missing_permissions(&self, key_prefix: &str) -> Option<MissingPermissions> {
        let denied = self.failures.iter().filter(|(_, error)| error.is_permission_denied());
        let commands: Vec<String> = denied.map(|(command, _)| command.clone()).collect();
        let pattern = format!("{key_prefix}:*");
        (!commands.is_empty()).then(|| MissingPermissions {
            key: pattern.clone(),
            pattern,
            stream_prefix: None,
            commands,
            key_denied: false,
        })
    }

    /// Returns whether the server is older than Redis 6.2, and so takes `NOMKSTREAM` for a message's ID.
    ///
    /// Its version would not tell, because servers can hide it, and look-alikes report any.
    fn is_outdated(&self) -> bool {
        self.failures
            .iter()
            .any(|(command, error)| command == "XADD" && error.message.contains("Invalid stream ID"))
    }

    /// Returns why the server rejects writes, unless it is about permissions or memory.
    pub(crate) fn write_error(&self) -> Option<StoreError> {
        if self.is_outdated() {
            return Some(ErrorDetail::other(OutdatedServer).misconfigured());
        }
        let (_, error) = self.failures.iter().find(|(command, _)| command == "SET")?;
        (!error.is_permission_denied() && !error.is_out_of_memory()).then(|| error.clone().into_error())
    }

    /// Returns the `OOM` error of a server that has reached `maxmemory`.
    pub(crate) fn out_of_memory(&self) -> Option<&ServerError> {
        self.failures.iter().map(|(_, error)| error).find(|error| error.is_out_of_memory())
    }
}

impl RedisStore {
    /// Returns one scratch key for each master.
    pub(crate) fn probe_keys(&self) -> Vec<String> {
        self.client
            .one_key_per_master((0..MAX_PROBE_KEYS).map(|number| self.probe_key(&format!("probe:{number}"))))
    }

    fn probe_key(&self, hash_tag: &str) -> String {
        format!("{}:{{{hash_tag}}}:rights", self.keys.prefix())
    }

    pub(crate) async fn probe_acl(&self, key: &str) -> Result<AclProbe, StoreError> {
        match self.run_script::<&str>(ConnectionRole::Default, &SCRIPTS.acl_probe, &[key], &[]).await {
            Ok(reply) => AclProbe::parse(reply),
            Err(CommandError::Rejected(error)) if error.is_permission_denied() => {
                Ok(AclProbe::script_denied(&error))
            }
            Err(error) => Err(error.with_key(key).into_error()),
        }
    }

    /// Adds the key to a script's error, and the commands that are denied or missing if that is its cause.
    ///
    /// Most servers do not say which of a script's commands failed.
    pub(crate) async fn diagnose(&self, error: CommandError, keys: &[&str]) -> CommandError {
        let key = keys.first().copied().unwrap_or_default();
        let mut error = match error.with_key(key) {
            CommandError::Rejected(error) => error,
            other => return other,
        };
        if error.is_permission_denied()
            && let Some(missing) = self.find_denied(keys).await
        {
            error.diagnosis = Some(Arc::new(missing));
        } else if error.is_unknown_command() {
            let deadline = Instant::now() + self.command_timeout;
            let unknown = self.client.unknown_commands(key, &REQUIRED_COMMANDS, deadline).await;
            let unknown: Vec<String> = unknown.unwrap_or_default().into_iter().map(str::to_owned).collect();
            if !unknown.is_empty() {
                error.diagnosis = Some(Arc::new(MissingCommands(unknown)));
            }
        }
        CommandError::Rejected(error)
    }

    /// Finds the permissions that a script on `keys` lacks.
    async fn find_denied(&self, keys: &[&str]) -> Option<MissingPermissions> {
        let key = *keys.first()?;
        if !key.starts_with(&format!("{}:", self.keys.prefix())) {
            // The key is a shard or a dead-letter stream, and needs the same permissions either way.
            let (prefix, _) = key.rsplit_once(':')?;
            return self.missing_shard_permissions(&BTreeSet::from([prefix])).await.ok()?.pop();
        }
        // Use the same hash tag to probe the same server.
        let tag = key.split_once('{').and_then(|(_, rest)| rest.split_once('}')).map_or(key, |(tag, _)| tag);
        let probe = self.probe_acl(&self.probe_key(tag)).await;
        match probe.ok().and_then(|probe| probe.missing_permissions(self.keys.prefix())) {
            None => self.missing_key_permissions(keys).await.ok()?.into_iter().next(),
            missing => missing,
        }
    }

    /// Returns the permissions missing on shard 0 of each stream, its fence and a mailbox, which
    /// represent all its shards.
    ///
    /// # Errors
    /// Fails if Redis is unavailable.
    pub async fn missing_shard_permissions(
        &self,
        stream_prefixes: &BTreeSet<&str>,
    ) -> Result<Vec<MissingPermissions>, StoreError> {
        let mut labels = Vec::new();
        let mut commands = Vec::new();
        for prefix in stream_prefixes {
            for (name, key, command) in shard_probes(prefix) {
                labels.push((*prefix, name));
                commands.push((key, command));
            }
        }
        let mut missing = BTreeMap::new();
        let replies = self.send_probes(&commands).await?;
        for (((prefix, name), (key, _)), reply) in labels.into_iter().zip(commands).zip(replies) {
            let Some(error) = reply.err().filter(ServerError::is_permission_denied) else { continue };
            let entry = missing.entry(prefix).or_insert_with(|| MissingPermissions {
                key,
                pattern: format!("{prefix}:*"),
                stream_prefix: Some(prefix.to_owned()),
                commands: Vec::new(),
                key_denied: true,
            });
            if !entry.commands.iter().any(|listed| listed == name) {
                entry.commands.push(name.to_owned());
            }
            // Redis says "no permissions to access" for keys and "to run" for commands.
            entry.key_denied &= error.message.contains("access");
        }
        Ok(missing.into_values().collect())
    }
}

/// Returns a no-op form of each command that the coordinator runs on a shard, its fence and its
/// mailboxes.
///
/// Redis checks permissions first, so an invalid argument turns a write into a no-op, and keeps a read
/// from returning what an application wrote. A command that has no such argument gets an unused name.
fn shard_probes(stream_prefix: &str) -> Vec<(&'static str, String, Cmd)> {
    let call = |name: &'static str, key: &str, arguments: &[&str]| {
        let mut parts = name.split('|');
        let mut command = redis::cmd(parts.next().unwrap_or_default());
        command.arg(parts.collect::<Vec<_>>()).arg(arguments);
        (name, key.to_owned(), command)
    };
    let shard = shard_key(stream_prefix, 0);
    let fence = fence_key(stream_prefix, 0);
    let on_shard = |name, after: &[&str]| call(name, &shard, &[&[shard.as_str()], after].concat());
    let on_fence = |name, after: &[&str]| call(name, &fence, &[&[fence.as_str()], after].concat());
    let unused = uuid::Uuid::new_v4().as_u128().to_string();
    // The hash tags keep these keys on the shard's server.
    let unused_shard = format!("{shard}:{{{shard}}}:{unused}");
    let unused_fence = format!("{fence}-{unused}");
    let mailbox = mailbox_key(stream_prefix, 0, &unused);
    let on_mailbox = |name, after: &[&str]| call(name, &mailbox, &[&[mailbox.as_str()], after].concat());
    let script_on = |key: &str| call("EVALSHA", key, &["0000000000000000000000000000000000000000", "1", key]);
    vec![
        script_on(&shard),
        on_shard("TYPE", &[]),
        call("XINFO|GROUPS", &shard, &[&unused_shard]),
        on_shard("XINFO|STREAM", &["x"]),
        on_shard("XRANGE", &["x", "x"]),
        on_shard("XREVRANGE", &["x", "x"]),
        on_shard("XPENDING", &[""]),
        on_shard("XACK", &["", "0-0"]),
        on_shard("XLEN", &[]),
        on_shard("XADD", &["x", "", ""]),
        on_shard("XDEL", &["x"]),
        on_shard("XTRIM", &["MAXLEN", "x"]),
        on_shard("XGROUP|CREATE", &["", "x"]),
        on_shard("XGROUP|SETID", &["", "x"]),
        on_shard("XGROUP|DESTROY", &[&unused]),
        call("HGETALL", &fence, &[&unused_fence]),
        on_fence("HGET", &[&unused]),
        on_fence("HMGET", &[&unused]),
        on_fence("HSET", &["", "", ""]),
        on_fence("HDEL", &[""]),
        call("UNLINK", &shard, &[&format!("{fence}:{unused}")]),
        script_on(&mailbox),
        on_mailbox("TYPE", &[]),
        on_mailbox("HGET", &[""]),
        on_mailbox("HSET", &["", "", ""]),
        on_mailbox("HDEL", &[""]),
        on_mailbox("UNLINK", &[]),
    ]
}
