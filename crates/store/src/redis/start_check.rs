//! What can be said at the start about the servers: are they there, of the configured kind, and may we do what we have to?

use std::sync::atomic::Ordering;

use ::redis::Value;
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use rsc_redis::{CommandError, ConnectionRole, RedisClient, ServerError, SettingNameStyle};
use tokio::time::Instant;

use super::RedisStore;
use super::commands::unknown_command;
use super::reply::{text, unexpected};
use super::scripts::{SCRIPTS, Script};
use crate::types::StoreError;

/// How many names are tried for a probe key in every master's slots.
const MOST_PROBES: u32 = 1_000;

/// Connects to every master and looks whether the user may run what the coordinator's own keys need. What the shards' keys
/// need is only known with a stream.
///
/// Leaves nothing behind: the key it probes with is gone at the end of the script, or after a second for a user who may not
/// delete.
pub(super) async fn check(store: &RedisStore) -> Result<(), StoreError> {
    store.suppress_warnings.store(true, Ordering::Relaxed);
    let result = look(store).await;
    store.suppress_warnings.store(false, Ordering::Relaxed);
    // Whoever comes first after the start is not to be refused for what was so before it.
    store.client.reset_backoff();
    result
}

async fn look(store: &RedisStore) -> Result<(), StoreError> {
    let deadline = Instant::now() + store.connect_timeout + store.command_timeout;
    store.client.connect(deadline).await?;
    if let Some(missing) = store.missing_commands().await? {
        return Err(StoreError::Misconfigured(missing));
    }
    for key in store.probe_keys() {
        let (missing, write_error) = store.rights(&key).await.map_err(|error| match &error {
            StoreError::Rejected(message) => {
                unknown_command(message).map_or(error, StoreError::Misconfigured)
            }
            _ => error,
        })?;
        if !missing.is_empty() {
            return Err(StoreError::Misconfigured(format!(
                "the user may not run {} on keys {}:*: give it these rights (docs/operations.md has the list)",
                missing.join(", "),
                store.keys.prefix()
            )));
        }
        if !write_error.is_empty() {
            return Err(why_no_writes(write_error).into_error());
        }
        store.may_wait(&key, deadline).await?;
    }
    if let Some(missing) = store.missing_metadata_permissions(&[]).await?.first() {
        return Err(StoreError::Misconfigured(missing.to_string()));
    }
    store.warn_of_a_replica(deadline).await;
    Ok(())
}

/// What a server refuses everybody's writes with. Redis 6.2 and 7.0 put words of their own before what a script's command was
/// refused with.
pub(super) fn why_no_writes(message: String) -> ServerError {
    let is_code =
        |word: &&str| word.len() > 2 && word.chars().all(|character| character.is_ascii_uppercase());
    let code = message.split([' ', '-']).take(4).find(is_code).unwrap_or_default().to_owned();
    ServerError { code, message, name_style: SettingNameStyle::ConfigKeys }
}

/// Whether a server refuses for want of a right. Inside scripts it says so in words only, Redis 6.2 and 7.0 without naming the
/// command; `rights.lua` looks for the same words.
pub(super) fn is_about_rights(server_error: &ServerError) -> bool {
    server_error.code == "NOPERM"
        || ["can't run this command", "ACL failure in script"]
            .iter()
            .any(|words| server_error.message.contains(words))
}

/// Of the two commands that run scripts those that this refusal is about: both, where it is the key.
fn script_commands(message: &str) -> Vec<String> {
    let names = ["EVALSHA", "EVAL"];
    let is_named = |name: &&str| message.to_lowercase().contains(&format!("'{}'", name.to_lowercase()));
    let named: Vec<String> = names.iter().copied().filter(is_named).map(str::to_owned).collect();
    if named.is_empty() { names.map(str::to_owned).to_vec() } else { named }
}

impl RedisStore {
    /// Adds to a refusal of a script which commands the user may not run, as far as the coordinator's own keys tell.
    pub(super) async fn name_missing_rights(
        &self,
        server_error: ServerError,
        script: &Script,
        keys: &[&str],
    ) -> ServerError {
        let code = "NOPERM".to_owned();
        if [SCRIPTS.acl_probe.name, SCRIPTS.acl_check.name].contains(&script.name) {
            return ServerError { code, ..server_error };
        }
        let key = keys.first().copied().unwrap_or_default();
        // In the same slot, so that the same server is asked.
        let tag = key.split_once('{').and_then(|(_, rest)| rest.split_once('}')).map_or(key, |(tag, _)| tag);
        let probe = format!("{}:{{{tag}}}:rights", self.keys.prefix());
        match self.rights(&probe).await {
            Ok((missing, _)) if !missing.is_empty() => ServerError {
                code,
                message: format!("{}: the user may not run {}", server_error.message, missing.join(", ")),
                name_style: server_error.name_style,
            },
            _ => match self
                .missing_key_permissions(keys)
                .await
                .ok()
                .and_then(|missing| missing.into_iter().next())
            {
                Some(missing) => ServerError {
                    code,
                    message: format!("{}: {missing}", server_error.message),
                    ..server_error
                },
                None => ServerError { code, ..server_error },
            },
        }
    }

    /// A key of nobody in some slot of every master.
    pub(super) fn probe_keys(&self) -> Vec<String> {
        let prefix = self.keys.prefix();
        self.client
            .one_key_per_master((0..MOST_PROBES).map(|number| format!("{prefix}:{{probe:{number}}}:rights")))
    }

    /// A replica that takes writes passes every other look.
    async fn warn_of_a_replica(&self, deadline: Instant) {
        let is_one = matches!(self.client, RedisClient::Single(_)) && !self.uses_sentinel;
        if !is_one {
            return;
        }
        // Who may not ask goes without.
        let role = self.client.command(ConnectionRole::Default, "", &::redis::cmd("ROLE"), deadline).await;
        let role = role.ok().and_then(|role| role.into_sequence().ok()?.into_iter().next());
        if role.is_some_and(|role| text(role).is_ok_and(|role| role == "slave")) {
            tracing::warn!(
                "the server is a replica that takes writes (replica-read-only no): its next synchronisation with its master \
                 throws away what is recorded here; let redis.urls lead to the master"
            );
        }
    }

    /// Whether the user may wait for replicas, if that is configured.
    async fn may_wait(&self, key: &str, deadline: Instant) -> Result<(), StoreError> {
        if self.wait_replicas == 0 {
            return Ok(());
        }
        let wait = ::redis::cmd("WAIT").arg(0).arg(1).to_owned();
        match self.client.command(ConnectionRole::Durable, key, &wait, deadline).await {
            Err(CommandError::Rejected(ServerError { code, .. })) if code == "NOPERM" => {
                Err(StoreError::Misconfigured(
                    "the user may not run WAIT, which redis.wait-replicas needs: give it this right"
                        .to_owned(),
                ))
            }
            reply => reply.map(|_| ()).map_err(CommandError::into_error),
        }
    }

    /// The commands that the user may not run on `key`, which belongs to nobody; and what keeps the server from writing,
    /// empty when nothing does.
    ///
    /// Boxed: a refusal of any script asks for it, this one's aside.
    pub(super) fn rights<'a>(
        &'a self,
        key: &'a str,
    ) -> BoxFuture<'a, Result<(Vec<String>, String), StoreError>> {
        self.ask_for_rights(key).boxed()
    }

    async fn ask_for_rights(&self, key: &str) -> Result<(Vec<String>, String), StoreError> {
        match self.run_on::<&str>(ConnectionRole::Default, &SCRIPTS.acl_probe, &[key], &[]).await {
            Ok(reply) => {
                let parts = reply.into_sequence().map_err(|_| unexpected("rights are no list"))?;
                let [missing, write_error]: [Value; 2] =
                    parts.try_into().map_err(|_| unexpected("rights have not two parts"))?;
                let missing =
                    missing.into_sequence().map_err(|_| unexpected("missing rights are no list"))?;
                Ok((missing.into_iter().map(text).collect::<Result<_, _>>()?, text(write_error)?))
            }
            Err(CommandError::Rejected(ServerError { code, message, .. })) if code == "NOPERM" => {
                Ok((script_commands(&message), String::new()))
            }
            Err(failure) => Err(failure.into_error()),
        }
    }
}
